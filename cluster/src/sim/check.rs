//! [`check`]: the test of an [`App`], or of a service on the core, under the simulator's runner.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use funk::Builder;
use funk_sim::Faults;
use funk_sim::runner::{Report, Runner, Summary};

use super::TestCluster;
use super::rollout::Deployment;
use super::run::{Allowed, Program, Subject, run};
use crate::{App, BoxError};

/// Runs `test` against three simulated nodes of an [`App`] for each seed, on all cores. Faults happen during its first five seconds.
///
/// `mock` creates what lives outside the cluster, anew for each run. `app` is called for each start of each node. A `static` survives
/// simulated crashes and is shared by all nodes and seeds, so keep no state in one. [`Check`] has the options.
///
/// [`Runner`] describes what happens when a seed fails, and the variables that choose seeds, faults and logs.
///
/// # Panics
///
/// With a [`Report`], if the test or anything on a node panics, if a seed does not repeat, or if a timer, message, job or index
/// still fails after the test.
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

/// Like [`check`], with as many seeds from 0 on as begin within this real time. It then prints a [`Summary`].
///
/// # Panics
///
/// As [`check`] does.
#[track_caller]
pub fn check_for<M: 'static>(
    budget: Duration,
    mock: impl Fn() -> M + Sync,
    app: impl Fn(&M) -> App + Send + Sync + 'static,
    test: impl AsyncFn(&TestCluster, &M) + Send + Sync + 'static,
) {
    if let Err(report) = Check::with_budget(budget).run(mock, app, test) {
        panic!("{report}");
    }
}

/// Like [`check`], for a program without an [`App`]: a [`Service`](funk::Service), a [`Keeper`](funk::typed::Keeper) or a
/// [`ReplicatedState`](funk::ReplicatedState). [`Check::run_service`] has the options.
///
/// `node` completes the builder for each start of each node, as the program's `main` does. Its names, transport and seeds are already set,
/// and so are `bootstrap_expect` and 16 shards. The log is in memory unless it sets [`Storage::dir`](funk::Storage::dir), which becomes a
/// simulated disk. `test` calls the nodes through [`TestCluster::service_client`].
///
/// # Panics
///
/// With a [`Report`], as [`check`] does. A run also fails if its test returns an error, or by its
/// [verdict](funk_sim::SimCluster#the-verdict).
#[track_caller]
pub fn check_service<M: 'static>(
    seeds: Range<u64>,
    mock: impl Fn() -> M + Sync,
    node: impl Fn(Builder, &M) -> Builder + Send + Sync + 'static,
    test: impl AsyncFn(&TestCluster, &M) -> Result<(), BoxError> + Send + Sync + 'static,
) {
    if let Err(report) = Check::new(seeds).run_service(mock, node, test) {
        panic!("{report}");
    }
}

/// [`check`] with options.
#[derive(Clone, Debug)]
#[must_use]
pub struct Check {
    runner: Runner,
    allowed: Allowed,
    deployment: Deployment,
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
            runner: Runner::new(seeds).vary_machines(true),
            allowed: Allowed::default(),
            deployment: Deployment::Kept,
        }
    }

    /// Checks seeds for this real time, as [`check_for`] does.
    ///
    /// # Panics
    ///
    /// If a variable is invalid.
    #[track_caller]
    pub fn with_budget(budget: Duration) -> Self {
        let mut check = Self::new(0..u64::MAX);
        check.runner = check.runner.budget(budget);
        check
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
        self.allowed.panics.push(text.to_owned());
        self
    }

    /// Lets a timer, message, job or index keep failing after the test, if its name, kind, key or error contains `text`.
    ///
    /// For a service on the core, it accepts each verdict that contains `text`: about calls that fail or hang, or about unserved shards.
    pub fn allow_failures(mut self, text: &str) -> Self {
        self.allowed.failures.push(text.to_owned());
        self
    }

    /// Accepts that two runs of a seed differ, as with a `HashMap` or a random id in a state. A failure may then not repeat.
    pub fn allow_differences(mut self) -> Self {
        self.runner = self.runner.allow_differences();
        self
    }

    /// For the test that compares aimed faults with random ones.
    #[doc(hidden)]
    pub fn aim_faults(mut self, aims: bool) -> Self {
        self.runner = self.runner.aim_faults(aims);
        self
    }

    /// Runs each seed only once, to measure how often seeds find a bug.
    #[doc(hidden)]
    pub fn without_reruns(mut self) -> Self {
        self.runner = self.runner.without_reruns();
        self
    }

    /// Rolls a rollout back, once some or all nodes run the new program. The cluster has healed when all run the old one again.
    pub fn roll_back(mut self) -> Self {
        self.deployment = Deployment::RolledBack;
        self
    }

    /// Runs the test as [`check`] does, and returns what the seeds have covered.
    ///
    /// # Errors
    ///
    /// The report of the lowest seed that fails.
    pub fn run<M: 'static>(
        &self,
        mock: impl Fn() -> M + Sync,
        app: impl Fn(&M) -> App + Send + Sync + 'static,
        test: impl AsyncFn(&TestCluster, &M) + Send + Sync + 'static,
    ) -> Result<Summary, Box<Report>> {
        self.run_app(None, mock, move |mock, _| app(mock), test)
    }

    /// Runs the test during a rollout. All nodes start with `old`, and restart one at a time with `new` while faults happen.
    ///
    /// The cluster has [healed](TestCluster::heal) once all run `new`. See also [`roll_back`](Self::roll_back).
    ///
    /// # Errors
    ///
    /// The report of the lowest seed that fails.
    pub fn run_rollout<M: 'static>(
        &self,
        mock: impl Fn() -> M + Sync,
        old: impl Fn(&M) -> App + Send + Sync + 'static,
        new: impl Fn(&M) -> App + Send + Sync + 'static,
        test: impl AsyncFn(&TestCluster, &M) + Send + Sync + 'static,
    ) -> Result<Summary, Box<Report>> {
        let app = move |mock: &M, is_new| if is_new { new(mock) } else { old(mock) };
        self.run_app(Some(self.deployment), mock, app, test)
    }

    /// Runs the test of a service on the core as [`check_service`] does, and returns what the seeds have covered.
    ///
    /// # Errors
    ///
    /// The report of the lowest seed that fails.
    pub fn run_service<M: 'static>(
        &self,
        mock: impl Fn() -> M + Sync,
        node: impl Fn(Builder, &M) -> Builder + Send + Sync + 'static,
        test: impl AsyncFn(&TestCluster, &M) -> Result<(), BoxError> + Send + Sync + 'static,
    ) -> Result<Summary, Box<Report>> {
        self.run_core(
            None,
            mock,
            move |builder, mock, _| node(builder, mock),
            test,
        )
    }

    /// [`run_rollout`](Self::run_rollout) for a service on the core.
    ///
    /// # Errors
    ///
    /// The report of the lowest seed that fails.
    pub fn run_service_rollout<M: 'static>(
        &self,
        mock: impl Fn() -> M + Sync,
        old: impl Fn(Builder, &M) -> Builder + Send + Sync + 'static,
        new: impl Fn(Builder, &M) -> Builder + Send + Sync + 'static,
        test: impl AsyncFn(&TestCluster, &M) -> Result<(), BoxError> + Send + Sync + 'static,
    ) -> Result<Summary, Box<Report>> {
        let node = move |builder, mock: &M, is_new| match is_new {
            true => new(builder, mock),
            false => old(builder, mock),
        };
        self.run_core(Some(self.deployment), mock, node, test)
    }

    fn run_app<M: 'static>(
        &self,
        deployment: Option<Deployment>,
        mock: impl Fn() -> M + Sync,
        app: impl Fn(&M, bool) -> App + Send + Sync + 'static,
        test: impl AsyncFn(&TestCluster, &M) + Send + Sync + 'static,
    ) -> Result<Summary, Box<Report>> {
        let (app, test) = (Arc::new(app), Arc::new(test));
        self.search(self.runner.clone(), deployment, || {
            let (app, test, mock) = (app.clone(), test.clone(), Rc::new(mock()));
            let shared = mock.clone();
            Subject {
                program: Program::App(Box::new(move |is_new| app(&shared, is_new))),
                test: Box::new(|cluster| {
                    Box::pin(async move {
                        test(&cluster, &mock).await;
                        Ok(())
                    })
                }),
            }
        })
    }

    fn run_core<M: 'static>(
        &self,
        deployment: Option<Deployment>,
        mock: impl Fn() -> M + Sync,
        node: impl Fn(Builder, &M, bool) -> Builder + Send + Sync + 'static,
        test: impl AsyncFn(&TestCluster, &M) -> Result<(), BoxError> + Send + Sync + 'static,
    ) -> Result<Summary, Box<Report>> {
        let (node, test) = (Arc::new(node), Arc::new(test));
        self.search(self.runner.clone().add_hand_overs(), deployment, || {
            let (node, test, mock) = (node.clone(), test.clone(), Rc::new(mock()));
            let shared = mock.clone();
            let describe = move |builder, is_new| node(builder, &shared, is_new);
            Subject {
                program: Program::Service(Box::new(describe)),
                test: Box::new(|cluster| Box::pin(async move { test(&cluster, &mock).await })),
            }
        })
    }

    fn search(
        &self,
        runner: Runner,
        deployment: Option<Deployment>,
        subject: impl Fn() -> Subject + Sync,
    ) -> Result<Summary, Box<Report>> {
        assert!(
            deployment.is_some() || self.deployment == Deployment::Kept,
            "`roll_back` needs two programs; call `run_rollout` or `run_service_rollout`"
        );
        runner.run(|trial| run(trial, &self.allowed, deployment, subject()))
    }
}
