//! Two releases with different types take turns with the same entities, as nodes restart (rules J3 to J7).
//!
//! Each value says what it should be read as, so a handler or a caller sees at once if it has got another.

use funk::typed::Message;
use funk_state::{EntitiesBuilder, Entity, EntityClient, Error, ErrorKind, Kind, Map};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{DEADLINE, Program, Shop, Unmet, random, require};
use crate::stack::entities::is_excused;

const DEVICES: u8 = 4;

macro_rules! types {
    ($($item:item)*) => { $(#[derive(Default, Debug, Serialize, Deserialize)] $item)* };
}

/// What both releases have alike.
macro_rules! release {
    ($($variant:ident)*) => {
        /// Each variant holds its own name.
        #[derive(Debug, Serialize, Deserialize)]
        pub(super) enum Power { $($variant(String),)* }

        impl Message for Power {
            type Reply = ();
        }

        impl Power {
            fn any() -> Self {
                let all = [$((Self::$variant as fn(String) -> Self, stringify!($variant)),)*];
                let (variant, name) = random().pick(&all);
                variant(name.to_owned())
            }

            fn check(&self, shop: &Shop) {
                let is_intact = match self {
                    $(Self::$variant(name) => name == stringify!($variant),)*
                };
                shop.expect("J7", is_intact, || format!("a command arrives as {self:?}"));
            }
        }

        types! {
            /// Changes the device and its row, and sends a payment.
            struct Visit;
            /// Sets the label.
            struct Stamp;
        }

        impl Message for Visit {
            type Reply = Result<Power, Error>;
        }

        impl Message for Stamp {
            type Reply = ();
        }

        impl Message for Charge {
            type Reply = ();
        }

        const PARTS: Map<Part> = Map::new("parts");

        pub(super) fn add_kinds(shop: &Shop, entities: EntitiesBuilder) -> EntitiesBuilder {
            let [commands, visits, payments, stamps] = [(); 4].map(|()| shop.clone());
            let devices = devices()
                .on(move |_, command: Power| {
                    command.check(&commands);
                    async {}
                })
                .on(move |device, Visit| visit(visits.clone(), device))
                .on(move |_, pay: Charge| {
                    let is_whole = pay.has_currency == pay.knows_currency();
                    payments.expect("J5", is_whole, || "a payment has lost its currency".to_owned());
                    async {}
                });
            let labels = Kind::new("label").on(move |mut label: Entity<Label>, Stamp| {
                let is_whole = label.exists() == label.text().replace("set".to_owned()).is_some();
                stamps.expect("J3", is_whole, || "a renamed field reads as empty".to_owned());
                async {}
            });
            entities.kind(devices).kind(labels)
        }

        /// Sends one message as a caller of this release.
        pub(super) async fn call(shop: &Shop, client: &EntityClient) {
            let key = vec![random().below(DEVICES.into()) as u8];
            match random().below(3) {
                0 => {
                    let done = client.ask(key, Power::any()).deadline(DEADLINE).await;
                    shop.allow(done, ErrorKind::Invalid, "J7");
                }
                1 => {
                    let done = client.ask(key, Stamp).deadline(DEADLINE).await;
                    shop.allow(done, ErrorKind::Unreadable, "J3");
                }
                _ => {
                    // Some replies come from the receipts of the other release.
                    let id = random().below(32).to_string();
                    let reply = client.ask(key, Visit).idempotency_key(id).deadline(DEADLINE).await;
                    if let Some(Ok(command)) = shop.allow(reply, ErrorKind::ReplyLost, "J6") {
                        command.check(shop);
                    }
                }
            }
        }
    };
}

mod old {
    use super::*;

    release!(Suspend Wipe);

    types! {
        struct Device { new_visits: u64 }
        struct Part { visits: u64 }
        struct Label { note: Option<String> }
        struct Charge { has_currency: bool }
    }

    impl Label {
        fn text(&mut self) -> &mut Option<String> {
            &mut self.note
        }
    }

    impl Charge {
        fn knows_currency(&self) -> bool {
            false
        }
    }

    fn devices() -> Kind<Device> {
        Kind::new("device")
    }

    async fn visit(_: Shop, mut device: Entity<Device>) -> Result<Power, Error> {
        let mut part = PARTS.get(&device, "part").await?.unwrap_or_default();
        part.visits += 1;
        PARTS.put(&mut device, "part", &part);
        device.send([0], Charge::default());
        Ok(Power::any())
    }
}

mod new {
    use super::*;

    release!(Reboot Suspend Wipe);

    types! {
        struct Device { counted: u64 }
        struct Part { visits: u64, #[serde(default)] new_visits: u64 }
        struct Label { #[serde(alias = "note")] text: Option<String> }
        struct Charge { has_currency: bool, currency: Option<String> }
    }

    impl Label {
        fn text(&mut self) -> &mut Option<String> {
            &mut self.text
        }
    }

    impl Charge {
        fn knows_currency(&self) -> bool {
            self.currency.is_some()
        }
    }

    fn devices() -> Kind<Device> {
        Kind::new("device")
            .version(2, |_, old| Ok(json!({"counted": old["new_visits"]})))
            .revert(|new| Ok(json!({"new_visits": new["counted"]})))
    }

    async fn visit(shop: Shop, mut device: Entity<Device>) -> Result<Power, Error> {
        let mut part = PARTS.get(&device, "part").await?.unwrap_or_default();
        // An owner that is fenced may see a later row.
        shop.expect("J4", part.new_visits >= device.counted, || {
            format!(
                "{part:?} has lost a field: {} visits were new",
                device.counted
            )
        });
        device.counted += 1;
        (part.visits, part.new_visits) = (part.visits + 1, device.counted);
        PARTS.put(&mut device, "part", &part);
        let pay = Charge {
            has_currency: true,
            currency: Some("EUR".to_owned()),
        };
        device.send([0], pay);
        Ok(Power::any())
    }
}

impl Shop {
    pub(super) fn add_devices(
        &self,
        entities: EntitiesBuilder,
        program: Program,
    ) -> EntitiesBuilder {
        match program {
            Program::Current => new::add_kinds(self, entities),
            Program::WithoutIndexes | Program::WithOldTerms => old::add_kinds(self, entities),
        }
    }

    pub(super) async fn use_device(&self, client: &EntityClient) {
        match random().chance(0.5) {
            true => old::call(self, client).await,
            false => new::call(self, client).await,
        }
    }

    /// Returns the reply. Only a fault may prevent it, or the error with which the two releases refuse each other's value.
    fn allow<T>(
        &self,
        result: Result<T, Error>,
        refusal: ErrorKind,
        rule: &'static str,
    ) -> Option<T> {
        match &result {
            Err(error) if error.kind() == refusal => {
                self.reach("values refused by another release")
            }
            Err(error) => {
                let is_fault =
                    is_excused(&self.shared, error) || error.kind() == ErrorKind::Ambiguous;
                self.expect(rule, is_fault, || format!("a device fails: {error}"));
            }
            Ok(_) => {}
        }
        result.ok()
    }

    /// The payments that have waited for the rollout are delivered.
    pub(super) async fn check_devices(self, client: EntityClient) -> Result<(), Unmet> {
        let waiting = client.waiting_messages_of("device", vec![0]).await?;
        require("J5", waiting.is_none(), || {
            format!("payments still wait: {waiting:?}")
        })
    }
}
