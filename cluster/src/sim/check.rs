//! Runs a test for many seeds, and explains the first that fails.

use std::fmt;
use std::num::NonZero;
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::NodeId;
use funk_history::panics::{self, LOCATION_PREFIX};
use funk_sim::{Failure, Faults};

use super::run::{TestCluster, run};
use crate::App;

/// One of this many seeds runs twice.
const REPEAT_INTERVAL: u64 = 10;
const NOT_REPEATABLE: &str = "two runs of this seed differ. The usual causes are the order of a `HashMap`, `SystemTime`, `Instant`, `rand`, \
                              real sockets, threads, and a `static`. Take time and random numbers from `Environment::current()`";

/// Runs `test` against three simulated nodes of an [`App`] for each seed, on all cores. Faults happen during its first five seconds.
///
/// `mock` creates what lives outside the cluster, anew for each run. `app` is called for each start of each node. A `static` survives
/// simulated crashes and is shared by all nodes and seeds, so keep no state in one. [`Check`] has the options.
///
/// | variable | effect |
/// | --- | --- |
/// | `FUNK_SIM_SEEDS` | runs the seeds `A..B`, or one seed, instead |
/// | `FUNK_SIM_FAULTS` | injects this [list](Faults) instead of each seed's |
///
/// # Panics
///
/// With a [`Report`], if the test or anything on a node panics, or if a seed does not repeat.
#[track_caller]
pub fn check<M: 'static>(
    seeds: Range<u64>,
    mock: impl Fn() -> M + Sync,
    app: impl Fn(&M) -> App + Send + Sync + 'static,
    test: impl AsyncFn(&TestCluster, &M) + Send + Sync + 'static,
) {
    if let Err(report) = Check::new(seeds).run(mock, app, test) {
        panic!("{report}");
    }
}

/// [`check`] with options.
#[derive(Clone, Debug)]
#[must_use]
pub struct Check {
    seeds: Range<u64>,
    faults: Option<Faults>,
    pub(super) nodes: u8,
    pub(super) fault_duration: Duration,
    pub(super) allowed_panics: Vec<String>,
}

/// The lowest seed that failed.
#[non_exhaustive]
pub struct Report {
    /// How it fails.
    pub failure: Failure,
    /// The faults that it needs to fail.
    pub faults: Faults,
    test: String,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            failure,
            faults,
            test,
        } = self;
        writeln!(
            f,
            "{failure}\nfaults, timed from the start of the test: {}",
            faults.list.len()
        )?;
        faults
            .list
            .iter()
            .try_for_each(|fault| writeln!(f, "  {fault}"))?;
        write!(
            f,
            "replay: FUNK_SIM_SEEDS={} FUNK_SIM_FAULTS='{faults}' cargo test {test}",
            failure.seed
        )
    }
}

// `unwrap` prints this.
impl fmt::Debug for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Report {}

impl Check {
    /// Checks these seeds, with the defaults and variables of [`check`].
    ///
    /// # Panics
    ///
    /// If a variable is invalid, or there is no seed.
    pub fn new(seeds: Range<u64>) -> Self {
        let seeds = std::env::var("FUNK_SIM_SEEDS").map_or(seeds, |text| {
            parse_seeds(&text).expect("FUNK_SIM_SEEDS must be a seed, or A..B")
        });
        assert!(!seeds.is_empty(), "there is no seed in {seeds:?}");
        let faults = std::env::var("FUNK_SIM_FAULTS").ok();
        Self {
            seeds,
            faults: faults.map(|text| text.parse().expect("FUNK_SIM_FAULTS")),
            nodes: 3,
            fault_duration: Duration::from_secs(5),
            allowed_panics: Vec::new(),
        }
    }

    /// Sets the number of nodes, which are named `n1`, `n2` and so on.
    pub fn nodes(self, nodes: u8) -> Self {
        Self { nodes, ..self }
    }

    /// Sets for how long faults happen.
    pub fn fault_duration(self, fault_duration: Duration) -> Self {
        Self {
            fault_duration,
            ..self
        }
    }

    /// Injects these faults instead of each seed's.
    pub fn faults(self, faults: Faults) -> Self {
        Self {
            faults: Some(faults),
            ..self
        }
    }

    /// Lets runs continue after panics whose message contains `text`.
    pub fn allow_panics(mut self, text: &str) -> Self {
        self.allowed_panics.push(text.to_owned());
        self
    }

    /// Runs the test as [`check`] does.
    ///
    /// # Errors
    ///
    /// The report of the lowest seed that fails.
    pub fn run<M: 'static>(
        &self,
        mock: impl Fn() -> M + Sync,
        app: impl Fn(&M) -> App + Send + Sync + 'static,
        test: impl AsyncFn(&TestCluster, &M) + Send + Sync + 'static,
    ) -> Result<(), Box<Report>> {
        let (app, test) = (Arc::new(app), Arc::new(test));
        self.search(&|seed, faults| {
            let (app, test, mock) = (app.clone(), test.clone(), Rc::new(mock()));
            let shared = mock.clone();
            run(
                self,
                seed,
                faults,
                move || app(&shared),
                async move |cluster: &TestCluster| test(cluster, &mock).await,
            )
        })
    }

    fn search(&self, run: &Run<'_>) -> Result<(), Box<Report>> {
        let (next, end) = (
            AtomicU64::new(self.seeds.start),
            AtomicU64::new(self.seeds.end),
        );
        let failed = Mutex::new(Vec::new());
        let work = || {
            // A single seed is a replay, for which a backtrace helps.
            panics::set_quiet(self.seeds.end - self.seeds.start > 1);
            loop {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                if seed >= end.load(Ordering::Relaxed) {
                    break;
                }
                if let Err(failure) = self.try_seed(seed, run) {
                    end.fetch_min(seed, Ordering::Relaxed);
                    failed.lock().expect("a push does not panic").push(failure);
                }
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..std::thread::available_parallelism().map_or(1, NonZero::get) {
                scope.spawn(work);
            }
        });
        let failed = failed.into_inner().expect("a push does not panic");
        let Some(mut failure) = failed.into_iter().min_by_key(|failure| failure.seed) else {
            return Ok(());
        };
        let mut faults = self.faults_of(failure.seed);
        if self.faults.is_none() && !failure.reason.ends_with(NOT_REPEATABLE) {
            panics::set_quiet(true);
            faults = faults.shrink(|fewer| {
                let same = run(failure.seed, fewer)
                    .err()
                    .filter(|other| cause(other) == cause(&failure));
                same.map(|same| failure = same).is_some()
            });
            panics::set_quiet(false);
        }
        // The test harness names each thread after its test.
        let thread = std::thread::current();
        let test = thread
            .name()
            .filter(|name| *name != "main")
            .unwrap_or_default()
            .to_owned();
        Err(Box::new(Report {
            failure,
            faults,
            test,
        }))
    }

    fn try_seed(&self, seed: u64, run: &Run<'_>) -> Result<(), Failure> {
        let faults = self.faults_of(seed);
        let first = run(seed, &faults);
        if first.is_ok() && !(seed - self.seeds.start).is_multiple_of(REPEAT_INTERVAL) {
            return Ok(());
        }
        match (first, run(seed, &faults)) {
            (Ok(first), Ok(second)) if first == second => Ok(()),
            (Ok(_), Ok(_)) => Err(Failure {
                seed,
                at: Duration::ZERO,
                reason: NOT_REPEATABLE.to_owned(),
            }),
            (Err(first), Err(second))
                if (first.at, &first.reason) == (second.at, &second.reason) =>
            {
                Err(first)
            }
            (Err(failure), _) | (_, Err(failure)) => Err(Failure {
                reason: format!("{}\nAlso, {NOT_REPEATABLE}", failure.reason),
                ..failure
            }),
        }
    }

    fn faults_of(&self, seed: u64) -> Faults {
        let name = |number| NodeId::new(&format!("n{number}")).expect("a valid name");
        let nodes: Vec<NodeId> = (1..=self.nodes).map(name).collect();
        self.faults
            .clone()
            .unwrap_or_else(|| Faults::random(seed, &nodes, self.fault_duration))
    }
}

/// Runs a seed with these faults, and returns the fingerprint.
type Run<'a> = dyn Fn(u64, &Faults) -> Result<u64, Failure> + Sync + 'a;

/// What shrinking must preserve: the location of a panic, whose message may have other values, or else the reason.
fn cause(failure: &Failure) -> &str {
    let reason = &failure.reason;
    reason
        .rsplit_once(LOCATION_PREFIX)
        .map_or(reason, |(_, location)| location)
}

fn parse_seeds(text: &str) -> Option<Range<u64>> {
    match text.split_once("..") {
        Some((start, end)) => Some(start.parse().ok()?..end.parse().ok()?),
        None => text
            .parse()
            .ok()
            .and_then(|seed: u64| Some(seed..seed.checked_add(1)?)),
    }
}
