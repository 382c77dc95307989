//! The verdict on a run of a service, which is the same however the test has stepped its cluster.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use funk::{NodeId, NodeState};

use crate::cluster::SimCluster;
use crate::failure::Result;
use crate::runner::{audit, problems, recording, set_calm};
use crate::simulation::Clock;

/// How long a service on the core may be unavailable after the faults.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The simulated transport reuses an idle connection for this long, even if its node has crashed.
pub const CONNECTION_LIFETIME: Duration = Duration::from_secs(1);
/// The host on which the log is replayed.
const AUDITOR: &str = "funk-audit";

#[derive(Default)]
pub(crate) struct Judging {
    /// Parts of the verdicts that do not fail the run.
    allowed: Vec<String>,
    /// Whether the run needs no verdict when the cluster is dropped: it has failed, or its test asks for one.
    pub(crate) is_settled: bool,
    /// Since when the cluster has worked, after its faults.
    works_since: Option<Duration>,
}

impl SimCluster {
    /// Accepts each [verdict](Self#the-verdict) that contains `text`.
    pub fn allow_failures(&mut self, text: &str) {
        self.judging.allowed.push(text.to_owned());
    }

    fn is_allowed(&self, problem: &str) -> bool {
        let mut allowed = self.judging.allowed.iter();
        allowed.any(|allowed| problem.contains(allowed))
    }

    /// The caller says when the run is calm, and calls [`judge`](Self::judge).
    #[doc(hidden)]
    pub fn judge_on_request(&mut self) {
        self.judging.is_settled = true;
    }

    /// Why the cluster does not work now, unless that is allowed. Only a service on the core must serve all shards.
    #[doc(hidden)]
    pub fn obstacle(&self, is_service: bool) -> Option<String> {
        let mut up = self.names().filter(|name| self.is_up(name));
        up.find_map(|name| {
            let Some(node) = self.handle(name) else {
                return Some(format!("{name} is not running")).filter(|it| !self.is_allowed(it));
            };
            let unserved = is_service.then(|| node.unserved()).flatten();
            match (node.state(), node.leader()) {
                (NodeState::Operational, _) => unserved.filter(|it| !self.is_allowed(it)),
                (state, None) => Some(format!("{name} is {state}, and knows no leader")),
                (state, Some(_)) => unserved.or_else(|| Some(format!("{name} is {state}"))),
            }
        })
    }

    /// Why a service fails that has not recovered in time.
    #[doc(hidden)]
    pub fn describe_outage(&self) -> String {
        let obstacle = self.obstacle(true);
        let obstacle = obstacle.unwrap_or_else(|| "a move of shards cannot be undone".to_owned());
        format!(
            "the service does not work {RECOVERY_TIMEOUT:?} after the faults have ended\n{obstacle}"
        )
    }

    /// Tells the run whether calls must succeed by now. Call it after each step.
    pub(crate) fn note_recovery(&mut self) {
        if self.judging.is_settled || !self.faults.have_ended || !self.has_service() {
            return;
        }
        let works = !self.has_faults() && self.obstacle(true).is_none();
        let (now, since) = (self.elapsed(), &mut self.judging.works_since);
        *since = works.then(|| since.unwrap_or(now));
        set_calm(since.is_some_and(|since| now > since + CONNECTION_LIFETIME));
    }

    /// Judges the run, after its test has ended. Without `is_service`, only errors that no fault can cause count.
    ///
    /// # Errors
    ///
    /// The first verdict that is not allowed.
    #[doc(hidden)]
    pub fn judge(&mut self, is_service: bool) -> Result {
        self.judging.is_settled = true;
        let works = |sim: &Self| sim.obstacle(true).is_none();
        if is_service && !works(self) {
            self.end_faults();
            if !self.run_until(RECOVERY_TIMEOUT, works)? {
                return Err(self.failure(self.describe_outage()));
            }
        }
        let audited = self.audit_copies()?;
        let mut all = problems(is_service).into_iter().chain(audited);
        match all.find(|problem| !self.is_allowed(problem)) {
            Some(problem) => Err(self.failure(format!(
                "{problem}\nIf the test expects this, pass a part of these lines to `allow_failures`"
            ))),
            None => Ok(()),
        }
    }

    /// On a host, because the program may need a runtime to describe a node.
    fn audit_copies(&mut self) -> Result<Option<String>> {
        let log = recording::with(|run| run.evidence.copies.take_log()).unwrap_or_default();
        if log.is_empty() {
            return Ok(None);
        }
        let (program, found) = (self.program.clone(), Rc::new(RefCell::new(None)));
        let (log, shared) = (Rc::new(log), found.clone());
        let name = NodeId::new(AUDITOR).expect("a valid name");
        self.simulation().add(&name, Clock::default(), move |_| {
            let (program, log, found) = (program.clone(), log.clone(), shared.clone());
            async move {
                found.replace(Some(audit(&log, || program.new_copy())));
                Ok(())
            }
        });
        self.run_until(RECOVERY_TIMEOUT, |_| found.borrow().is_some())?;
        Ok(found.take().and_then(std::result::Result::err))
    }
}

/// The test has ended, so this is the last chance to judge it.
impl Drop for SimCluster {
    fn drop(&mut self) {
        let is_under_runner = recording::with(|run| run.is_one_of_many) == Some(true);
        if self.judging.is_settled
            || std::thread::panicking()
            || !(is_under_runner || self.faults.standalone.is_some())
        {
            return;
        }
        let verdict = self.judge(self.has_service());
        // The test may go on with another cluster.
        recording::with(|run| run.evidence = Default::default());
        let Err(failure) = verdict else { return };
        if let Some(standalone) = &mut self.faults.standalone {
            standalone.reason = Some(failure.reason.clone());
            panic!("{failure}");
        }
        recording::with(|run| _ = run.verdict.get_or_insert(failure));
    }
}
