//! [`Monitor`] lets another crate check every step of a schedule.

use funk::engine::replicated::Change;
use funk::engine::{Engine, Input, Output};
use funk::ids::{LogIndex, Term};
use funk::log_message::LogMessage;
use funk::time::Time;

use super::World;
use crate::invariants::Verdict;
use crate::tally::Tally;

/// Sees what an [`Observer`](funk::observer::Observer) of each node would see, and the entries of the log. A violation ends the run.
///
/// `now` is on the clock of that engine's node.
pub trait Monitor {
    /// A replica has applied an entry. Its engine hears of that later.
    fn applied(
        &mut self,
        index: LogIndex,
        term: Term,
        message: &LogMessage,
        change: &Change,
    ) -> Verdict;

    /// The engine is about to handle this input.
    fn input(&mut self, engine: &Engine, now: Time, input: &Input) -> Verdict;

    /// This output is about to be carried out.
    fn output(&mut self, engine: &Engine, now: Time, output: &Output) -> Verdict;

    /// All outputs that follow from the input have been carried out.
    fn handled(&mut self, engine: &Engine, now: Time) -> Verdict;

    /// The situations that it has counted. They join those of the run.
    fn tally(&self) -> &Tally;
}

impl World {
    /// Shows the monitor a step of this node, if there is a monitor and the node runs.
    pub(super) fn show_monitor(
        &mut self,
        at: usize,
        step: impl FnOnce(&mut dyn Monitor, &Engine) -> Verdict,
    ) {
        if let (Some(monitor), Some(process)) = (&mut self.monitor, &self.nodes[at].process) {
            let verdict = step(monitor.as_mut(), &process.engine);
            self.note(verdict);
        }
    }
}
