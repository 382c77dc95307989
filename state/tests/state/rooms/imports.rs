//! Rules O7 and O8: imports of whole files.

use std::io::Cursor;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use funk_state::internal::import::{ImportError, Options, Summary};
use futures_util::TryStreamExt;
use serde_json::{Value, json};

use super::*;
use crate::counter::sleep;
use crate::world::Mishap;

impl World {
    async fn import_with(
        &self,
        lines: &[String],
        options: Options,
    ) -> Result<Summary, ImportError> {
        // An operator's clock is that of the nodes.
        let environment = self.nodes[&1].cluster.environment();
        let file = Cursor::new(lines.join("\n"));
        let import = self.client.import_file(file, options, |_| {});
        environment.scope(import).await
    }

    pub(super) async fn import(&self, lines: &[String]) -> Summary {
        self.import_with(lines, Options::default()).await.unwrap()
    }

    async fn rejection(&self, lines: &[String]) -> String {
        let error = self.import_with(lines, Options::default()).await;
        error.unwrap_err().to_string()
    }

    fn now_ms(&self) -> u64 {
        self.nodes[&1].cluster.environment().wall_nanos() / 1_000_000
    }
}

fn line(key: &str, mut fields: Value) -> String {
    (fields["kind"], fields["key"]) = ("room".into(), key.into());
    fields.to_string()
}

fn room(key: &str, mut fields: Value) -> String {
    fields["version"] = 1.into();
    if fields["state"].is_null() {
        fields["state"] = json!({"value": 0, "text": "", "is_closed": false});
    }
    line(key, fields)
}

fn messages(key: &str, numbers: std::ops::Range<u64>) -> String {
    let row = |number| json!({"key": "", "message": "Post", "version": 1, "state": number});
    line(
        key,
        json!({"part": {"rows": Vec::from_iter(numbers.map(row))}}),
    )
}

fn file(key: &str, name: &str, text: &str) -> String {
    let rows = [json!({"key": name, "text": text})];
    line(
        key,
        json!({"part": {"map": "files", "first": true, "rows": rows}}),
    )
}

fn entries(key: &str, is_first: bool, indexes: std::ops::Range<u64>) -> String {
    let row = |index| json!({"index": index, "version": 1, "state": index});
    let rows = Vec::from_iter(indexes.map(row));
    line(
        key,
        json!({"part": {"log": "posts", "first": is_first, "rows": rows}}),
    )
}

#[test]
fn o8_each_message_takes_effect_once_however_often_its_file_is_imported() {
    on_both_stores(async |world| {
        world.post("a", 0..1).await;
        // The receiver "b" has no entity.
        world
            .change("sender", async |mut room| {
                for key in ["a", "b"] {
                    room.send_after(Duration::from_secs(2), key, Post(1));
                    room.send_after(Duration::from_secs(2), key, Post(1));
                }
            })
            .await;
        let lines = world.export_lines().await;
        // First while they wait, then twice after they were handled.
        for discarded in [4, 0, 0] {
            let summary = world.import(&lines).await;
            assert_eq!(
                (summary.messages, summary.discarded_messages),
                (4, discarded)
            );
            sleep(3_000).await;
            assert_eq!(world.peek("a").await.1, [0, 1, 1]);
            assert_eq!(world.peek("b").await.1, [1, 1]);
        }
    });
}

#[test]
fn o8_a_key_that_is_twice_in_a_file_gets_its_later_messages() {
    simulate(async {
        let world = World::with(rooms).await;
        let entity = || room("a", json!({}));
        let lines = [entity(), messages("a", 0..2), entity(), messages("a", 5..7)];
        world.import(&lines).await;
        sleep(3_000).await;
        assert_eq!(world.peek("a").await.1, [5, 6]);
    });
}

#[test]
fn o8_a_line_replaces_the_waiting_messages_unless_it_names_them() {
    simulate(async {
        let world = World::with(rooms).await;
        for key in ["a", "b"] {
            world
                .change(key, async |mut room| room.is_closed = true)
                .await;
            world.send("sender", key, 0, 2).await.unwrap().unwrap();
            world.blocked(key, 2).await;
        }
        let lines = [room("a", json!({})), room("b", json!({"messages": 2}))];
        assert_eq!(world.import(&lines).await.discarded_messages, 2);
        assert_eq!(world.await_posts("b", 2).await, [0, 1]);
        sleep(5_000).await;
        assert!(world.peek("a").await.1.is_empty());

        // A piece of a file must not delete the entity that another piece has.
        let piece = [messages("b", 5..6)];
        assert!(world.rejection(&piece).await.contains("--allow-delete"));
        assert_eq!(world.peek("b").await.1, [0, 1]);
    });
}

#[test]
fn o8_two_imports_at_once_do_not_double_the_messages() {
    on_both_stores(async |world| {
        let lines = [room("a", json!({})), messages("a", 0..3)];
        tokio::join!(world.import(&lines), world.import(&lines));
        sleep(2_000).await;
        assert_eq!(world.peek("a").await.1, [0, 1, 2]);
    });
}

#[test]
fn o8_a_commit_in_doubt_does_not_double_the_messages() {
    simulate(async {
        let (world, tap) = tapped().await;
        world.peek("a").await;
        tap.plan(Mishap::Unacknowledged);
        let summary = world.import(&[messages("a", 0..3)]).await;
        assert!(summary.warnings[0].contains("cannot be paused"));
        tap.has_struck().await;
        sleep(15_000).await;
        assert_eq!(world.peek("a").await.1, [0, 1, 2]);
    });
}

#[test]
fn o8_one_wrong_line_changes_nothing() {
    simulate(async {
        let world = World::with(rooms).await;
        let now = world.now_ms();
        let delayed = json!([{"key": "", "message": "Post", "text": "", "due": now / 1_000}]);
        let state = json!({"value": "text"});
        let wrong = [
            ("{,}".to_owned(), "no exported entity"),
            (room("z", json!({"expires": now / 1_000})), "like seconds"),
            (room("z", json!({"expires": 3_600})), "like seconds"),
            (room("z", json!({"expires": now * 1_000})), "microseconds"),
            (
                room("z", json!({"timers": {"t": now / 1_000}})),
                "like seconds",
            ),
            (
                room("z", json!({"timers": {"t": now * 1_000_000}})),
                "nanoseconds",
            ),
            (
                line("z", json!({"part": {"rows": delayed}})),
                "like seconds",
            ),
            (room("z", json!({"state": state})), "cannot be read"),
            (room("z", json!({})).replace("room", "rom"), "no kind"),
            (messages("z", 0..1).replace("room", "rom"), "no kind"),
            (room(&"z".repeat(2_000), json!({})), "at most 1024"),
            (room("z", json!({"jobs": ["j".repeat(200)]})), "at most 128"),
            (file("z", "name", &"x".repeat(600_000)), "at most 524288"),
            (entries("0", false, 3..4), "continues at index 2"),
            (line("z", json!({})), "--allow-delete"),
        ];
        let mut lines = Vec::from_iter((0..300).map(|key| room(&key.to_string(), json!({}))));
        lines.push(entries("0", true, 0..2));
        for (line, reason) in wrong {
            let error = world.rejection(&[&lines[..], &[line]].concat()).await;
            assert!(
                error.contains("line 302") && error.contains(reason),
                "{error}"
            );
        }
        assert!(world.export_lines().await.is_empty());

        let timers = json!({"timers": {"at once": 0, "never": i64::MAX}});
        world.import(&[room("z", timers)]).await;
        let mut options = Options::default();
        options.allow_any_time = true;
        let lines = [room("z", json!({"expires": now * 1_000}))];
        world.import_with(&lines, options).await.unwrap();
    });
}

#[test]
fn o8_whatever_was_exported_can_be_imported() {
    simulate(async {
        let world = World::with(|| rooms().inbox_limit(4)).await;
        let state = json!({"value": 0, "text": "x".repeat(520_000), "is_closed": false});
        let lines = [
            messages("above its limit", 0..300),
            messages("without a handler", 0..1).replace("Post", "Novel"),
            room("large", json!({"state": state, "maps": {"files": 1}})),
            file("large", "name", &"x".repeat(520_000)),
            messages("large", 0..1),
            room(
                "expired",
                json!({"expires": world.now_ms() - 1, "logs": {"posts": {"start": 0, "end": 2}}}),
            ),
            entries("expired", true, 0..1),
            entries("expired", false, 1..2),
        ];
        world.import(&lines).await;
        assert_eq!(
            world.await_posts("above its limit", 300).await,
            Vec::from_iter(0..300)
        );
        world.blocked("without a handler", 1).await;
        world
            .change("large", async |room| {
                assert_eq!(FILES.len(&room).await, Ok(1))
            })
            .await;
        assert!(world.client.get("room", "expired").await.unwrap().is_none());
    });
}

#[test]
fn o8_a_log_that_is_trimmed_during_its_export_can_be_imported() {
    simulate(async {
        let world = World::with(rooms).await;
        world.post("a", 0..300).await;
        let (mut export, mut lines) = (Box::pin(world.client.export(shard_of("a"))), Vec::new());
        while let Some(line) = export.try_next().await.unwrap() {
            lines.push(serde_json::to_string(&line).unwrap());
            if lines.len() == 2 {
                world
                    .change("a", async |mut room| POSTS.trim(&mut room, 200))
                    .await;
                sleep(1_000).await;
            }
        }
        world.import(&lines).await;
        assert_eq!(world.peek("a").await.1, Vec::from_iter(200..300));
    });
}

#[test]
fn o8_a_store_that_holds_a_file_once_can_import_it_again() {
    simulate(async {
        let world = World::with(|| rooms().log_limit(400_000)).await;
        let text = "x".repeat(10_000);
        let lines = (0..36).map(|key: u32| key.to_string());
        let lines = lines.flat_map(|key| {
            [
                room(&key, json!({"maps": {"files": 1}})),
                file(&key, "name", &text),
            ]
        });
        let lines = Vec::from_iter(lines);
        for _ in 0..2 {
            assert_eq!(world.import(&lines).await.entities, 36);
        }
    });
}

#[test]
fn entities_with_rows_share_commits() {
    simulate(async {
        let (world, tap) = tapped().await;
        let mut faults = StoreFaults::default();
        faults.latency = Duration::from_millis(5);
        tap.store.set_faults(faults);
        let lines = (0..300).map(|key: u32| key.to_string());
        let lines = lines.flat_map(|key| {
            [
                room(&key, json!({"maps": {"files": 1}})),
                file(&key, "name", ""),
            ]
        });
        world.import(&Vec::from_iter(lines)).await;
        let commits = tap.commits.load(Relaxed);
        assert!(commits < 100, "{commits}");
    });
}

#[test]
fn o7_an_import_restarts_only_the_jobs_of_its_keys() {
    on_both_stores(async |world| {
        let before = ["a", "b"].map(jobs::attempts_of);
        for key in ["a", "b"] {
            world
                .change(key, async |mut room| room.start_job("2000"))
                .await;
        }
        world.await_posts("a", 1).await;
        let line = world.client.get("room", "a").await.unwrap().unwrap();
        world.await_posts("a", 2).await;
        world.import(&[serde_json::to_string(&line).unwrap()]).await;
        assert_eq!(world.await_posts("a", 3).await, [0, 1, 1]);
        assert_eq!(world.await_posts("a", 5).await, [0, 1, 1, 2, 3]);
        assert_eq!(world.await_posts("b", 4).await, [0, 1, 2, 3]);
        assert_eq!(
            ["a", "b"].map(jobs::attempts_of),
            [before[0] + 2, before[1] + 1]
        );
    });
}

#[test]
fn o7_a_job_outlasts_a_pause_with_a_due_timer_but_not_a_suspension() {
    simulate(async {
        let world = World::with(rooms).await;
        world
            .change("a", async |mut room| {
                room.start_job("2000");
                room.set_timer("t", Duration::from_secs(1));
            })
            .await;
        sleep(100).await;
        world.client.with_timers_paused(sleep(3_000)).await.unwrap();
        world.await_posts("a", 1).await;
        assert_eq!(jobs::attempts_of("a"), 1);
        world.client.suspend().await.unwrap();
        let listed = world.client.jobs(shard_of("a")).await.unwrap();
        assert!(!listed[0].running);
    });
}
