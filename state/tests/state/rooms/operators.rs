//! Collections and messages in exports and backups.

use std::time::Duration;

use funk::ShardId;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::*;

impl World {
    pub(super) async fn export_lines(&self) -> Vec<String> {
        let lines =
            stream::iter(0..Self::SHARDS).flat_map(|shard| self.client.export(ShardId(shard)));
        lines
            .map_ok(|line| serde_json::to_string(&line).unwrap())
            .try_collect()
            .await
            .unwrap()
    }

    async fn import_line(&self, line: &str) {
        self.client
            .import(&serde_json::from_str(line).unwrap())
            .await
            .unwrap();
    }

    async fn furnish(&self) {
        self.post("a", 0..300).await;
        self.change("a", async |mut room| {
            (room.text, room.is_closed) = ("x".repeat(2_000), true);
            POSTS.trim(&mut room, 10);
            FILES.put(&mut room, [0xff], &vec![0xfe].into());
            room.expire_after(Duration::from_secs(900));
            room.send_after(Duration::from_secs(5), "a", Post(302));
        })
        .await;
        self.send("b", "a", 300, 302).await.unwrap().unwrap();
        self.blocked("a", 2).await;
    }

    async fn check_furniture(&self) {
        self.change("a", async |mut room| {
            assert_eq!(
                (
                    room.text.len(),
                    POSTS.indexes(&room),
                    FILES.len(&room).await
                ),
                (2_000, 10..300, Ok(1))
            );
            assert!(room.expiry_time().is_some());
            room.is_closed = false;
        })
        .await;
        assert_eq!(self.await_posts("a", 293).await, Vec::from_iter(10..303));
    }
}

#[test]
fn an_export_has_rows_and_messages_and_can_be_imported_twice() {
    simulate(async {
        let mut old = World::with(rooms).await;
        old.furnish().await;
        let lines = old.export_lines().await;
        old.stop_all().await;
        assert!(
            lines[0].ends_with(r#","maps":{"files":1},"logs":{"posts":{"start":10,"end":300}}}"#)
        );
        assert_eq!(
            lines[1],
            r#"{"kind":"room","key":"a","part":{"map":"files","first":true,"rows":[{"key_hex":"ff","base64":"/g=="}]}}"#
        );
        assert!(lines[3].starts_with(r#"{"kind":"room","key":"a","part":{"log":"posts","rows":[{"index":138,"version":1,"state":138},"#));
        let (new, _) = tapped().await;
        // The entity's own line keeps the rows.
        for line in lines.iter().chain(&lines).chain(&lines[..1]) {
            new.import_line(line).await;
        }
        assert_eq!(new.client.export_rows("room", "a".into()).count().await, 4);
        new.check_furniture().await;
    });
}

#[test]
fn rows_and_messages_are_restored_into_another_number_of_shards() {
    simulate(async {
        let mut old = World::with(rooms).await;
        old.furnish().await;
        old.change("brief", async |mut room| {
            room.expire_after(Duration::from_secs(1))
        })
        .await;
        old.client.suspend().await.unwrap();
        let file = old.back_up().await;
        crate::counter::sleep(1_000).await;
        assert!(
            old.client
                .ask("brief", Peek)
                .await
                .unwrap_err()
                .to_string()
                .contains("suspended")
        );
        old.stop_all().await;
        let mut new = World::new(|_| Some(rooms()));
        new.describe = Box::new(|_, builder| builder.shards(17));
        new.start_all().await;
        new.restore(&file, funk_state::backup::IfNotEmpty::Replace)
            .await
            .unwrap();
        new.check_furniture().await;
    });
}
