//! Handlers of changes, and the positions that they store (rules H9, H10, H13 and H14).

use super::*;

/// What a handler has received, with the node that it ran on.
#[derive(Clone, Default)]
struct Received {
    lines: Arc<Mutex<Vec<(u16, String)>>>,
    epochs: Arc<Mutex<BTreeMap<u16, funk::Epoch>>>,
    fails: Arc<AtomicBool>,
}

impl Received {
    async fn start(describe: impl Fn() -> EntitiesBuilder + 'static) -> (World, Self) {
        let received = Self::default();
        let shared = received.clone();
        let mut world = World::new(move |node| {
            let shared = shared.clone();
            Some(describe().on_changes(Handler::new("copy", move |page| {
                shared.clone().handle(node, page)
            })))
        });
        world.start_all().await;
        received.expect(&world, &["reset after None"]).await;
        world.await_handler().await;
        (world, received)
    }

    async fn handle(self, node: u16, page: Page) -> Result<(), funk_state::BoxError> {
        if self.fails.load(Relaxed) {
            return Err("the index is down".into());
        }
        self.epochs.lock().unwrap().insert(node, page.epoch);
        let reset = page.is_reset.then(|| format!("reset after {:?}", page.gap));
        let lines = reset.into_iter().chain(page.changes.iter().map(line));
        self.lines
            .lock()
            .unwrap()
            .extend(lines.map(|line| (node, line)));
        Ok(())
    }

    async fn expect(&self, world: &World, expected: &[&str]) {
        let has_all = until(async || self.lines.lock().unwrap().len() >= expected.len());
        // After a timeout the assertion shows what is missing.
        _ = tokio::time::timeout(2 * crate::world::TIMEOUT, has_all).await;
        let expected = Vec::from_iter(expected.iter().map(|line| (world.home(), line.to_string())));
        assert_eq!(std::mem::take(&mut *self.lines.lock().unwrap()), expected);
    }
}

#[test]
fn d18_a_compaction_names_the_changes_in_the_feed_and_the_reader_that_holds_them() {
    simulate(async {
        let (world, received) = Received::start(fed).await;
        received.fails.store(true, Relaxed);
        world.set_value("a", 1).await;
        let mut options = funk_state::internal::compaction::Options::default();
        let compact = async |options| world.client.compact(options, |_| {}).await.unwrap();
        let report = compact(options).await;
        assert!(report.feed.is_some() && !report.is_complete(), "{report:?}");
        options.trim_feed = true;
        assert_eq!(compact(options).await.feed.unwrap().readers, ["copy"]);
        received.fails.store(false, Relaxed);
        received.expect(&world, &["a = 1"]).await;
        let report = compact(options).await;
        assert!(report.is_complete(), "{report:?}");
    });
}

#[test]
fn h9_a_handler_continues_after_its_failures_and_on_the_next_node() {
    simulate(async {
        let (mut world, received) = Received::start(fed).await;
        world.set_value("a", 1).await;
        received.expect(&world, &["a = 1"]).await;
        received.fails.store(true, Relaxed);
        world.set_value("a", 2).await;
        sleep(2_000).await;
        let first = world.home();
        let warning = reason(&world, first, "feed").unwrap();
        assert!(warning.contains("\"copy\"") && !warning.contains("the index is down"));
        let failing = world.client.failing_handlers().await.unwrap().remove(0);
        assert!(failing.failures > 1 && failing.last_error == "the index is down");
        world.client.trim_feed().await.unwrap();
        world.stop(first).await;
        received.fails.store(false, Relaxed);
        world.set_value("a", 3).await;
        received.expect(&world, &["a = 2", "a = 3"]).await;
        let epochs = received.epochs.lock().unwrap().clone();
        assert!(epochs[&first] < epochs[&world.home()]);
        world.client.suspend().await.unwrap();
        assert_eq!(world.client.forget_reader("copy").await, Ok(true));
        sleep(7_000).await;
        received.expect(&world, &[]).await;
        world.client.resume().await.unwrap();
        received
            .expect(&world, &["reset after None", "a = 3"])
            .await;
    });
}

#[test]
fn h9_a_handler_that_lags_is_reported_and_begins_again_after_a_gap() {
    simulate(async {
        let (world, received) = Received::start(|| rooms().feed(100_000)).await;
        received.fails.store(true, Relaxed);
        for (writes, wait_ms, why) in [
            (1, 62_000, "a minute"),
            (6, 2_500, "half"),
            (6, 2_500, "missed"),
        ] {
            world.churn(writes).await;
            sleep(wait_ms).await;
            assert!(
                reason(&world, world.home(), "feed-lag")
                    .unwrap()
                    .contains(why)
            );
        }
        received.fails.store(false, Relaxed);
        received
            .expect(&world, &["reset after Some(Trimmed)", "big = 13"])
            .await;
        until(async || {
            ["feed", "feed-lag"]
                .iter()
                .all(|name| reason(&world, world.home(), name).is_none())
        })
        .await;
    });
}

#[test]
fn h9_a_slow_page_is_repeated_only_if_its_handler_can_be_cancelled() {
    for (is_behind_proxy, expected) in [(false, 2), (true, 1)] {
        simulate(async {
            let attempts = Arc::new(Mutex::new(0));
            let counted = attempts.clone();
            let handler = move || {
                let counted = counted.clone();
                Handler::new("slow", move |_| {
                    *counted.lock().unwrap() += 1;
                    std::future::pending()
                })
            };
            let world = World::with(move || {
                let handler = handler.clone();
                match is_behind_proxy {
                    true => {
                        with_discovery(fed(), move || std::future::ready(Some(vec![handler()])))
                    }
                    false => fed().on_changes(handler()),
                }
            })
            .await;
            assert!(
                await_reason(&world, world.home(), "feed")
                    .await
                    .contains("did not finish")
            );
            sleep(1_000).await;
            assert_eq!(*attempts.lock().unwrap(), expected);
        });
    }
}

#[test]
fn h10_a_handler_has_a_gap_after_a_rollback_while_all_nodes_were_stopped() {
    const RESET: &str = "reset after Some(NewTimeline)";
    simulate(async {
        let store = SimulatedStore::default();
        let shared = store.clone();
        let (mut world, received) = Received::start(move || fed().store(shared.clone())).await;
        // A restart alone is no gap, and neither is a trim.
        world.set_value("a", 1).await;
        received.expect(&world, &["a = 1"]).await;
        let unseen = world.client.ask("a", script(async |_| {}));
        unseen.idempotency_key("receipt").await.unwrap();
        world.await_handler().await;
        world.client.trim_feed().await.unwrap();
        world.stop_all().await;
        let replica = store.backup();
        world.start_all().await;
        // The second round goes back to an earlier timeline.
        for _ in 0..2 {
            world.set_value("lost", 2).await;
            received.expect(&world, &["lost = 2"]).await;
            world.stop_all().await;
            store.restore(&replica);
            world.start_all().await;
            received.expect(&world, &[RESET, "a = 1"]).await;
            world.await_handler().await;
        }
        let mut reader = world.reader().await;
        world.client.use_store().await.unwrap();
        assert_eq!(gap(&mut reader).await, Gap::NewTimeline);
        until(async || {
            received
                .lines
                .lock()
                .unwrap()
                .iter()
                .any(|(_, line)| line == RESET)
        })
        .await;
    });
}

#[test]
fn h13_a_handler_that_gains_a_kind_gets_its_present_state() {
    simulate(async {
        let (received, kinds) = (
            Arc::new(Mutex::new(Vec::new())),
            Arc::new(Mutex::new("room")),
        );
        let (shared, declared) = (received.clone(), kinds.clone());
        let mut world = World::with(move || {
            let shared = shared.clone();
            let handler = Handler::new("copy", move |page: Page| {
                let mut lines = shared.lock().unwrap();
                lines.extend(page.is_reset.then(|| "reset".to_owned()));
                let name =
                    |change: &Change| format!("{} {}", change.kind, change.key.escape_ascii());
                lines.extend(page.changes.iter().map(name));
                std::future::ready(Ok(()))
            });
            let handler = declared
                .lock()
                .unwrap()
                .split(' ')
                .fold(handler, Handler::kind);
            fed().kind(Kind::<u64>::new("cart")).on_changes(handler)
        })
        .await;
        let import_cart = async |world: &World, key: &str| {
            let line = format!(r#"{{"kind":"cart","key":"{key}","version":1,"state":1}}"#);
            let cart = serde_json::from_str(&line).unwrap();
            world.client.import(&cart).await.unwrap();
        };
        let take = async |world: &World| {
            sleep(2_000).await;
            world.await_handler().await;
            let mut lines = std::mem::take(&mut *received.lock().unwrap());
            lines.sort();
            lines
        };
        let deploy = async |world: &mut World, new| {
            world.stop_all().await;
            *kinds.lock().unwrap() = new;
            world.start_all().await;
        };
        assert_eq!(take(&world).await, ["reset"]);
        world.set_value("a", 1).await;
        import_cart(&world, "old").await;
        assert_eq!(take(&world).await, ["room a"]);

        deploy(&mut world, "room cart").await;
        assert_eq!(take(&world).await, ["cart old"]);
        deploy(&mut world, "cart room").await;
        world.set_value("b", 1).await;
        import_cart(&world, "new").await;
        assert_eq!(take(&world).await, ["cart new", "room b"]);

        // A rollback, during which the copy misses a deletion.
        deploy(&mut world, "cart").await;
        world.change("a", async |mut room| room.delete()).await;
        assert!(take(&world).await.is_empty());
        deploy(&mut world, "room cart").await;
        assert_eq!(
            take(&world).await,
            ["cart new", "cart old", "reset", "room b"]
        );
    });
}

#[test]
fn h14_a_stored_reader_is_late_while_the_feed_is_off() {
    with_feed(rooms, async |world| {
        let node = &world.nodes[&world.home()].cluster;
        node.set_tag("funk.feed", Some("1000000")).await.unwrap();
        sleep(20).await;
        let end = point_of(&world.client.feed_status().await.unwrap().position);
        save(&world.client, "archive", end).await.unwrap();
        node.set_tag("funk.feed", None).await.unwrap();
        sleep(35_000).await;
        let lag = || reason(&world, world.home(), "feed-lag");
        let warning = lag().unwrap();
        assert!(warning.contains("the feed is off") && warning.contains("archive"));
        assert_eq!(world.client.forget_reader("archive").await, Ok(true));
        until(async || lag().is_none()).await;
    });
}

#[test]
fn h14_a_handler_that_begins_again_and_again_stays_reported() {
    simulate(async {
        let (mut world, received) = Received::start(|| rooms().feed(100_000)).await;
        for (value, is_reported) in [("big = 13", false), ("big = 26", true)] {
            received.fails.store(true, Relaxed);
            world.churn(13).await;
            sleep(2_500).await;
            received.fails.store(false, Relaxed);
            received
                .expect(&world, &["reset after Some(Trimmed)", value])
                .await;
            sleep(2_500).await;
            assert_eq!(
                reason(&world, world.home(), "feed-lag").is_some(),
                is_reported
            );
        }
        world.stop(world.home()).await;
        world.await_handler().await;
        let warning = await_reason(&world, world.home(), "feed-lag").await;
        assert!(warning.contains("repeatedly"), "{warning}");
        for node in world.nodes.keys() {
            step_clock(&world, *node, 1);
        }
        until(async || reason(&world, world.home(), "feed-lag").is_none()).await;
    });
}
