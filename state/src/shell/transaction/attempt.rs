//! [`Attempt`]: shares the [state](AttemptState) of a running job between its branches and its owner.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::{Buf, Bytes};
use funk::internal::lock;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, watch};
use xxhash_rust::xxh3::xxh3_64;

use super::stored::Stored;
use crate::engine::jobs::attempt::AttemptState;
#[cfg(feature = "http")]
use crate::engine::jobs::attempt::Due;
use crate::engine::jobs::position::{Effects, Found, Halt, Tracker, Verdict};
use crate::engine::jobs::record::Failed;
use crate::format::record::State;
use crate::format::runs::{Run, RunOutcome};
use crate::format::steps::{order_item, step_row};
use crate::format::trace::TraceContext;
use crate::mutants::{Mutant, mutated};
use crate::shell::node::Node;
use crate::types::error::{Error, ErrorKind};
use crate::types::ids::JobId;
use crate::types::limits::{MAX_NAME_BYTES, MAX_ROW_BYTES, MAX_RUN_VALUE_BYTES};
use crate::types::step_limit::Limit;
use crate::wire::causes::Cause;
use crate::wire::encode;

/// The longest sleep until a deadline. Deadlines follow the wall clock, which can be stepped, as when a test skips time.
const MAX_SLEEP: Duration = Duration::from_millis(250);
/// How long a step waits for its limit before it is pending (rule W19).
pub(super) const ADMISSION_TIMEOUT: Duration = Duration::from_millis(100);

/// One attempt of a job, or of the handler of its failure.
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub struct Attempt {
    /// The job's name.
    pub name: String,
    /// Counts from 1.
    pub number: u32,
    /// Why the job has failed for good, if it has.
    pub failure: Option<String>,
    /// The version of the code under which the job began. `None` if it has stored nothing yet.
    pub version: Option<u32>,
    /// Its argument and its parent, if the job is a run.
    pub(crate) run: Option<Run>,
    /// That of the request that has started the job.
    pub(crate) trace: TraceContext,
    /// What the handler has returned. The commit that ends the job stores it.
    pub(crate) returned: OnceLock<State>,
    /// The job's id when the attempt began.
    pub(crate) id: JobId,
    /// Whether the job had tickets then.
    pub(crate) had_tickets: bool,
    pub(crate) node: Arc<Node>,
    /// The cause of the calls outside steps (rule W24).
    pub(crate) cause: Arc<Cause>,
    pub(crate) state: watch::Sender<AttemptState>,
    pub(crate) stored: Mutex<Stored>,
    /// Notified when the result of a step is durable.
    pub(crate) progressed: Notify,
}

#[cfg_attr(not(feature = "http"), allow(unreachable_pub, dead_code))]
impl Attempt {
    pub(crate) fn read<R>(&self, read: impl FnOnce(&AttemptState) -> R) -> R {
        read(&self.state.borrow())
    }

    /// Makes a transition, and wakes those who wait for one.
    pub(crate) fn update<R>(&self, transition: impl FnOnce(&mut AttemptState) -> R) -> R {
        let mut result = None;
        self.state
            .send_modify(|state| result = Some(transition(state)));
        result.expect("the transition has run")
    }

    /// `None` unless the job is a run.
    pub fn argument(&self) -> Option<Bytes> {
        Some(self.run.as_ref()?.argument.clone())
    }

    /// How the child of a step has ended, once a try of that step has begun.
    pub fn child_outcome(&self, step: &str) -> Option<RunOutcome> {
        self.read(|state| state.children.outcome(step))
    }

    /// Fails the job for good if it cannot have this result.
    pub(crate) fn check_result(&self, result: &State) -> Result<(), Error> {
        let limit = self
            .run
            .as_ref()
            .map_or(MAX_ROW_BYTES, |_| MAX_RUN_VALUE_BYTES);
        let checked = Error::check_size("its size in bytes", result.data.len(), limit);
        checked.map_err(|error| self.cannot_store(None, error))
    }

    /// Returns once the time has come that `due_ms` reads from the state. Cancel safe.
    pub(crate) async fn until_due(&self, due_ms: impl Fn(&AttemptState) -> u64) {
        let mut changes = self.state.subscribe();
        loop {
            let left_ms = due_ms(&changes.borrow_and_update()).saturating_sub(self.node.now_ms());
            if left_ms == 0 {
                return;
            }
            let left = Duration::from_millis(left_ms).min(MAX_SLEEP);
            self.node
                .environment()
                .timeout(left, changes.changed())
                .await;
        }
    }

    /// Waits until a pending wait or step should ask again. Each is returned once. Cancel safe.
    #[cfg(feature = "http")]
    pub async fn next_due(&self) -> Due {
        self.until_due(AttemptState::next_announcement_ms).await;
        self.update(|state| state.announce(self.node.now_ms()))
    }

    /// Waits briefly for the limit of a step that has just become pending, which may spare the job a suspension.
    ///
    /// Returns whether the step should ask again. Cancel safe.
    pub async fn await_admission(&self, step: &str, limit: &Limit) -> bool {
        let limits = &self.node.limits;
        // Behind the proxy, the job's other branches wait meanwhile.
        let is_alone = self
            .read(|state| state.places.queued().iter().eq([step]) && !state.has_running_tries());
        if !is_alone || limits.is_contended(&limit.name) {
            return false;
        }
        let due = self.until_due(|state| state.step_due_ms(step));
        let environment = self.node.environment();
        let is_due = environment.timeout(ADMISSION_TIMEOUT, due).await.is_some();
        limits.set_contended(&limit.name, !is_due);
        is_due
    }

    /// Completes when a step has ended without a commit, and still has its ticket.
    pub(crate) async fn until_place_is_released(&self) {
        let mut changes = self.state.subscribe();
        let has_released = |state: &AttemptState| !state.places.released().is_empty();
        _ = changes.wait_for(has_released).await;
    }

    /// Completes when a try of a step runs.
    pub(crate) async fn until_a_try_runs(&self) {
        let mut changes = self.state.subscribe();
        _ = changes.wait_for(AttemptState::has_running_tries).await;
    }

    /// Completes when no try of a step runs (rule W17).
    pub(crate) async fn until_no_try_runs(&self) {
        let mut changes = self.state.subscribe();
        _ = changes.wait_for(|state| !state.has_running_tries()).await;
    }

    /// Classifies the error with which the attempt will end, unless the job has given up.
    pub fn fails(&self, how: Failed) {
        self.update(|state| state.classify(how));
    }

    /// The job is not to be retried.
    pub fn give_up(&self, reason: String) {
        self.update(|state| state.give_up(reason));
    }

    /// The job is not to be retried, although it has not given up. So it is kept as if a policy had run out (rule W14).
    pub fn exhaust(&self, step: Option<&str>, reason: String) {
        self.update(|state| state.exhaust(step, reason));
    }

    /// Why the job is not to be retried, if it is not.
    pub fn given_up(&self) -> Option<String> {
        self.read(|state| state.final_reason().map(str::to_owned))
    }

    /// Ends the job, because a retry would only repeat the action. Returns the reason. `step` is `None` for the job's own result.
    pub(crate) fn cannot_store(&self, step: Option<&str>, cause: Error) -> Error {
        let name = step.unwrap_or(&self.name);
        let error =
            cause.map_message(|text| format!("the result of {name:?} cannot be stored: {text}"));
        if !mutated(Mutant::UnstorableResultRetried) {
            self.exhaust(step, error.to_string());
        }
        error
    }

    /// Says in which version the program has this job. Its next commit stores that, unless the job has begun before (rule W16).
    pub fn declare_version(&self, version: u32) {
        self.update(|state| state.tracker.declare_version(version));
        if self.version.is_none() && version > 1 && !mutated(Mutant::JobVersionForgotten) {
            self.update(|state| state.unstored_version = Some(version));
        }
    }

    /// Asks the tracker for a decision. If that ends the attempt, so does each later request.
    pub(crate) fn track<R>(
        &self,
        decide: impl FnOnce(&mut Tracker) -> Result<R, Halt>,
    ) -> Result<R, Error> {
        self.check_running()?;
        self.update(|state| {
            let decided = decide(&mut state.tracker);
            decided.map_err(|why| {
                state.halt(why.clone());
                error_of(&why)
            })
        })
    }

    /// Fails if the owner has ended the attempt.
    pub(crate) fn check_running(&self) -> Result<(), Error> {
        self.read(|state| state.halted().map(error_of).map_or(Ok(()), Err))
    }

    /// Rule W25: ends the attempt with a failure that uses up none, whatever the program does next. Returns the error for the program.
    pub fn halt(&self, why: String) -> Error {
        let error = error_of(&why);
        self.update(|state| state.halt(why));
        error
    }

    /// Whether earlier attempts have come further (rule W23).
    pub fn is_replaying(&self) -> bool {
        self.read(|state| state.tracker.is_replaying())
    }

    /// What the job's own code is to get in place of the entity's `present` reply to a question (rule W23).
    pub fn observe(&self, question: &impl Serialize, present: Bytes) -> Bytes {
        self.update(|state| state.tracker.observe(digest(question), present))
    }

    /// [`observe`](Self::observe) for any reply.
    pub fn observe_as<R: Serialize + DeserializeOwned>(
        &self,
        question: &impl Serialize,
        present: R,
    ) -> R {
        let reply = self.observe(question, encode(&present));
        postcard::from_bytes(&reply).unwrap_or(present)
    }

    /// [`observe`](Self::observe) for the entity's state. The reply has no length, which would hide that two states begin alike.
    pub(crate) fn observe_state(&self, present: Option<&State>) -> Option<State> {
        let present = present.map(|it| [&it.version.to_be_bytes(), &it.data[..]].concat());
        let mut reply = self.observe(&"state", present.unwrap_or_default().into());
        let version = reply.try_get_u32().ok();
        let data = reply;
        version.map(|version| State { version, data })
    }

    /// The job's own code has read the entity, and may continue from saved progress (rule W23).
    pub fn note_read(&self) {
        self.update(|state| state.tracker.note_read());
    }

    /// The number of the job's rows with recorded reads.
    pub(super) fn count_records(&self) -> usize {
        let own = self.read(|state| state.tracker.reads.rows());
        own as usize + lock(&self.stored).other_records as usize
    }

    /// Whether the program has got the results that its pages lack.
    pub(super) fn has_used_withheld_steps(&self) -> bool {
        let steps = &mut lock(&self.stored).withheld_steps;
        let is_used = |step: &mut String| self.read(|state| state.is_used(step));
        while steps.pop_if(is_used).is_some() {}
        steps.is_empty()
    }

    /// The job has read the stored result of a step, in place of calling the step (rule W26).
    pub(crate) fn note_result_read(&self, step: &str) {
        // An error halts the attempt.
        _ = self.track(|tracker| tracker.visit(step, 0, Found::Outcome));
    }

    /// Call it before the job ends, with the effects of its last transaction (rule W23).
    pub fn reach_end(&self, effects: Effects) -> Result<Verdict, Error> {
        self.track(|tracker| tracker.end(effects))
    }

    /// Whether calls depend on a seed that may not be stored yet (rule W24).
    pub(crate) fn has_unstored_cause(&self) -> bool {
        self.cause.has_calls() && lock(&self.stored).seed.is_none()
    }

    /// Whether earlier attempts have left rows that this one has not got yet (rule W11).
    pub fn has_replay(&self) -> bool {
        lock(&self.stored).unread.is_some()
    }

    /// At least so many waits for events of this name have ended, with outcomes from pages.
    pub fn skip_events(&self, name: &str, count: u32) {
        self.update(|state| state.skip_events(name, count));
    }

    /// Call once the result of a step is durable.
    pub fn note_progress(&self, step: &str) {
        self.update(|state| {
            state.end_try(step);
            state.order.note_durable(&step_row(step));
        });
        self.progressed.notify_one();
    }

    /// The program says which turns its calls have seen, and when its version has risen (rules W6 and W26).
    pub fn rely_on_reports(&self) {
        self.update(AttemptState::rely_on_reports);
    }

    /// The turn of an outcome in a page (rule W30).
    pub fn turn_of(&self, row: &str) -> Option<u32> {
        self.read(|state| state.order.turn_of(&order_item(row)))
    }

    /// Whether the outcome of this step must be refused, because it has lost its race (rule W8).
    pub fn is_loser(&self, step: &str) -> bool {
        self.read(|state| state.is_loser(step)) && !mutated(Mutant::LoserCommits)
    }

    /// The program has abandoned a try.
    pub fn end_try(&self, step: &str) {
        self.update(|state| state.end_try(step));
    }

    /// The program has left a limited step without an outcome, so its place is free (rule W19).
    pub fn leave_place(&self, step: &str) {
        self.update(|state| state.leave_place(step));
    }

    /// The result of a step was not committed, so the attempt may try the step again.
    pub fn reopen_step(&self, step: &str) {
        self.update(|state| state.reopen_step(step));
    }

    /// The latest error of this step ends the attempt. The next one runs the step again, unless the job has acted on the error (rule W6).
    pub fn note_unhandled(&self, step: &str) {
        self.update(|state| state.errors.note_unhandled(step));
    }

    /// The program no longer waits for the outcome of this pending wait, or of any.
    pub fn abandon_wait(&self, name: Option<&str>) {
        self.update(|state| state.abandon_wait(name));
    }

    /// Makes the handler's success mean that all its branches wait, and not that the job has ended (rule W8).
    pub fn suspend(&self) -> Result<(), Error> {
        self.update(AttemptState::suspend)
    }

    /// Whether the attempt was [suspended](Self::suspend).
    pub fn is_suspended(&self) -> bool {
        self.read(AttemptState::is_suspended)
    }

    /// The error of a wait beside another of its name. It uses up no attempt, so that a corrected program can continue the job.
    pub(crate) fn second_wait(&self, name: &str) -> Error {
        self.fails(Failed::Excusably);
        Error::invalid(format!(
            "the job waits for {name:?} twice at once; give each wait its own name, and take the events of one name in one branch"
        ))
    }

    /// Passes on an error of the job's own entity. Those of the store use up no attempt, and neither does a state of a newer program.
    pub fn excuse(&self, error: Error) -> Error {
        if error.is_retryable()
            || matches!(
                error.kind(),
                ErrorKind::Full | ErrorKind::Ambiguous | ErrorKind::Unreadable
            )
        {
            self.fails(Failed::Excusably);
        }
        error
    }

    pub(crate) fn check_unused(&self, name: &str) -> Result<(), Error> {
        check_name(name)?;
        match self.read(|state| state.is_used(name)) {
            false => Ok(()),
            true => Err(Error::invalid(format!(
                "the job {:?} uses the name {name:?} twice; give each step, wait and sleep its own, with the number of its round in a loop",
                self.name
            ))),
        }
    }
}

fn error_of(why: &str) -> Error {
    Error::new(ErrorKind::Cancelled, why)
}

/// A hash that may be stored.
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub fn digest(value: &impl Serialize) -> u64 {
    xxh3_64(&encode(value))
}

pub(super) fn check_name(name: &str) -> Result<(), Error> {
    let what = "the length in bytes of the name of a step, wait or signal";
    Error::check_size(what, name.len(), MAX_NAME_BYTES)
}
