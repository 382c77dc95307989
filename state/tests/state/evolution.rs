//! Programs with different types for one kind take turns with its state.

use std::time::Duration;

use funk::Epoch;
use funk::key::shard_of;
use funk::typed::Message;
use funk::versions::VersionRange;
use funk_state::store::{Batch, Change, Fence, Store};
use funk_state::{
    BoxError, Entities, Entity, EntityState, Error, ErrorKind, Job, JobOutcome, Kind, Map,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::counter::Step::Add;
use crate::world::{Tap, World, counters, simulate, until};

/// Sets one field, and returns the state as the program sees it.
#[derive(Serialize, Deserialize)]
struct SetField(String, u64);

impl Message for SetField {
    type Reply = String;
}

async fn set_field<T: EntityState>(
    mut entity: Entity<T>,
    SetField(name, number): SetField,
) -> String {
    let mut value = serde_json::to_value(&*entity).unwrap();
    value[name] = number.into();
    *entity = serde_json::from_value(value).unwrap();
    serde_json::to_string(&*entity).unwrap()
}

#[derive(Default, Serialize, Deserialize)]
struct First {
    euros: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct Extended {
    euros: u64,
    visits: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct InCents {
    cents: u64,
    visits: u64,
}

fn kind<T: EntityState>() -> Kind<T> {
    Kind::new("account").on(set_field::<T>)
}

async fn deploy<T: EntityState>(world: &mut World, kind: fn() -> Kind<T>) {
    world.stop_all().await;
    world.entities = Box::new(move |_| Some(Entities::builder().kind(kind())));
    world.start_all().await;
}

#[test]
fn fields_are_added_and_migrated_and_nothing_is_replaced_by_a_default() {
    simulate(async {
        let world = &mut World::new(|_| None);
        let set = async |world: &World, key: &'static str, name: &str, number| {
            let reply = world
                .client
                .ask(key, SetField(name.to_owned(), number))
                .await;
            reply
                .map(|text| text.parse::<Value>().unwrap())
                .map_err(|error| error.kind())
        };
        deploy(world, kind::<First>).await;
        assert_eq!(set(world, "ann", "euros", 3).await, Ok(json!({"euros": 3})));
        deploy(world, kind::<Extended>).await;
        assert_eq!(
            set(world, "ann", "visits", 7).await,
            Ok(json!({"euros": 3, "visits": 7}))
        );
        // The older program writes twice: once after loading, once from memory.
        deploy(world, kind::<First>).await;
        assert_eq!(set(world, "ann", "euros", 4).await, Ok(json!({"euros": 4})));
        assert_eq!(set(world, "ann", "euros", 5).await, Ok(json!({"euros": 5})));

        deploy(world, kind::<InCents>).await;
        assert_eq!(
            set(world, "ann", "visits", 0).await,
            Err(ErrorKind::Unreadable),
            "a rename needs a version"
        );
        assert!(set(world, "bob", "visits", 1).await.is_ok());
        let migrated = || {
            kind::<InCents>().version(2, |version, old| {
                assert_eq!(version, 1);
                Ok(json!({"cents": old["euros"].as_u64().ok_or("no euros")? * 100, "visits": old["visits"].as_u64().unwrap() + 1}))
            })
        };
        deploy(world, migrated).await;
        assert_eq!(
            set(world, "ann", "cents", 501).await,
            Ok(json!({"cents": 501, "visits": 8}))
        );
        assert_eq!(
            set(world, "ann", "cents", 502).await,
            Ok(json!({"cents": 502, "visits": 8})),
            "it is migrated once"
        );
        deploy(world, kind::<Extended>).await;
        assert_eq!(
            set(world, "ann", "euros", 0).await,
            Err(ErrorKind::Unreadable),
            "the version is newer"
        );
        let stored = world.client.get("account", "ann").await.unwrap().unwrap();
        assert_eq!(
            (stored.version, stored.state.unwrap().get()),
            (Some(2), r#"{"cents":502,"visits":8}"#)
        );
    });
}

#[test]
fn a_corrupt_record_fails_its_own_key_until_it_is_imported() {
    simulate(async {
        let (tap, shard, fence) = (
            Tap::default(),
            shard_of(b"k", World::SHARDS),
            Fence::new(Epoch(0), 0),
        );
        let corrupt = Change::new("\0\x07counterk".into(), Some("\x01\x01".into()), Some(0));
        tap.claim(&[(shard, fence)]).await.unwrap();
        assert_eq!(
            tap.commit(&[Batch::new(shard, fence, vec![corrupt])]).await,
            Ok(vec![true])
        );
        let world = World::with(move || counters().store(tap.clone())).await;
        assert_eq!(
            world.try_run("k", &[Add]).await.unwrap_err().kind(),
            ErrorKind::Unreadable
        );
        assert_eq!(world.run("other", &[Add]).await.value, 1);
        let exported: Vec<_> = futures_util::TryStreamExt::try_collect(world.client.export(shard))
            .await
            .unwrap();
        assert_eq!(exported[0].error.as_deref(), Some("its record is corrupt"));
        let repaired = r#"{"kind":"counter","key":"k","version":1,"state":{"value":4}}"#;
        world
            .client
            .import(&serde_json::from_str(repaired).unwrap())
            .await
            .unwrap();
        assert_eq!(world.run("k", &[Add]).await.value, 5);
    });
}

#[test]
fn only_the_check_of_a_sample_quotes_it() {
    fn migrated() -> Kind<InCents> {
        kind().version(2, |_, old| {
            let euros = old["euros"].as_u64().ok_or(format!("no euros in {old}"))?;
            Ok(json!({"cents": euros * 100}))
        })
    }
    assert_eq!(
        migrated().check_sample(1, r#"{"euros":2}"#).unwrap().cents,
        200
    );
    let unread = migrated().check_sample(2, r#"{"cents":1,"visits":1,"euros":2}"#);
    assert!(unread.is_err_and(|error| error.to_string().contains("`$.euros` is not a field")));
    simulate(async {
        let world = World::with(|| Entities::builder().kind(migrated())).await;
        let state = r#"{"cents":"s3cret"}"#;
        for version in [1, 2] {
            let error = migrated().check_sample(version, state).err().unwrap();
            assert!(error.to_string().contains("s3cret"), "{error}");
            let line =
                format!(r#"{{"kind":"account","key":"k","version":{version},"state":{state}}}"#);
            let error = world
                .client
                .import(&serde_json::from_str(&line).unwrap())
                .await
                .unwrap_err()
                .to_string();
            assert!(
                error.contains("Kind::version") && !error.contains("s3cret"),
                "{error}"
            );
        }
    });
}

#[test]
fn a_message_reply_or_state_that_would_not_read_back_changes_nothing() {
    #[derive(Debug, Serialize, Deserialize)]
    enum Patch {
        Limit {
            #[serde(skip_serializing_if = "Option::is_none")]
            limit: Option<u8>,
        },
        Json(Value),
        ReplyWithoutLimit,
        ReplyWithJson,
        StoreNan,
    }
    impl Message for Patch {
        type Reply = Patch;
    }
    async fn patch(mut entity: Entity<Option<f64>>, patch: Patch) -> Patch {
        *entity = Some(1.0);
        match patch {
            Patch::ReplyWithoutLimit => return Patch::Limit { limit: None },
            Patch::ReplyWithJson => return Patch::Json(json!(1)),
            Patch::StoreNan => *entity = Some(f64::NAN),
            _ => {}
        }
        patch
    }
    simulate(async {
        let world = World::with(|| Entities::builder().kind(Kind::new("k").on(patch))).await;
        for (message, reason) in [
            (Patch::Limit { limit: None }, "`$.Limit.limit` of"),
            (Patch::ReplyWithoutLimit, "`$.Limit.limit` of"),
            (Patch::Json(json!(1)), "serde_json::Value"),
            (Patch::ReplyWithJson, "serde_json::Value"),
            (Patch::StoreNan, "NaN"),
        ] {
            let error = world.client.ask("a", message).await.unwrap_err();
            assert!(
                error.kind() == ErrorKind::Invalid && error.to_string().contains(reason),
                "{error}"
            );
            assert!(world.client.get("k", "a").await.unwrap().is_none());
        }
        world
            .client
            .ask("a", Patch::Limit { limit: Some(1) })
            .await
            .unwrap();
        assert!(world.client.get("k", "a").await.unwrap().is_some());
    });
}

/// A release of the manual's accounts. It calls the balance `$field`, in the state, in rows and in a durable message.
macro_rules! accounts {
    ($module:ident, $field:ident, $rows:expr) => {
        mod $module {
            use super::*;

            #[derive(Default, Serialize, Deserialize)]
            pub(super) struct Account {
                pub(super) $field: u64,
            }

            #[derive(Serialize, Deserialize)]
            pub(super) struct Credit {
                pub(super) $field: u64,
            }

            impl Message for Credit {
                type Reply = ();
            }

            pub(super) fn kind() -> Kind<Account> {
                Kind::new("account").on(bank).on(credit).on_job(close)
            }

            async fn bank(mut account: Entity<Account>, order: Bank) -> Result<u64, Error> {
                let rows: Map<Account> = $rows;
                let mut row = rows.get(&account, "copy").await?.unwrap_or_default();
                match order {
                    Bank::Deposit => {
                        (account.$field, row.$field) = (account.$field + 1, row.$field + 1);
                        rows.put(&mut account, "copy", &row);
                        account.send_after(CREDIT_DELAY, "total", Credit { $field: 1 });
                    }
                    Bank::Start(job) => account.start_job(&job),
                    Bank::Signal(job) => {
                        assert!(account.signal_job(&job, "go", &()).await?.is_accepted())
                    }
                    Bank::Read => {}
                }
                Ok(account.$field + row.$field)
            }

            async fn credit(mut account: Entity<Account>, credit: Credit) {
                account.$field += credit.$field;
            }

            async fn close(job: Job<Account>) -> Result<(), BoxError> {
                job.wait_for::<()>("go", 100 * CREDIT_DELAY).await?;
                Ok(job.set_result(&job.snapshot().await?.$field).await?)
            }
        }
    };
}

/// Longer than the time until the next release, which therefore gets the message.
const CREDIT_DELAY: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
enum Bank {
    Deposit,
    Start(String),
    Signal(String),
    Read,
}

impl Message for Bank {
    type Reply = Result<u64, Error>;
}

fn to_cents(_: u32, old: Value) -> Result<Value, BoxError> {
    Ok(json!({"cents": old["balance"]}))
}

fn to_balance(new: Value) -> Result<Value, BoxError> {
    Ok(json!({"balance": new["cents"]}))
}

accounts!(before, balance, Map::new("rows"));
accounts!(
    first,
    cents,
    Map::new("rows").version(2, to_cents).revert(to_balance)
);
accounts!(second, cents, Map::new("rows").version(2, to_cents));

fn first_release() -> Kind<first::Account> {
    first::kind()
        .version(2, to_cents)
        .revert(to_balance)
        .message_version::<first::Credit>(2, to_cents)
        .message_revert::<first::Credit>(to_balance)
}

fn second_release() -> Kind<second::Account> {
    second::kind()
        .version(2, to_cents)
        .message_version::<second::Credit>(2, to_cents)
}

#[test]
fn j6_each_of_two_releases_that_raise_a_version_can_be_rolled_back() {
    /// Finishes what the last release has begun, and begins the same. Returns the stored version.
    async fn take_turn(world: &World, turn: u64) -> u32 {
        let bank = async |key: &'static str, order: Bank| {
            world.client.ask(key, order).await.unwrap().unwrap()
        };
        if let Some(last) = turn.checked_sub(1).map(|last| last.to_string()) {
            until(async || bank("total", Bank::Read).await == turn).await;
            bank("ann", Bank::Signal(last.clone())).await;
            let outcome = world
                .client
                .job_outcome("account", "ann", &last, CREDIT_DELAY);
            assert_eq!(outcome.await, Ok(JobOutcome::Succeeded(turn)));
        }
        bank("ann", Bank::Start(turn.to_string())).await;
        assert_eq!(bank("ann", Bank::Deposit).await, 2 * (turn + 1));
        let stored = world.client.get("account", "ann").await.unwrap();
        stored.unwrap().version.unwrap()
    }
    simulate(async {
        let world = &mut World::new(|_| None);
        deploy(world, before::kind).await;
        assert_eq!(take_turn(world, 0).await, 1);
        deploy(world, first_release).await;
        assert_eq!(take_turn(world, 1).await, 1);
        deploy(world, before::kind).await;
        assert_eq!(take_turn(world, 2).await, 1);
        deploy(world, first_release).await;
        assert_eq!(take_turn(world, 3).await, 1);
        deploy(world, second_release).await;
        assert_eq!(take_turn(world, 4).await, 2);
        deploy(world, first_release).await;
        assert_eq!(take_turn(world, 5).await, 2);
    });
}

#[test]
fn j6_a_write_fails_if_the_previous_version_cannot_hold_it() {
    fn lossy() -> Kind<InCents> {
        kind().version(2, to_cents).revert(to_balance)
    }
    simulate(async {
        let world = World::with(|| Entities::builder().kind(lossy())).await;
        let set = |name: &str| world.client.ask("ann", SetField(name.to_owned(), 1));
        set("cents").await.unwrap();
        let error = set("visits").await.unwrap_err().to_string();
        assert!(error.contains("`$.visits` would not come back"), "{error}");
        let stored = world.client.get("account", "ann").await.unwrap().unwrap();
        assert_eq!(stored.state.unwrap().get(), r#"{"balance":1}"#);
    });
}

#[test]
fn j3_a_rollback_does_not_store_a_renamed_field_twice() {
    #[derive(Default, Serialize, Deserialize)]
    struct Old {
        note: Option<u64>,
    }
    #[derive(Default, Serialize, Deserialize)]
    struct Aliased {
        #[serde(alias = "note")]
        label: Option<u64>,
    }
    simulate(async {
        let world = &mut World::new(|_| None);
        let set = async |world: &World, name: &str, number| {
            let reply = world.client.ask("d1", SetField(name.to_owned(), number));
            reply.await.map_err(|error| error.to_string())
        };
        deploy(world, kind::<Aliased>).await;
        set(world, "label", 1).await.unwrap();
        deploy(world, kind::<Old>).await;
        let error = set(world, "note", 2).await.unwrap_err();
        assert!(
            error.contains("`$.note` is missing") && !error.contains("alias"),
            "{error}"
        );
        deploy(world, kind::<Aliased>).await;
        assert_eq!(set(world, "other", 0).await.unwrap(), r#"{"label":1}"#);
    });
}

#[test]
fn j4_a_row_that_was_read_keeps_its_unknown_fields() {
    const OLD: Map<First> = Map::new("rows");
    const NEW: Map<Extended> = Map::new("rows");

    /// Changes the rows as an older program would, and returns the field that only the newer one has.
    async fn change(mut entity: Entity<()>, _: Bank) -> Result<u64, Error> {
        for item in ["kept", "deleted", "unread"] {
            NEW.put(
                &mut entity,
                item,
                &Extended {
                    euros: 1,
                    visits: 7,
                },
            );
        }
        OLD.range(&entity, funk_state::Items::all().before("unread"), 9)
            .await?;
        OLD.delete(&mut entity, "deleted");
        for item in ["kept", "kept", "deleted", "unread"] {
            OLD.put(&mut entity, item, &First { euros: 2 });
        }
        let rows = Map::<Value>::new("rows")
            .range(&entity, funk_state::Items::all(), 9)
            .await?;
        let (plain, kept) = (json!({"euros": 2}), json!({"euros": 2, "visits": 7}));
        assert!(
            rows.iter().map(|(_, row)| row).eq([&plain, &kept, &plain]),
            "{rows:?}"
        );
        Ok(NEW.get(&entity, "kept").await?.unwrap().visits)
    }
    simulate(async {
        let world = World::with(|| Entities::builder().kind(Kind::new("k").on(change))).await;
        assert_eq!(world.client.ask("a", Bank::Read).await, Ok(Ok(7)));
    });
}

/// A release of devices. Its message is generic, so its name has the module.
macro_rules! devices {
    ($module:ident { $($variant:ident)* }) => {
        mod $module {
            use super::*;

            #[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
            pub(super) enum Power { $($variant,)* }

            #[derive(Serialize, Deserialize)]
            pub(super) struct Batch<T>(pub(super) Vec<T>);

            impl Message for Batch<Power> {
                type Reply = Power;
            }

            /// Counts the commands, and sends another after an empty batch.
            pub(super) fn kind() -> Kind<usize> {
                Kind::new("device").on(async |mut count: Entity<usize>, Batch(powers): Batch<Power>| {
                    assert!(!powers.contains(&Power::Wipe));
                    *count += powers.len();
                    if powers.is_empty() {
                        count.send_after(CREDIT_DELAY, "other", Batch(vec![Power::Suspend]));
                    }
                    powers.first().copied().unwrap_or(Power::Suspend)
                })
            }
        }
    };
}

devices!(old { On Suspend Wipe });
devices!(inserted { On Reboot Suspend Wipe });

#[test]
fn j7_a_call_a_receipt_and_a_stored_message_reach_another_release_as_they_were_or_not_at_all() {
    use inserted::{Batch, Power};
    simulate(async {
        let world = &mut World::new(|_| None);
        deploy(world, old::kind).await;
        let ask = |powers| world.client.ask("d1", Batch(powers));
        assert_eq!(ask(vec![Power::On]).await, Ok(Power::On));
        let refused = ask(vec![Power::Suspend]).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Invalid, "{refused}");
        let first = ask(vec![]).idempotency_key("k").await;
        assert_eq!(first.unwrap_err().kind(), ErrorKind::ReplyLost);

        deploy(world, inserted::kind).await;
        let repeated = world.client.ask("d1", Batch(Vec::<Power>::new()));
        let repeated = repeated.idempotency_key("k").await;
        assert_eq!(repeated.unwrap_err().kind(), ErrorKind::ReplyLost);
        until(async || matches!(world.client.get("device", "other").await, Ok(Some(_)))).await;
    });
}

/// A node of protocol version 8 would give the form in a receipt to a caller that cannot read it.
#[test]
fn j7_a_reply_has_no_form_until_the_cluster_is_upgraded() {
    simulate(async {
        let world = &mut World::new(|_| None);
        let versions = VersionRange {
            oldest: 8,
            newest: 8,
        };
        world.describe = Box::new(move |_, builder| builder.versions(versions));
        deploy(world, old::kind).await;
        let unchecked = world
            .client
            .ask("d1", inserted::Batch(Vec::<inserted::Power>::new()));
        assert_eq!(unchecked.await, Ok(inserted::Power::Reboot));
    });
}
