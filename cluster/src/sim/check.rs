//! [`check`]: the test of an [`App`] under the simulator's runner.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use funk_sim::Faults;
use funk_sim::runner::{Report, Runner};

use super::run::{TestCluster, run};
use crate::App;

/// Runs `test` against three simulated nodes of an [`App`] for each seed, on all cores. Faults happen during its first five seconds.
///
/// `mock` creates what lives outside the cluster, anew for each run. `app` is called for each start of each node. A `static` survives
/// simulated crashes and is shared by all nodes and seeds, so keep no state in one. [`Check`] has the options.
///
/// [`Runner`] describes what happens when a seed fails, and the variables that choose seeds, faults and logs.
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
    runner: Runner,
    allowed_panics: Vec<String>,
}

impl Check {
    /// Checks these seeds, with the defaults and variables of [`check`].
    ///
    /// # Panics
    ///
    /// If a variable is invalid, or there is no seed.
    #[track_caller]
    pub fn new(seeds: Range<u64>) -> Self {
        Self {
            runner: Runner::new(seeds),
            allowed_panics: Vec::new(),
        }
    }

    /// Sets the number of nodes, which are named `n1`, `n2` and so on.
    ///
    /// # Panics
    ///
    /// If it is zero.
    #[track_caller]
    pub fn nodes(mut self, nodes: u8) -> Self {
        self.runner = self.runner.nodes(nodes);
        self
    }

    /// Sets for how long faults happen.
    pub fn fault_duration(mut self, fault_duration: Duration) -> Self {
        self.runner = self.runner.fault_duration(fault_duration);
        self
    }

    /// Injects these faults instead of each seed's. They are not shrunk.
    pub fn faults(mut self, faults: Faults) -> Self {
        self.runner = self.runner.faults(faults);
        self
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
        self.runner.run(|trial| {
            let (app, test, mock) = (app.clone(), test.clone(), Rc::new(mock()));
            let shared = mock.clone();
            run(
                trial,
                &self.allowed_panics,
                move || app(&shared),
                async move |cluster: &TestCluster| test(cluster, &mock).await,
            )
        })
    }
}
