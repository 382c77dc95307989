//! Messages, replies and durable messages arrive as they were sent, or the sender fails and commits nothing.

use std::collections::BTreeMap;

use funk::typed::Message;
use funk_state::{Entities, Entity, ErrorKind, Kind, Snapshot};
use serde::{Deserialize, Serialize};

use crate::world::{World, simulate, until};

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
enum Command {
    Ping,
    Unread {
        #[serde(skip_deserializing)]
        count: u8,
    },
    Flat {
        #[serde(flatten)]
        rest: BTreeMap<String, u8>,
    },
    Checked(Even),
    #[serde(skip)]
    Local,
    Suspend,
    Wipe,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
#[serde(try_from = "u8")]
struct Even(u8);

impl TryFrom<u8> for Even {
    type Error = &'static str;

    fn try_from(number: u8) -> Result<Self, Self::Error> {
        number
            .is_multiple_of(2)
            .then_some(Self(number))
            .ok_or("odd")
    }
}

/// Is recorded, and echoed.
impl Message for Command {
    type Reply = Result<Command, ()>;
}

/// Holds the `Debug` text of a command, which always arrives.
#[derive(Serialize, Deserialize)]
enum Indirect {
    ReplyWith(String),
    SendToB(String),
}

impl Message for Indirect {
    type Reply = Command;
}

#[derive(Serialize, Deserialize)]
struct Received;

impl Message for Received {
    type Reply = Vec<String>;
}

/// Each command, with the attribute that its error names in postcard and in JSON.
fn commands() -> [(Command, Option<&'static str>, Option<&'static str>); 6] {
    let rest = BTreeMap::from([("a".to_owned(), 1)]);
    let unread = Some("`skip_deserializing`");
    [
        (Command::Ping, None, None),
        (Command::Unread { count: 1 }, unread, unread),
        (Command::Flat { rest }, Some("`flatten`"), None),
        (
            Command::Checked(Even(1)),
            Some("`try_from`"),
            Some("`try_from`"),
        ),
        (Command::Local, Some("`skip`"), Some("`skip`")),
        (Command::Suspend, Some("`skip`"), None),
    ]
}

fn named(text: &str) -> Command {
    let mut commands = commands().into_iter().map(|row| row.0);
    commands
        .find(|command| format!("{command:?}") == text)
        .unwrap()
}

async fn devices() -> World {
    let kind = || {
        Kind::<Vec<String>>::new("device")
            .on(async |mut device: Entity<Vec<String>>, command: Command| {
                device.push(format!("{command:?}"));
                Ok(command)
            })
            .on(
                async |mut device: Entity<Vec<String>>, indirect| match indirect {
                    Indirect::ReplyWith(text) => {
                        device.push(text.clone());
                        named(&text)
                    }
                    Indirect::SendToB(text) => {
                        device.send("b", named(&text));
                        device.push(text);
                        Command::Ping
                    }
                },
            )
            .on_read(async |device: Snapshot<Vec<String>>, _: Received| device.to_vec())
    };
    World::with(move || Entities::builder().kind(kind())).await
}

async fn received(world: &World, key: &'static str) -> Vec<String> {
    world.client.ask(key, Received).await.unwrap()
}

#[track_caller]
fn assert_names(error: &funk_state::Error, attribute: &str) {
    let text = error.to_string();
    assert_eq!(error.kind(), ErrorKind::Invalid, "{text}");
    assert!(
        text.contains(attribute) && text.contains("Command"),
        "{text}"
    );
}

#[test]
fn a_message_that_would_change_reaches_no_handler() {
    simulate(async {
        let world = devices().await;
        for (command, attribute, _) in commands() {
            let reply = world.client.ask("a", command.clone()).await;
            match attribute {
                Some(attribute) => assert_names(&reply.unwrap_err(), attribute),
                None => assert_eq!(reply.unwrap(), Ok(command)),
            }
        }
        assert_eq!(received(&world, "a").await, ["Ping"]);
    });
}

#[test]
fn a_reply_that_would_change_commits_nothing() {
    simulate(async {
        let world = devices().await;
        for (command, attribute, _) in commands() {
            let text = format!("{command:?}");
            // If the first call succeeds, the second is answered from its receipt.
            for _ in 0..2 {
                let ask = world.client.ask("a", Indirect::ReplyWith(text.clone()));
                let reply = ask.idempotency_key(text.clone()).await;
                match attribute {
                    Some(attribute) => assert_names(&reply.unwrap_err(), attribute),
                    None => assert_eq!(reply.unwrap(), command),
                }
            }
        }
        assert_eq!(received(&world, "a").await, ["Ping"]);
    });
}

/// The receiver's reply is discarded, so it does not matter that postcard could not carry it.
#[test]
fn a_durable_message_is_json_and_arrives_or_fails_its_sender() {
    simulate(async {
        let world = devices().await;
        let mut sent = Vec::new();
        for (command, _, attribute) in commands() {
            let text = format!("{command:?}");
            let reply = world.client.ask("a", Indirect::SendToB(text.clone())).await;
            match attribute {
                Some(attribute) => assert_names(&reply.unwrap_err(), attribute),
                None => sent.extend(reply.map(|_| text)),
            }
        }
        assert_eq!(sent, ["Ping", r#"Flat { rest: {"a": 1} }"#, "Suspend"]);
        assert_eq!(received(&world, "a").await, sent);
        until(async || received(&world, "b").await == sent).await;
    });
}
