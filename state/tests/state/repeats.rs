//! Rule E27, and the attempts of timers and messages.

use std::cell::RefCell;
use std::time::UNIX_EPOCH;

use funk::typed::Message;
use funk_state::backup::IfNotEmpty;
use funk_state::limits::MAX_REPEATING_TIMERS;
use funk_state::store::SimulatedStore;
use funk_state::{
    BoxError, Entities, EntitiesBuilder, Entity, Error, ErrorKind, Exported, Kind, Repeat,
};
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::counter::{ms, sleep};
use crate::world::{TIMEOUT, World, simulate, until};

/// When its handlers have committed, in milliseconds since 1970.
type Clock = Vec<u64>;

thread_local! {
    /// The attempts that handlers have seen, also those that failed.
    static ATTEMPTS: RefCell<Vec<u32>> = RefCell::default();
}

/// The reply is when the timer is due.
#[derive(Serialize, Deserialize)]
enum Set {
    Every(String, u64),
    Cron(String, String),
    Once(u64),
    Cancel,
    Send(Vec<u32>),
}

impl Message for Set {
    type Reply = Option<u64>;
}

/// Fails before this attempt.
#[derive(Serialize, Deserialize)]
struct Flaky(u32);

impl Message for Flaky {
    type Reply = Result<(), ()>;
}

fn every(name: &str, millis: u64) -> Set {
    Set::Every(name.to_owned(), millis)
}

fn millis(time: std::time::SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

async fn set(mut clock: Entity<Clock>, set: Set) -> Option<u64> {
    assert_eq!(clock.attempt(), 1);
    let mut timer = "t".to_owned();
    match set {
        Set::Every(name, interval) => {
            clock.set_repeating_timer(&name, Repeat::every(ms(interval)));
            timer = name;
        }
        Set::Cron(text, zone) => {
            clock.set_repeating_timer("t", Repeat::cron(&text, &zone).unwrap())
        }
        Set::Once(delay) => clock.set_timer("t", ms(delay)),
        Set::Cancel => assert!(clock.cancel_timer("t")),
        Set::Send(all) => all.into_iter().for_each(|n| clock.send("other", Flaky(n))),
    }
    clock.timer(&timer).map(millis)
}

/// `flaky` fails twice each time, and `kept` does so with `keep_changes`. `twice` cancels itself.
async fn fire(mut clock: Entity<Clock>, name: String) -> Result<(), BoxError> {
    let (now, attempt) = (millis(clock.now()), clock.attempt());
    ATTEMPTS.with_borrow_mut(|attempts| attempts.push(attempt));
    clock.push(now);
    match name.as_str() {
        "flaky" if attempt < 3 => return Err("not yet".into()),
        "kept" if attempt < 3 => {
            clock.keep_changes();
            return Err("not yet".into());
        }
        "twice" if clock.len() == 2 => assert!(clock.cancel_timer(&name)),
        _ => sleep(30).await,
    }
    Ok(())
}

fn clocks() -> EntitiesBuilder {
    let flaky = async |clock: Entity<Clock>, Flaky(last)| {
        ATTEMPTS.with_borrow_mut(|attempts| attempts.push(clock.attempt()));
        (clock.attempt() >= last).then_some(()).ok_or(())
    };
    Entities::builder().kind(Kind::new("clock").on(set).on(flaky).on_timer(fire))
}

impl World {
    async fn set(&self, set: Set) -> Result<Option<u64>, Error> {
        self.client.ask("k", set).deadline(TIMEOUT).await
    }

    async fn line(&self) -> Exported {
        self.client.get("clock", "k").await.unwrap().unwrap()
    }

    async fn ticks(&self) -> Clock {
        let state = self.line().await.state;
        state.map_or(Vec::new(), |state| {
            serde_json::from_str(state.get()).unwrap()
        })
    }

    /// The ticks since `first`, in tenths of a second.
    async fn tenths(&self, first: u64) -> Vec<u64> {
        let ticks = self.ticks().await.into_iter();
        ticks.map(|tick| (tick - first) / 100).collect()
    }
}

#[test]
fn e27_a_timer_repeats_without_drift_until_it_is_cancelled_or_replaced() {
    let store = SimulatedStore::default();
    for store in [None, Some(store)] {
        simulate(async {
            let world = World::with(move || match store.clone() {
                Some(store) => clocks().store(store).memory_budget(1),
                None => clocks(),
            })
            .await;
            let first = world.set(every("t", 1_000)).await.unwrap().unwrap();
            sleep(5_500).await;
            assert_eq!(world.tenths(first).await, [0, 10, 20, 30, 40]);
            world.set(Set::Cancel).await.unwrap();
            assert!(world.line().await.repeats.is_empty());
            world.set(every("t", 1_000)).await.unwrap();
            world.set(Set::Once(100)).await.unwrap();
            sleep(5_000).await;
            let line = world.line().await;
            assert!(line.timers.is_empty() && line.repeats.is_empty());
            assert_eq!(world.ticks().await.len(), 6);
        });
    }
}

#[test]
fn e27_a_handler_cancels_its_own_timer() {
    simulate(async {
        let world = World::with(clocks).await;
        world.set(every("twice", 1_000)).await.unwrap();
        sleep(5_000).await;
        assert_eq!(world.ticks().await.len(), 2);
    });
}

#[test]
fn e27_after_downtime_a_timer_fires_once() {
    let cron = Set::Cron("*/10 * * * * *".into(), "Asia/Kolkata".into());
    for set in [every("t", 10_000), cron] {
        simulate(async {
            let mut world = World::with(clocks).await;
            let first = world.set(set).await.unwrap().unwrap();
            world.stop_all().await;
            sleep(60_000).await;
            world.start_all().await;
            until(async || world.ticks().await.len() >= 3).await;
            let ticks = world.tenths(first).await;
            let next = (ticks[0] / 100 + 1) * 100;
            assert_eq!(ticks[1..], [next, next + 100]);
        });
    }
}

#[test]
fn e27_setting_the_same_rule_again_postpones_nothing() {
    simulate(async {
        let world = World::with(clocks).await;
        let first = world.set(every("t", 1_000)).await.unwrap().unwrap();
        while world.set(every("t", 1_000)).await.unwrap() < Some(first + 3_000) {
            sleep(300).await;
        }
        assert_eq!(world.tenths(first).await, [0, 10, 20]);
        assert!(world.set(every("t", 60_000)).await.unwrap() > Some(first + 60_000));
    });
}

#[test]
fn e27_a_failed_time_is_retried_and_shifts_no_later_one() {
    for (name, commits) in [("flaky", 2), ("kept", 6)] {
        simulate(async {
            let world = World::with(clocks).await;
            let first = world.set(every(name, 2_000)).await.unwrap().unwrap();
            sleep(5_000).await;
            assert_eq!(ATTEMPTS.take(), [1, 2, 3, 1, 2, 3]);
            assert_eq!(world.ticks().await.len(), commits);
            assert_eq!(world.line().await.timers[name], first + 4_000);
        });
    }
}

#[test]
fn each_message_counts_its_own_attempts_also_through_a_restart() {
    simulate(async {
        let mut world = World::with(clocks).await;
        world.set(Set::Send(vec![6, 1, 2])).await.unwrap();
        until(async || ATTEMPTS.with_borrow(Vec::len) == 4).await;
        sleep(200).await;
        world.stop_all().await;
        world.start_all().await;
        until(async || ATTEMPTS.with_borrow(Vec::len) >= 9).await;
        assert_eq!(ATTEMPTS.take(), [1, 2, 3, 4, 5, 6, 1, 1, 2]);
    });
}

#[test]
fn repeating_timers_have_limits() {
    simulate(async {
        let world = World::with(clocks).await;
        let error = world.set(every("t", 0)).await.unwrap_err();
        assert!(error.to_string().contains("at least 10ms"), "{error}");
        for n in 0..MAX_REPEATING_TIMERS {
            world.set(every(&n.to_string(), u64::MAX)).await.unwrap();
        }
        let error = world.set(every("t", 1_000)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TooLarge, "{error}");
    });
}

fn line(repeat: &serde_json::Value) -> Exported {
    let line = json!({"kind": "clock", "key": "k", "timers": {"t": 0}, "repeats": repeat});
    serde_json::from_str(&line.to_string()).unwrap()
}

#[test]
fn a_timer_still_repeats_after_a_restore_or_an_import() {
    simulate(async {
        let world = World::with(clocks).await;
        world.set(every("other", 3_600_000)).await.unwrap();
        let cron = Set::Cron("*/5 * * * * *".into(), "europe/berlin".into());
        world.set(cron).await.unwrap();
        let backup = world.back_up().await;
        let shard = funk::key::shard_of(b"k", World::SHARDS);
        let lines: Vec<_> = world.client.export(shard).try_collect().await.unwrap();
        let repeats = json!({"other": {"every": 3_600_000}, "t": {"cron": "*/5 * * * * *", "zone": "Europe/Berlin"}});
        assert_eq!(json!(lines[0].repeats), repeats);
        for is_import in [false, true] {
            world.set(Set::Cancel).await.unwrap();
            match is_import {
                true => world.client.import(&lines[0]).await.unwrap(),
                false => drop(world.restore(&backup, IfNotEmpty::Replace).await.unwrap()),
            }
            assert_eq!(json!(world.line().await.repeats), repeats);
            until(async || world.ticks().await.len() >= 2).await;
        }
        for (repeat, text) in [
            (json!({"u": {"every": 1_000}}), "its next time"),
            (json!({"t": {"every": 0}}), "at least"),
            (json!({"t": {"every": 1_000, "cron": "@daily"}}), "either"),
            (json!({"t": {"cron": "0 0 31 4 *"}}), "matches no time"),
        ] {
            let error = world.client.import(&line(&repeat)).await.unwrap_err();
            assert!(error.to_string().contains(text), "{error}");
        }
    });
}
