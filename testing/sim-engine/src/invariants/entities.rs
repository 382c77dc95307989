//! The rules of entities, checked against the lineage of their states.
//!
//! An entity stores only the number of the handler execution that wrote it, and the [`Ledger`] knows which state each execution saw.
//! So one reply reveals the entity's whole history. All revealed states must lie on one chain, with each request on it at most once.
//! That decides linearizability without a search, at the moment of the reply.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Verdict, Violation};

/// A request or a timer, by its position in the ledger.
pub type RequestId = usize;
/// One execution of a handler, and the state that it wrote.
pub type ExecutionId = usize;

/// What a handler does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// Changes nothing.
    Read,
    /// Changes the state, as all that follow do.
    Write,
    /// Sets a timer.
    SetTimer,
    /// Asks another entity, or its own.
    Ask,
    /// Reports an error. A timer does that only the first time.
    Fail,
    /// Reports an error, and keeps its change.
    FailAndKeep,
    /// Panics.
    Panic,
}

/// How a request reaches its handler.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    /// As a typed message.
    Typed,
    /// As an HTTP request.
    Http,
    /// As a typed message from this execution.
    Nested(ExecutionId),
    /// As a timer, due at this wall time.
    Timer(Duration),
}

/// What is asked of an entity.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// The entity.
    pub key: u64,
    /// What its handler does.
    pub action: Action,
    /// How it gets there.
    pub route: Route,
    /// When it was first sent, in true time.
    pub begun: Duration,
    /// Whether it has an idempotency key.
    pub is_repeatable: bool,
    /// Whether its reply counts against the budget of rule E12.
    pub has_large_reply: bool,
}

impl Request {
    /// A request without an idempotency key, with a small reply.
    pub fn new(key: u64, action: Action, route: Route, begun: Duration) -> Self {
        Self {
            key,
            action,
            route,
            begun,
            is_repeatable: false,
            has_large_reply: false,
        }
    }
}

/// What a caller was told.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The reply or the error of this execution.
    Reply(ExecutionId),
    /// An earlier attempt took effect.
    ReplyLost,
    /// It took no effect, because the handler panicked.
    Panicked,
    /// It took no effect, because of rule E8.
    Cycle,
    /// It took no effect, because an earlier run of its sender has made another call in its place (rule E43).
    Differs,
    /// It took no effect, because the store is full.
    Full,
    /// It took no effect, and may succeed later.
    Unavailable(String),
    /// It may have taken effect.
    Ambiguous(String),
    /// No request of the workload deserves this.
    Unexpected(String),
}

/// One transmission of a request by its caller.
#[derive(Clone, Copy, Debug)]
pub struct Attempt {
    /// The request.
    pub request: RequestId,
    /// Whether it has other credentials than the attempt that took effect.
    pub is_stranger: bool,
    /// Executions from this one on began after it was sent.
    pub first_execution: ExecutionId,
}

#[derive(Debug)]
struct Progress {
    request: Request,
    /// The length of its entity's chain when it was first sent.
    revealed: usize,
    /// Attempts that were not reported as having no effect.
    possible_attempts: u32,
    is_reported_applied: bool,
    executions: u32,
    has_succeeded: bool,
    applied: Option<ExecutionId>,
}

#[derive(Debug)]
struct Execution {
    request: RequestId,
    saw: Option<ExecutionId>,
    /// How many changes led to the state that it saw.
    position: usize,
    /// Whether it has returned with a change that is to be committed.
    commits: bool,
    /// The timers of the state that it leaves.
    timers: Vec<RequestId>,
    /// A timer that should have run first. That counts only if the execution is revealed, because it may be on discarded state (E5).
    overtook: Option<RequestId>,
}

/// All requests and executions of a run.
#[derive(Debug, Default)]
pub struct Ledger {
    /// Whether large replies may exceed their budget.
    pub may_drop_replies: bool,
    /// Whether a disk was made nearly full, so that the log store may reject growth (rule D9). The recovery clears it (I16).
    pub has_full_disk: bool,
    requests: Vec<Progress>,
    executions: Vec<Execution>,
    /// The changes of each entity that have been revealed, in order.
    chains: BTreeMap<u64, Vec<ExecutionId>>,
}

impl Ledger {
    /// Adds a request that is about to be sent, or a timer that is about to be set.
    pub fn add(&mut self, request: Request) -> RequestId {
        self.requests.push(Progress {
            request,
            revealed: self.chains.entry(request.key).or_default().len(),
            possible_attempts: matches!(request.route, Route::Timer(_)).into(),
            is_reported_applied: false,
            executions: 0,
            has_succeeded: false,
            applied: None,
        });
        self.requests.len() - 1
    }

    /// A request that was added.
    pub fn request(&self, id: RequestId) -> Request {
        self.requests[id].request
    }

    /// Whether its change has been revealed.
    pub fn is_applied(&self, id: RequestId) -> bool {
        self.requests[id].applied.is_some()
    }

    /// Whether its handler has returned a change, which may have been discarded since.
    pub fn has_succeeded(&self, id: RequestId) -> bool {
        self.requests[id].has_succeeded
    }

    /// How often its handler has started.
    pub fn executions(&self, id: RequestId) -> u32 {
        self.requests[id].executions
    }

    /// The timers that this state must have.
    pub fn timers(&self, state: Option<ExecutionId>) -> &[RequestId] {
        state.map_or(&[], |state| &self.executions[state].timers)
    }

    /// The timers of the latest revealed states.
    pub fn pending_timers(&self) -> impl Iterator<Item = RequestId> {
        self.chains
            .values()
            .flat_map(|chain| self.timers(chain.last().copied()))
            .copied()
    }

    /// Fails with a violation of `rule` by this request, unless `holds`.
    pub fn check(&self, holds: bool, rule: &'static str, id: RequestId, what: &str) -> Verdict {
        if holds {
            return Ok(());
        }
        let Request {
            key, action, route, ..
        } = self.request(id);
        Err(Violation::new(
            rule,
            format!("request {id} ({action:?}, {route:?}) for entity {key} {what}"),
        ))
    }

    /// A caller sends a request.
    pub fn send(&mut self, request: RequestId, is_stranger: bool) -> Attempt {
        self.requests[request].possible_attempts += 1;
        Attempt {
            request,
            is_stranger,
            first_execution: self.executions.len(),
        }
    }

    /// A handler gets its entity in the state `saw`, ahead of the timer `overtook` if there is one.
    pub fn start(
        &mut self,
        id: RequestId,
        saw: Option<ExecutionId>,
        overtook: Option<RequestId>,
    ) -> (ExecutionId, Verdict) {
        let mut timers = self.timers(saw).to_vec();
        timers.retain(|timer| *timer != id);
        let position = saw.map_or(0, |saw| self.executions[saw].position + 1);
        self.executions.push(Execution {
            request: id,
            saw,
            position,
            commits: false,
            timers,
            overtook,
        });
        self.requests[id].executions += 1;
        (self.executions.len() - 1, self.check_start(id, saw))
    }

    fn check_start(&mut self, id: RequestId, saw: Option<ExecutionId>) -> Verdict {
        let is_clean = saw.is_none_or(|saw| self.executions[saw].commits);
        self.check(
            is_clean,
            "E3",
            id,
            "sees the change of a handler that did not succeed",
        )?;
        match self.request(id).route {
            Route::Timer(_) => self.check(
                self.timers(saw).contains(&id),
                "E7",
                id,
                "fires although it is not set",
            ),
            // Rule E2: a call leaves only once what its sender saw is durable.
            Route::Nested(sender) => self.reveal(self.executions[sender].saw),
            Route::Typed | Route::Http => Ok(()),
        }
    }

    /// A handler returns a change that is to be committed, with a new timer if it has set one.
    pub fn succeed(&mut self, execution: ExecutionId, timer: Option<RequestId>) {
        let execution = &mut self.executions[execution];
        execution.commits = true;
        execution.timers.extend(timer);
        self.requests[execution.request].has_succeeded = true;
    }

    /// A caller gets the outcome of an attempt.
    pub fn receive(&mut self, attempt: Attempt, outcome: &Outcome) -> Verdict {
        let (id, request) = (attempt.request, self.request(attempt.request));
        let is_deserved = match outcome {
            Outcome::Reply(execution) => return self.receive_reply(attempt, *execution),
            Outcome::Ambiguous(_) => return Ok(()),
            Outcome::ReplyLost => {
                self.requests[id].is_reported_applied = true;
                self.check(
                    self.has_succeeded(id),
                    "E12",
                    id,
                    "is told that an attempt succeeded, but none did",
                )?;
                let may_be_lost =
                    attempt.is_stranger || request.has_large_reply && self.may_drop_replies;
                return self.check(may_be_lost, "E6", id, "does not get its recorded reply");
            }
            Outcome::Full if !self.has_full_disk => {
                return self.check(
                    false,
                    "E12",
                    id,
                    "finds the store full, although only replies are large",
                );
            }
            Outcome::Panicked => request.action == Action::Panic,
            Outcome::Cycle => matches!(request.route, Route::Nested(_)),
            // Each run of the workload's handlers draws a new request.
            Outcome::Differs => match request.route {
                Route::Nested(sender) => self.executions(self.executions[sender].request) > 1,
                _ => false,
            },
            Outcome::Full | Outcome::Unavailable(_) => true,
            Outcome::Unexpected(_) => false,
        };
        self.check(is_deserved, "E6", id, &format!("fails with {outcome:?}"))?;
        self.requests[id].possible_attempts -= 1;
        self.check_possible(id)
    }

    fn receive_reply(&mut self, attempt: Attempt, execution: ExecutionId) -> Verdict {
        let id = attempt.request;
        let Execution {
            request,
            saw,
            commits,
            ..
        } = self.executions[execution];
        self.check(request == id, "E6", id, "gets the reply to another request")?;
        self.check(
            !attempt.is_stranger,
            "E13",
            id,
            "is answered for a caller with other credentials",
        )?;
        if commits {
            return self.reveal(Some(execution));
        }
        self.check(
            execution >= attempt.first_execution,
            "E12",
            id,
            "gets a recorded reply although it changed nothing",
        )?;
        self.reveal(saw)?;
        self.check_order(execution)
    }

    /// The state has left its node, so it must be durable, with all that led to it.
    fn reveal(&mut self, mut state: Option<ExecutionId>) -> Verdict {
        let mut new = Vec::new();
        while let Some(id) =
            state.filter(|&id| self.requests[self.executions[id].request].applied != Some(id))
        {
            new.push(id);
            state = self.executions[id].saw;
        }
        new.into_iter()
            .rev()
            .try_for_each(|execution| self.append(execution))
    }

    fn append(&mut self, execution: ExecutionId) -> Verdict {
        let Execution {
            request: id,
            position,
            ..
        } = self.executions[execution];
        let chain = self
            .chains
            .entry(self.requests[id].request.key)
            .or_default();
        if let Some(&other) = chain.get(position) {
            let other = self.executions[other].request;
            let what = format!(
                "and request {other} have both made change {}: one is lost",
                position + 1
            );
            return self.check(false, "I9", id, &what);
        }
        chain.push(execution);
        let is_first = self.requests[id].applied.replace(execution).is_none();
        self.check(is_first, "E6", id, "has taken effect twice")?;
        self.check_possible(id)?;
        self.check_order(execution)
    }

    fn check_possible(&self, id: RequestId) -> Verdict {
        let holds = !self.is_applied(id) || self.requests[id].possible_attempts > 0;
        self.check(
            holds,
            "E6",
            id,
            "has taken effect, but its caller was told that it has not",
        )
    }

    fn check_order(&self, execution: ExecutionId) -> Verdict {
        let Execution {
            request: id,
            position,
            overtook,
            ..
        } = self.executions[execution];
        let is_current = position >= self.requests[id].revealed;
        self.check(
            is_current,
            "I10",
            id,
            "misses a change that was revealed before it was sent",
        )?;
        overtook.map_or(Ok(()), |timer| {
            self.check(
                false,
                "E10",
                id,
                &format!("ran before timer {timer}, which was due"),
            )
        })
    }

    /// To be called once the final states are revealed. Returns the number of changes.
    pub fn finish(&self) -> Result<usize, Violation> {
        for (id, progress) in self.requests.iter().enumerate() {
            let holds = !progress.is_reported_applied || self.is_applied(id);
            self.check(
                holds,
                "E12",
                id,
                "was told that an attempt succeeded, but has no effect",
            )?;
        }
        Ok(self.chains.values().map(Vec::len).sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn send(ledger: &mut Ledger) -> Attempt {
        let request = Request::new(0, Action::Write, Route::Typed, Duration::ZERO);
        let id = ledger.add(Request {
            has_large_reply: true,
            ..request
        });
        ledger.send(id, false)
    }

    fn write(ledger: &mut Ledger, attempt: Attempt, saw: Option<ExecutionId>) -> ExecutionId {
        let (execution, verdict) = ledger.start(attempt.request, saw, None);
        assert_eq!(verdict, Ok(()));
        ledger.succeed(execution, None);
        execution
    }

    fn broken_by_reply(
        ledger: &mut Ledger,
        attempt: Attempt,
        execution: ExecutionId,
    ) -> Option<&'static str> {
        Some(
            ledger
                .receive(attempt, &Outcome::Reply(execution))
                .err()?
                .invariant,
        )
    }

    #[test]
    fn a_change_may_be_discarded_until_it_is_revealed() {
        let ledger = &mut Ledger::default();
        let (one, other) = (send(ledger), send(ledger));
        let (discarded, kept) = (write(ledger, one, None), write(ledger, other, None));
        assert_eq!(broken_by_reply(ledger, other, kept), None);
        assert_eq!(broken_by_reply(ledger, one, discarded), Some("I9"));
    }

    #[test]
    fn only_a_concurrent_read_may_miss_a_change() {
        let ledger = &mut Ledger::default();
        let (writer, concurrent) = (send(ledger), send(ledger));
        let change = write(ledger, writer, None);
        assert_eq!(broken_by_reply(ledger, writer, change), None);
        for (reader, broken) in [(concurrent, None), (send(ledger), Some("I10"))] {
            let (read, _) = ledger.start(reader.request, None, None);
            assert_eq!(broken_by_reply(ledger, reader, read), broken);
        }
    }

    #[test]
    fn a_reply_reveals_an_unacknowledged_duplicate() {
        let ledger = &mut Ledger::default();
        let attempt = send(ledger);
        let first = write(ledger, attempt, None);
        let second = write(ledger, attempt, Some(first));
        assert_eq!(broken_by_reply(ledger, attempt, second), Some("E6"));
    }

    #[test]
    fn errors_must_tell_the_truth_about_the_effect() {
        let ledger = &mut Ledger {
            may_drop_replies: true,
            ..Ledger::default()
        };
        let (rejected, discarded, later) = (send(ledger), send(ledger), send(ledger));
        write(ledger, discarded, None);
        assert_eq!(ledger.receive(discarded, &Outcome::ReplyLost), Ok(()));
        assert_eq!(ledger.finish().unwrap_err().invariant, "E12");
        let change = write(ledger, rejected, None);
        assert_eq!(
            ledger.receive(rejected, &Outcome::Unavailable(String::new())),
            Ok(())
        );
        let next = write(ledger, later, Some(change));
        assert_eq!(broken_by_reply(ledger, later, next), Some("E6"));
    }
}
