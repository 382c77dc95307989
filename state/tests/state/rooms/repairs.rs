//! Rule O8a: imports of lines that have a revision.

use std::io::Cursor;
use std::time::Duration;

use funk_state::internal::import::{ImportError, Options, Refusal, Summary};
use futures_util::{StreamExt, TryStreamExt};

use super::*;
use crate::counter::sleep;
use crate::world::Mishap;

const LATER: Duration = Duration::from_secs(15);

impl World {
    /// What `funk state get` prints.
    async fn get_lines(&self, key: &'static str, with_rows: bool) -> String {
        let client = &self.client;
        let revision = client.revision("room", key, with_rows).await.unwrap();
        let mut lines = vec![client.get("room", key).await.unwrap().unwrap()];
        (lines[0].revision, lines[0].messages) = (revision, Some(0));
        if with_rows {
            let rows = client.export_rows("room", key.into());
            let parts = rows.chain(client.export_messages("room", key.into()));
            lines.extend(parts.try_collect::<Vec<_>>().await.unwrap());
        }
        let lines = lines
            .iter()
            .map(|line| serde_json::to_string(line).unwrap());
        Vec::from_iter(lines).join("\n") + "\n"
    }

    /// The import begins at once.
    fn repair(&self, file: &str) -> impl Future<Output = Result<Summary, Vec<Refusal>>> + use<> {
        let (client, file) = (self.client.clone(), Cursor::new(file.to_owned()));
        // An operator's clock is that of the nodes.
        let environment = self.nodes[&1].cluster.environment();
        let import = environment
            .spawn(async move { client.import_file(file, Options::default(), |_| {}).await });
        async {
            match import.await.unwrap() {
                Err(ImportError::Refused { keys, .. }) => {
                    Err(keys.iter().map(|key| key.refusal).collect())
                }
                imported => Ok(imported.unwrap()),
            }
        }
    }

    /// Gives a room the text "wrong", a score, a post and a delayed message.
    async fn spoil(&self, key: &'static str) {
        self.change(key, move |mut room| async move {
            room.text = "wrong".to_owned();
            SCORES.put(&mut room, "ann", &1);
            POSTS.append(&mut room, &0);
            room.send_after(LATER, key, Post(777));
        })
        .await;
    }
}

/// Corrects the text and the message.
fn corrected(lines: &str) -> String {
    let lines = lines.replace("wrong", "right");
    lines.replace(r#""state":777"#, r#""state":7"#)
}

#[test]
fn o8a_each_change_since_the_get_refuses_its_key_and_nothing_is_written() {
    let changes: [fn(&mut Entity<Room>); 8] = [
        |room| room.value += 1,
        |room| room.set_timer("t", LATER),
        |room| room.expire_after(LATER),
        |room| room.start_job("60000"),
        |room| SCORES.put(room, "ann", &2),
        |room| FILES.put(room, "new", &Bytes::new()),
        |room| _ = POSTS.append(room, &1),
        |room| room.send_after(LATER, "h", Post(1)),
    ];
    on_both_stores(async |world| {
        for (key, change) in "a b c d e f g h".split(' ').zip(changes) {
            world.spoil(key).await;
            let file = corrected(&world.get_lines(key, true).await);
            world
                .change(key, move |mut room| async move { change(&mut room) })
                .await;
            let before = world.get_lines(key, true).await;
            let refused = world.repair(&file).await.unwrap_err();
            assert_eq!(refused, [Refusal::Changed], "{key}");
            assert_eq!(world.get_lines(key, true).await, before);
        }
    });
}

#[test]
fn o8a_a_write_during_the_import_is_not_erased() {
    on_both_stores(async |world| {
        world.spoil("a").await;
        // This handler commits after the import has read the revision, so only the owner can notice it.
        let file = world.get_lines("a", true).await;
        let slow = world.begin("a", async |mut room| {
            sleep(3_000).await;
            room.value += 1;
        });
        sleep(100).await;
        assert_eq!(world.repair(&file).await.unwrap_err(), [Refusal::Changed]);
        slow.await.unwrap().unwrap();
        // The write comes at each point of the import in turn, until it is too late.
        for (value, delay_ms) in (2..).zip((0..).step_by(3)) {
            let import = world.repair(&world.get_lines("a", true).await);
            sleep(delay_ms).await;
            world.change("a", async |mut room| room.value += 1).await;
            let is_imported = import.await.is_ok();
            assert_eq!(world.peek("a").await.0, value);
            if is_imported {
                break;
            }
        }
    });
}

#[test]
fn o8a_a_repeated_import_completes_the_first_and_erases_nothing() {
    on_both_stores(async |world| {
        let mut files = Vec::new();
        for key in ["a", "b", "c"] {
            world.spoil(key).await;
            files.push(corrected(&world.get_lines(key, true).await));
        }
        // As if the import had ended before the last key.
        let summary = world.repair(&files[..2].concat()).await.unwrap();
        assert_eq!((summary.entities, summary.discarded_messages), (2, 2));
        let summary = world.repair(&files[..2].concat()).await.unwrap();
        assert_eq!((summary.entities, summary.unchanged), (0, 2));
        world.post("a", 1..2).await;
        let refused = world.repair(&files.concat()).await.unwrap_err();
        assert_eq!(refused, [Refusal::Changed]);
        sleep(LATER.as_millis() as u64 + 2_000).await;
        assert_eq!(world.peek("a").await.1, [0, 1, 7]);
        for key in ["b", "c"] {
            assert_eq!(world.peek(key).await.1, [0, 7]);
            assert!(world.get_lines(key, false).await.contains("right"));
        }
    });
}

#[test]
fn o8a_a_commit_in_doubt_takes_effect_once() {
    simulate(async {
        let (world, tap) = tapped().await;
        world.spoil("a").await;
        let file = corrected(&world.get_lines("a", true).await);
        tap.plan(Mishap::Unacknowledged);
        world.repair(&file).await.unwrap();
        tap.has_struck().await;
        sleep(LATER.as_millis() as u64 + 2_000).await;
        assert_eq!(world.peek("a").await.1, [0, 7]);
        assert!(world.get_lines("a", false).await.contains("right"));
    });
}

#[test]
fn o8a_retries_and_what_the_import_keeps_do_not_refuse_it() {
    async fn fail(_: Entity<Room>, _: String) -> Result<(), funk_state::BoxError> {
        Err("wrong".into())
    }
    simulate(async {
        let world = World::with(|| Entities::builder().kind(kind().on_timer(fail))).await;
        world.spoil("a").await;
        world
            .change("a", async |mut room| room.set_timer("t", Duration::ZERO))
            .await;
        sleep(1_000).await;
        let file = corrected(&world.get_lines("a", false).await);
        world
            .change("a", async |mut room| {
                SCORES.put(&mut room, "ann", &2);
                room.send_after(LATER, "a", Post(1));
            })
            .await;
        sleep(10_000).await;
        // Without this field, the line would discard a message that it has not seen.
        let discarding = file.replace(r#""messages":0,"#, "");
        assert_eq!(
            world.repair(&discarding).await.unwrap_err(),
            [Refusal::Changed]
        );
        assert_eq!(world.repair(&file).await.unwrap().entities, 1);
        let lines = world.get_lines("a", true).await;
        assert!(
            lines.contains(r#""key":"ann","version":1,"state":2"#),
            "{lines}"
        );
        assert_eq!(lines.matches(r#""message":"#).count(), 2);
    });
}

#[test]
fn o8a_a_small_edit_of_a_large_entity_fits() {
    simulate(async {
        let world = World::with(rooms).await;
        world.spoil("a").await;
        for name in 0..4 {
            world
                .change("a", move |mut room| async move {
                    FILES.put(&mut room, [b'a' + name], &"x".repeat(400_000).into());
                })
                .await;
        }
        let lines = world.get_lines("a", true).await;
        let refused = world.repair(&lines.replace("xx", "yy")).await;
        assert_eq!(refused.unwrap_err(), [Refusal::TooLarge]);
        let file = lines.replace(r#""key":"ann""#, r#""key":"bob""#);
        let file = file.replace(
            r#""index":0,"version":1,"state":0"#,
            r#""index":0,"version":1,"state":5"#,
        );
        world.repair(&file).await.unwrap();
        world
            .change("a", async |room| {
                assert_eq!(FILES.len(&room).await, Ok(4));
                assert_eq!(SCORES.len(&room).await, Ok(1));
                assert_eq!(SCORES.get(&room, "bob").await, Ok(Some(1)));
            })
            .await;
        assert_eq!(world.peek("a").await.1, [5]);
    });
}

#[test]
fn o8a_a_line_does_not_bring_back_a_deleted_entity() {
    simulate(async {
        let world = World::with(rooms).await;
        world.spoil("a").await;
        let line = world.get_lines("a", false).await;
        let line: funk_state::Exported = serde_json::from_str(&line).unwrap();
        let mut deletion = funk_state::Exported::default();
        (deletion.kind, deletion.key) = (line.kind.clone(), line.key.clone());
        deletion.revision.clone_from(&line.revision);
        world.client.import(&deletion).await.unwrap();
        let error = world.client.import(&line).await.unwrap_err();
        assert!(error.to_string().contains("was deleted"), "{error}");
        assert!(world.client.get("room", "a").await.unwrap().is_none());
    });
}
