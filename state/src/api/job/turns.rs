//! Hands the job its outcomes in the turns that the owner has given them (rule W30).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use funk::internal::lock;
use tokio::sync::Notify;

use super::Run;
use super::branches::{SETTLING_TIME, poll_other_branches};

/// How long an outcome waits for an earlier one that the job has not asked for.
const SKIP_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Turns {
    next: u32,
    claimed: BTreeMap<u32, Arc<Notify>>,
    /// The turns after the next whose futures the job has dropped.
    passed: BTreeSet<u32>,
    has_skipped: bool,
}

impl Turns {
    /// The job may know the outcomes of so many turns.
    pub(super) fn seen(&self) -> u32 {
        self.next
    }

    fn first_claimed(&self) -> Option<u32> {
        let (first, _) = self.claimed.range(self.next..).next()?;
        Some(*first)
    }

    fn advance(&mut self, to: u32) {
        self.next = to;
        while self.passed.remove(&self.next) {
            self.next += 1;
        }
        if let Some(first) = self.first_claimed() {
            self.claimed[&first].notify_one();
        }
    }

    /// Gives up on the turns that nothing has claimed, or else on one whose future is not polled.
    fn skip(&mut self) {
        self.has_skipped = true;
        self.advance(self.first_claimed().unwrap_or(0).max(self.next + 1));
    }
}

/// The turn of an outcome, if it has one. Dropping it lets the next outcome through.
pub(super) struct Turn<'a>(&'a Run, Option<(u32, Arc<Notify>)>);

impl Run {
    pub(super) fn claim(&self, number: Option<u32>) -> Turn<'_> {
        let claim = |number| {
            let mut turns = lock(&self.turns);
            (number, turns.claimed.entry(number).or_default().clone())
        };
        Turn(self, number.map(claim))
    }

    /// Lets the calls of other branches end that wait for the entity's lock.
    pub(super) async fn settle(&self) {
        self.commit(self.open().await, Ok(())).await;
        self.shell.node.environment().sleep(SETTLING_TIME).await;
    }

    async fn await_turn(&self, number: u32, changed: &Notify) {
        let _open = self.branches.open();
        loop {
            let (next, is_hurried) = {
                let turns = lock(&self.turns);
                let is_first = turns.first_claimed() == Some(number);
                (turns.next, turns.has_skipped && is_first)
            };
            if number <= next {
                return poll_other_branches().await;
            }
            let timeout = match is_hurried {
                true => SETTLING_TIME,
                false => SKIP_TIMEOUT,
            };
            let environment = self.shell.node.environment();
            let woken = environment.timeout(timeout, changed.notified()).await;
            if woken.is_none() && lock(&self.turns).next == next {
                self.settle().await;
                let mut turns = lock(&self.turns);
                if turns.next == next {
                    turns.skip();
                }
            }
        }
    }
}

impl Turn<'_> {
    /// Returns once the job has got all earlier outcomes.
    pub(super) async fn wait(self) {
        let Self(run, claim) = &self;
        let next = lock(&run.turns).next;
        if let Some((number, changed)) = claim.as_ref().filter(|(number, _)| *number > next) {
            Box::pin(run.await_turn(*number, changed)).await;
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        if let Self(run, Some((number, _))) = self {
            let mut turns = lock(&run.turns);
            let next = turns.next;
            turns.claimed.remove(number);
            if *number >= next {
                turns.passed.insert(*number);
                turns.advance(next);
            }
        }
    }
}
