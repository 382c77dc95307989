//! Gives a job the outcomes of its earlier attempts without a transaction for each (rule W11).

use funk::internal::lock;

use super::Run;
use super::branches::poll_other_branches;
use super::turns::Turn;
use crate::format::record::State;
use crate::format::steps::{Source, event_row, event_wait, signal_row, step_row, wait_row};
use crate::shell::transaction::steps::waits::{Awaited, Waited};

/// On average, a job lets other tasks run after so many.
const OUTCOMES_PER_POLL: usize = 256;

/// The rows of all pages, in order of their items. Each value is taken once.
pub(super) type Replay = Vec<(String, Option<State>)>;

impl Run {
    pub(super) async fn load_replay(&self) {
        let mut has_more = self.attempt.has_replay();
        while has_more {
            let mut transaction = self.open().await;
            let page = self
                .steps(&mut transaction)
                .next_outcomes(&self.attempt)
                .await;
            let page = self.commit(transaction, page).await;
            has_more = page.has_more;
            lock(&self.replay).extend(
                page.rows
                    .into_iter()
                    .map(|(item, value)| (item, Some(value))),
            );
        }
    }

    /// `None`, here and below: a transaction has to decide.
    async fn take_replayed(&self, name: &str, item: &str) -> Option<(State, Turn<'_>)> {
        let found = lock(&self.replay).binary_search_by(|(own, _)| own.as_str().cmp(item));
        let at = found.ok()?;
        // A step that this outcome has cut off must be cut off again, or its next use would get that error (rule W6).
        if lock(&self.attempt.stored).has_errors || at % OUTCOMES_PER_POLL == 0 {
            let _open = self.branches.open();
            poll_other_branches().await;
        }
        let value = lock(&self.replay)[at].1.take()?;
        let is_used = self.attempt.update(|state| state.use_replayed(name));
        is_used.then(|| (value, self.claim(self.attempt.turn_of(item))))
    }

    pub(super) async fn replayed_step(&self, name: &str) -> Option<State> {
        self.check_unlocked().ok()?;
        let (result, turn) = self.take_replayed(name, &step_row(name)).await?;
        turn.wait().await;
        Some(result)
    }

    pub(super) async fn replayed_wait(
        &self,
        name: &str,
        awaited: &Awaited,
    ) -> Option<(Waited<State>, Turn<'_>)> {
        let number = self.attempt.read(|state| state.event_count(name));
        let (wait, source) = match awaited {
            Awaited::Race(_) => return None,
            Awaited::Time => (name.to_owned(), None),
            Awaited::Signal => (
                name.to_owned(),
                Some((Source::Signal(name.to_owned()), signal_row(name))),
            ),
            Awaited::Event => {
                let wait = event_wait(name, number);
                let row = event_row(&wait);
                (wait, Some((Source::Event(name.to_owned()), row)))
            }
        };
        let waited = if let Some((source, row)) = source
            && let Some((value, turn)) = self.take_replayed(&wait, &row).await
        {
            (Waited::Received(source, value), turn)
        } else {
            let (_, turn) = self.take_replayed(&wait, &wait_row(&wait)).await?;
            (Waited::TimedOut, turn)
        };
        if let Awaited::Event = awaited {
            self.attempt.skip_events(name, number + 1);
        }
        Some(waited)
    }
}
