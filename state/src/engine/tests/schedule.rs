//! A [`Schedule`] over a model of the store's index.

use std::collections::{BTreeMap, BTreeSet};

use funk::ShardId;
use proptest::prelude::*;

use super::{at, seeded};
use crate::engine::schedule::{Ended, Input, Output, Schedule, Step};
use crate::format::record::RecordKey;

/// When a timer is due, how long its handler takes, and whether it has failed before.
type Timer = (u64, u64, bool);

/// Runs timers until `end_ms` while it checks the limits, and returns when each has started.
fn run(concurrency: usize, timers: &[Timer], end_ms: u64) -> BTreeMap<usize, u64> {
    let id = |n: usize| (ShardId(n as u32), RecordKey(Default::default()));
    let mut schedule = Schedule::new(concurrency);
    let mut index: BTreeSet<_> = timers.iter().map(|timer| timer.0).zip(0..).collect();
    let mut due: Vec<_> = timers.iter().map(|timer| timer.0).collect();
    let (mut started, mut running, mut now) =
        (BTreeMap::new(), BTreeSet::<(u64, usize)>::new(), at(0));
    schedule.handle_input(Input::DueAt(0), now);
    while now.wall_ms < end_ms {
        while let Some(output) = schedule.poll_output(now) {
            let (n, step) = match output {
                Output::Process((shard, _), step) => (shard.0 as usize, step),
                Output::Scan { until_ms, limit } => {
                    let found = index
                        .range(..(until_ms + 1, 0))
                        .take(limit)
                        .map(|&(due_ms, n)| (due_ms, id(n)));
                    schedule.handle_input(Input::Scanned(Some(found.collect())), now);
                    continue;
                }
            };
            let (due_ms, duration_ms, is_retry) = timers[n];
            match step {
                Step::Inspect => {
                    schedule.handle_input(Input::Ended(id(n), Ended::Ready { is_retry }), now)
                }
                Step::Defer => {
                    assert!(is_retry && index.remove(&(due[n], n)));
                    due[n] = now.wall_ms + 10_000;
                    index.insert((due[n], n));
                    schedule.handle_input(Input::Ended(id(n), Ended::Done), now);
                }
                Step::Fire => {
                    assert!(due_ms <= now.wall_ms && started.insert(n, now.wall_ms).is_none());
                    running.insert((now.wall_ms + duration_ms, n));
                    let retries = running.iter().filter(|(_, n)| timers[*n].2).count();
                    assert!(running.len() <= concurrency && retries <= (concurrency / 2).max(1));
                }
            }
        }
        let timeout_ms = schedule.poll_timeout(now).0 / 1_000_000;
        assert!(timeout_ms > now.wall_ms, "the driver would spin");
        now = at(timeout_ms);
        if let Some(&(end_ms, n)) = running.first().filter(|(end_ms, _)| *end_ms <= timeout_ms) {
            now = at(end_ms);
            running.pop_first();
            index.remove(&(due[n], n));
            schedule.handle_input(Input::Ended(id(n), Ended::Done), now);
        }
    }
    started
}

#[test]
fn e11_timers_that_hang_yield_up_to_the_limit() {
    let timers = [vec![(1_000, 1, false)], vec![(0, 30_000, false); 1_000]].concat();
    assert!(run(2_048, &timers, 5_000)[&0] < 4_000);
    assert_eq!(run(2_048, &timers, 900).len(), 256);
    assert_eq!(run(600, &timers, 20_000).len(), 600);
}

#[test]
fn e11_no_number_of_retries_hides_a_first_attempt() {
    let timers = [vec![(1_000, 1, false)], vec![(0, 30_000, true); 5_000]].concat();
    assert_eq!(run(4, &timers, 2_000)[&0], 1_000);
}

#[test]
fn e32_steps_pass_the_limit_for_new_credit_and_when_others_take_long() {
    let mut schedule = Schedule::new(64);
    for n in 0..20 {
        let id = (ShardId(n), RecordKey(Default::default()));
        schedule.handle_input(Input::Hint(id), at(0));
    }
    let begun = [(0, 1_000), (10, 0), (20, 5), (30, -9), (40, 5), (200, 0)].map(|(ms, credit)| {
        schedule.set_pace(2, credit);
        std::iter::from_fn(|| schedule.poll_output(at(ms))).count()
    });
    assert_eq!(begun, [2, 0, 3, 0, 0, 2]);
}

proptest! {
    #![proptest_config(seeded(40))]

    #[test]
    fn every_timer_fires_once_within_the_limits(
        concurrency in prop_oneof![1..5_usize, 200..400_usize],
        timers in prop::collection::vec((0..3_000_u64, 0..2_000_u64, any::<bool>()), 0..400),
    ) {
        let in_turn: u64 = timers.iter().map(|timer| timer.1).sum();
        assert_eq!(run(concurrency, &timers, 3_200 + in_turn).len(), timers.len());
    }
}
