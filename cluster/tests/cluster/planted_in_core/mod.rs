//! Two services on the core with one bug at a time, and how many seeds their tests need to find each.

mod desk;
mod statements;

use std::fmt::Debug;
use std::ops::Range;

use funk_cluster::sim::runner::Sweep;
use funk_cluster::sim::{Check, Report, Summary};

pub(crate) type Outcome = Result<Summary, Box<Report>>;

/// The most seeds that one search tries. A search that finds nothing counts as one more.
const MAX_SEEDS: u64 = 30;

/// A bug, the failures that count as finding it, and texts of which its report must have one.
pub(crate) struct Planted<B> {
    pub(crate) bug: B,
    pub(crate) symptoms: &'static [&'static str],
    pub(crate) operations: &'static [&'static str],
}

impl<B: Copy + Debug + Sync> Planted<B> {
    pub(crate) fn seeds_to_find(&self, run: fn(Check, B) -> Outcome, first: u64) -> u64 {
        let is_found = |count: &u64| {
            let seed = first + count - 1;
            let Err(report) = run(Check::new(seed..seed + 1).without_reruns(), self.bug) else {
                return false;
            };
            let has_any = |text: &str, parts: &[&str]| parts.iter().any(|it| text.contains(it));
            let is_explained = has_any(&report.failure.reason, self.symptoms)
                && has_any(&report.to_string(), self.operations);
            assert!(is_explained, "{:?}: {report}", self.bug);
            true
        };
        (1..=MAX_SEEDS).find(is_found).unwrap_or(MAX_SEEDS + 1)
    }
}

pub(crate) fn assert_each_is_found<B: Copy + Debug + Sync>(
    all: &[Planted<B>],
    run: fn(Check, B) -> Outcome,
) {
    for planted in all {
        let count = planted.seeds_to_find(run, 0);
        assert!(count <= MAX_SEEDS, "{:?}", planted.bug);
    }
}

/// Makes 20 searches for each bug. `FUNK_FIRST_SEED` shifts their first seeds.
pub(crate) fn assert_few_seeds_suffice<B: Copy + Debug + Sync>(
    all: &[Planted<B>],
    run: fn(Check, B) -> Outcome,
) {
    const SEARCHES: Range<u64> = 1..21;
    let shift = std::env::var("FUNK_FIRST_SEED").map_or(0, |seed| seed.parse().unwrap());
    let results = Vec::from_iter(all.iter().map(|planted| {
        let counts = std::sync::Mutex::new(Vec::new());
        Sweep::new(SEARCHES).each(|search| {
            let count = planted.seeds_to_find(run, shift + search * 10_007);
            counts.lock().unwrap().push(count);
            true
        });
        let mut counts = counts.into_inner().unwrap();
        counts.sort_unstable();
        let median = (counts[9] + counts[10]) as f64 / 2.0;
        println!("{:?}: median {median}, {counts:?}", planted.bug);
        median <= 3.0 && counts[19] <= MAX_SEEDS
    }));
    assert!(results.iter().all(|holds| *holds), "{results:?}");
}
