//! Gives each try of a step a transaction of its own, although all share one session (rule W13).

use std::collections::{BTreeMap, BTreeSet};

use funk_state::internal::blob::Effects;
use http::StatusCode;

use super::bases::{Base, Branch, Unsettled, Write, read_by};
use super::replays::{Question, add_effect};
use super::{Session, Transaction};
use crate::mutants::{Mutant, mutated};
use crate::state::collections::hash;
use crate::state::fault::Fault;
use crate::state::operation::{Change, Operation, Step};
use crate::state::reply::Reply;
use crate::state::steps::LOST;

/// A journal is recorded up to this size. That is far more than one commit holds, because a row may be written repeatedly.
const MAX_JOURNAL_BYTES: usize = 16 << 20;
/// An upper bound of what an operation takes beside its values.
const ENTRY_BYTES: usize = 256;

/// The operations of one branch since its last commit.
#[derive(Default)]
struct Journal {
    /// Each with the hash of its reply, and a write with its base (rule W25).
    entries: Vec<(Operation, u64, Option<Base>)>,
    unsettled: Unsettled,
    bytes: usize,
    has_changes: bool,
    effects: Effects,
    /// Why the first write of a replay that has a conflict cannot be committed (rule W25).
    deferred: Option<String>,
    /// Whether it can no longer be repeated with the replies that the program has seen.
    is_outdated: bool,
}

impl Journal {
    fn is_too_long(&self) -> bool {
        self.bytes > MAX_JOURNAL_BYTES
    }

    fn record(&mut self, operation: Operation, reply: &Reply, base: Option<Base>) {
        self.has_changes |= operation.is_change();
        add_effect(&mut self.effects, &operation);
        self.bytes += operation.bytes() + ENTRY_BYTES;
        match self.is_too_long() {
            true => self.entries = Vec::new(),
            false => self.entries.push((operation, digest(reply), base)),
        }
    }
}

/// The position of an appended entry does not count, so that parallel tries may append to one log.
fn digest(reply: &Reply) -> u64 {
    match reply {
        Reply::Value(value) => hash(value),
        Reply::Json(text) => hash(text),
        _ => 0,
    }
}

#[derive(Default)]
pub(super) struct Journals {
    /// The ids of the steps for whose tries the program has asked.
    steps: BTreeSet<String>,
    /// How many steps the program may still begin by itself (rule W18).
    pub(super) permits: usize,
    all: BTreeMap<Branch, Journal>,
    /// The branch of the operation that is being served.
    pub(super) current: Branch,
    /// The branch whose whole journal the open transaction has. `None` while a journal is being repeated.
    held: Option<Branch>,
    /// Whether a step runs that has no try of its own. Its action shares the journal of the job's own code.
    is_in_plain_step: bool,
}

impl Journals {
    /// The branch that the header `funk-step` names. It means nothing to a program that has not asked for tries.
    pub(super) fn branch_of(&self, id: String) -> Result<Branch, Fault> {
        if self.steps.is_empty() {
            return Ok(None);
        }
        match self.steps.contains(&id) {
            true => Ok(Some(id)),
            false => Err(Fault::unknown_step()),
        }
    }

    /// A new try begins with an empty journal.
    fn begin_try(&mut self, id: &str) {
        self.steps.insert(id.to_owned());
        let branch = Some(id.to_owned());
        self.all.remove(&branch);
        self.held.take_if(|held| *held == branch);
    }

    /// Whether a try has the open transaction. It can then go on without the lock.
    pub(super) fn is_held_by_try(&self) -> bool {
        matches!(self.held, Some(Some(_)))
    }

    /// The current branch has committed or rolled back.
    pub(super) fn clear(&mut self) {
        self.all.remove(&self.current);
    }

    /// An operation of the current branch has failed. If that is a try, the job's rollback must not let it commit the rest of its changes.
    pub(super) fn spoil(&mut self) {
        if self.current.is_some() {
            let journal = self.all.entry(self.current.clone()).or_default();
            (journal.has_changes, journal.is_outdated) = (true, true);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.all.contains_key(&self.current)
    }

    /// What the current branch has changed since its last commit.
    pub(super) fn effects(&self) -> Effects {
        let journal = self.all.get(&self.current);
        journal.map_or(Effects::NONE, |journal| journal.effects)
    }

    /// Whether the operation that is being served comes from outside all steps.
    pub(super) fn is_own_code(&self) -> bool {
        self.current.is_none() && !self.is_in_plain_step
    }

    pub(super) fn defer(&mut self, reason: String) {
        let journal = self.all.entry(self.current.clone()).or_default();
        journal.deferred.get_or_insert(reason);
    }

    pub(super) fn deferred(&self) -> Option<&str> {
        self.all.get(&self.current)?.deferred.as_deref()
    }

    /// Removes the current branch's journal, and returns its operations on the job itself.
    pub(super) fn take_steps(&mut self) -> Vec<Operation> {
        let journal = self.all.remove(&self.current).unwrap_or_default();
        let operations = journal.entries.into_iter().map(|(operation, ..)| operation);
        Vec::from_iter(operations.filter(|it| matches!(it, Operation::Step(_))))
    }

    fn can_commit(&self) -> bool {
        let journal = self.all.get(&self.current);
        journal.is_none_or(|journal| !(journal.has_changes && journal.is_outdated))
            || mutated(Mutant::OutdatedTryCommits)
    }
}

impl Session {
    /// A try of the step with this id begins.
    pub(super) fn begin_try(&mut self, id: &str) {
        self.journals.begin_try(id);
        self.bases.forget_try(id);
    }

    /// The writes of the current branch are committed.
    pub(super) fn settle_bases(&mut self) {
        let Journals { all, current, .. } = &mut self.journals;
        if let Some(journal) = all.get_mut(current) {
            self.bases
                .settle(current, std::mem::take(&mut journal.unsettled));
        }
    }

    /// An id that the proxy has not given out is that of a step which the program has begun with a permit.
    pub(super) fn note_permitted(&mut self, id: &str) {
        if self.journals.permits > 0 && !self.causes.has_step(id) {
            self.journals.permits -= 1;
            self.begin_try(id);
            self.causes.restart_step(&self.admission, id, None);
        }
    }

    /// Applies an operation in the transaction of its branch.
    pub(super) async fn apply_in_branch(&mut self, operation: Operation) -> Result<Reply, Fault> {
        let Some(job) = self.admission.job.clone() else {
            return self.apply(operation).await;
        };
        let is_own_code = self.journals.is_own_code();
        let question = Question::of(&operation).filter(|_| is_own_code);
        let write = Write::of(&operation).filter(|write| {
            self.bases
                .is_watched(&self.journals.current, write.target())
        });
        let target = write.as_ref().map(Write::target);
        let written = write.map(|write| write.to_base(is_own_code.then_some(&*job)));
        let cleared = match &operation {
            Operation::Delete => Some(None),
            Operation::Change(Change::ClearMap(map)) => Some(Some(hash(map.as_str()))),
            _ => None,
        };
        let ends_try = matches!(
            operation,
            Operation::Step(Step::Finish { .. } | Step::Fail(..))
        );
        let read = read_by(&operation);
        let has_no_try = match &operation {
            Operation::Step(Step::Begin { has_tries, .. }) => Some(!has_tries),
            Operation::Step(Step::Finish { .. } | Step::Fail(..) | Step::Wait { .. }) => {
                Some(false)
            }
            _ => None,
        };
        let reply = match operation.uses_transaction() {
            true => self.apply_in_journal(operation).await?,
            false => self.apply(operation).await?,
        };
        if let Some(has_no_try) = has_no_try {
            self.journals.is_in_plain_step =
                has_no_try && matches!(reply, Reply::Status(StatusCode::CREATED, _));
        }
        let reply = match question {
            Some(question) => question.reply(&job, reply),
            None => reply,
        };
        let Journals { all, current, .. } = &mut self.journals;
        let mut none = Unsettled::new();
        let unsettled = all
            .get_mut(current)
            .map_or(&mut none, |it| &mut it.unsettled);
        if let (Some(target), Reply::Value(value)) = (read, &reply) {
            self.bases
                .add_read(current, unsettled, target, value.clone());
        }
        if let Some(map) = cleared {
            self.bases.forget_rows(unsettled, map);
        }
        unsettled.extend(target.zip(written));
        if let Some(id) = current.as_ref().filter(|_| ends_try) {
            self.bases.forget_try(id);
        }
        Ok(reply)
    }

    /// The base of a write of the current branch, unless that is unconditional.
    fn base_of(&self, operation: &Operation) -> Option<Base> {
        let Journals { all, current, .. } = &self.journals;
        let unsettled = all.get(current).map(|journal| &journal.unsettled);
        let target = Write::of(operation)?.target();
        self.bases.get(current, unsettled, target).cloned()
    }

    async fn apply_in_journal(&mut self, operation: Operation) -> Result<Reply, Fault> {
        let is_try = self.journals.current.is_some();
        if is_try
            && matches!(operation, Operation::Step(Step::Fail(..)))
            && !mutated(Mutant::FailedTryCommits)
        {
            self.roll_back_branch();
        }
        if let Operation::Step(Step::Finish { name, .. } | Step::Fail(name, ..)) = &operation
            && self
                .admission
                .job
                .as_ref()
                .is_some_and(|job| job.is_loser(name))
        {
            self.roll_back_branch();
            return Ok(LOST);
        }
        // Boxed, to keep the future of every request small.
        Box::pin(self.hold_branch()).await?;
        let commits = operation.commits();
        if commits && !self.journals.can_commit() {
            self.roll_back_branch();
            let Operation::Step(Step::Finish { .. }) = operation else {
                return Err(Fault::outdated());
            };
            let status = StatusCode::NON_AUTHORITATIVE_INFORMATION;
            return Ok(Reply::Status(status, Fault::outdated().text));
        }
        if commits {
            Box::pin(self.discard_if_replayed(&operation)).await?;
        }
        let copy = operation.is_repeatable().then(|| operation.clone());
        let base = self.base_of(&operation);
        let reply = self.apply_merged(operation, base.as_ref()).await?;
        if let Some(operation) = copy {
            let journal = self.journals.all.entry(self.journals.current.clone());
            journal.or_default().record(operation, &reply, base);
        } else if !self.is_locked() {
            self.settle_bases();
            self.journals.clear();
        }
        Ok(reply)
    }

    /// Makes the open transaction that of the job's own code, for the commit that follows its response.
    pub(in crate::state) async fn hold_own_branch(&mut self) -> Result<(), Fault> {
        self.journals.current = None;
        self.hold_branch().await?;
        if !self.journals.can_commit() {
            return Err(Fault::outdated());
        }
        let Some(job) = &self.admission.job else {
            return self.check_merges();
        };
        let effects = self.journals.effects();
        let verdict = job.reach_end(effects)?;
        Box::pin(self.follow(verdict, effects)).await
    }

    /// Makes the open transaction have the current branch's journal, and nothing else. Cancel safe.
    async fn hold_branch(&mut self) -> Result<(), Fault> {
        let branch = self.journals.current.clone();
        if self.is_locked() && self.journals.held.as_ref() == Some(&branch) {
            return Ok(());
        }
        (self.journals.held, self.known) = (None, None);
        if let Transaction::Open(blob, _) = &mut self.transaction {
            blob.revert();
        }
        let mut next = 0;
        while let Some(journal) = self.journals.all.get_mut(&branch) {
            journal.is_outdated |= journal.is_too_long();
            let Some((operation, seen, base)) = journal.entries.get(next).cloned() else {
                break;
            };
            if digest(&self.apply_merged(operation, base.as_ref()).await?) != seen {
                let journal = self.journals.all.entry(branch.clone()).or_default();
                journal.is_outdated = true;
            }
            next += 1;
        }
        self.journals.held = Some(branch);
        Ok(())
    }

    /// Discards the current branch's changes. It releases the lock, unless another branch has that.
    pub(super) fn roll_back_branch(&mut self) {
        self.journals.clear();
        let Journals { current, held, .. } = &self.journals;
        let is_others = held.as_ref().is_some_and(|held| held != current);
        match self.transaction {
            Transaction::Open(..) if is_others => {}
            // Only the job's own code can recover from an error.
            Transaction::Failed(_) if current.is_some() => {}
            _ => self.transaction = Transaction::Idle,
        }
    }
}
