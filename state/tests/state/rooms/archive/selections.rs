//! Rule A10: many entities are put back at once.

use funk_state::internal::archive::{Effect, Selection};

use super::*;

impl Memory {
    /// Returns the effect on each key, and the lines of the entities that differ.
    async fn compare(
        &self,
        world: &World,
        selection: Selection,
        time_ms: u64,
    ) -> (BTreeMap<String, Effect>, Vec<String>) {
        let (archive, temporary) = (self.archive(), Cursor::new(Vec::new()));
        let moment = archive.find(Some(time_ms)).await.unwrap();
        self.lock().reads.clear();
        let selected = archive.select(&moment, selection, temporary, drop).await;
        let reads = self.lock().reads.clone();
        assert!(reads.values().all(|count| *count == 1), "{reads:?}");
        let (mut effects, mut file) = (BTreeMap::new(), Vec::new());
        let visit = |effect, lines: &[funk_state::Exported]| {
            assert_eq!(effects.insert(lines[0].key.clone().unwrap(), effect), None);
            if matches!(
                effect,
                Effect::Changes | Effect::Appears | Effect::Disappears
            ) {
                file.extend(
                    lines
                        .iter()
                        .map(|line| serde_json::to_string(line).unwrap()),
                );
            }
            Ok(())
        };
        let compared = selected.unwrap();
        let compared = compared.compare(&world.client, World::SHARDS, drop, visit);
        compared.await.unwrap();
        (effects, file)
    }
}

impl World {
    async fn score(&self, key: &'static str, score: u64) {
        self.change(key, move |mut room| async move {
            // Splits the record.
            room.text = "x".repeat(2_000);
            SCORES.put(&mut room, "ann", &score);
        })
        .await;
    }
}

#[test]
fn a10_a_kind_is_compared_with_its_rows_and_put_back() {
    use Effect::*;

    simulate(async {
        let (world, bucket) = (World::with_feed().await, Memory::default());
        for key in ["same", "row", "deleted", "gone-before"] {
            world.score(key, 1).await;
        }
        world.post("same", 0..3).await;
        let archiver = bucket.start(&world).await;
        let delete = |key| world.change(key, async |mut room| room.delete());
        delete("gone-before").await;
        world.score("row", 2).await;
        world.score("in-segment", 2).await;
        let time_ms = world.increment("value").await;
        world.score("row", 3).await;
        world.score("in-segment", 3).await;
        world.increment("value").await;
        world.increment("new").await;
        delete("deleted").await;
        bucket.catch_up().await;
        archiver.abort();

        let named = |effects: &[(&str, Effect)]| {
            BTreeMap::from_iter(effects.iter().map(|(key, own)| (key.to_string(), *own)))
        };
        let keys = ["row", "new", "never"].map(Bytes::from).into();
        let keys = Selection::Keys("room".to_owned(), keys);
        assert_eq!(
            bucket.compare(&world, keys, time_ms).await.0,
            named(&[("row", Changes), ("new", Disappears), ("never", Absent)])
        );
        let other = Selection::Kind("other".to_owned());
        assert!(bucket.compare(&world, other, time_ms).await.0.is_empty());
        let kind = Selection::Kind("room".to_owned());
        let (effects, lines) = bucket.compare(&world, kind, time_ms).await;
        let expected = [
            ("same", Unchanged),
            ("row", Changes),
            ("in-segment", Changes),
            ("value", Changes),
            ("deleted", Appears),
            ("new", Disappears),
        ];
        assert_eq!(effects, named(&expected));

        let mut options = funk_state::internal::import::Options::default();
        options.allow_delete = true;
        let file = Cursor::new(lines.join("\n"));
        world.client.import_file(file, options, drop).await.unwrap();
        let (effects, _) = bucket.compare(&world, Selection::All, time_ms).await;
        assert_eq!(Vec::from_iter(effects.into_values()), [Unchanged; 5]);
        for (key, score) in [("row", 2), ("in-segment", 2), ("deleted", 1)] {
            world
                .change(key, move |room| async move {
                    assert_eq!(SCORES.get(&room, "ann").await.unwrap(), Some(score));
                })
                .await;
        }
    });
}
