//! The progress of a transfer, for the log and the status.

use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

use funk::internal::lock;
use funk::runtime::Environment;
use funk::time::Time;

/// Progress is logged after each tenth, and at least this often.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// A transfer without a request for this long is no longer shown.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// How much of a transfer is done, in the bytes that count against the limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Progress {
    pub(super) done: u64,
    pub(super) total: u64,
}

impl Progress {
    /// Never 100, because rows may still change.
    pub(super) fn percent(self) -> u64 {
        (self.done.saturating_mul(100) / self.total.max(1)).min(99)
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} % of {} MiB",
            self.percent(),
            self.total.div_ceil(1 << 20)
        )
    }
}

/// Decides when progress is worth a line of the log. It has the tenth and the time of the latest line.
#[derive(Default)]
pub(super) struct Reporter(Option<(u64, Time)>);

impl Reporter {
    pub(super) fn is_due(&mut self, progress: Progress) -> bool {
        let now = Environment::current().now();
        let tenth = progress.percent() / 10;
        let is_due = self
            .0
            .is_none_or(|(logged, at)| tenth > logged || now.since(at) >= LOG_INTERVAL);
        if is_due {
            self.0 = Some((tenth, now));
        }
        is_due
    }
}

/// What this node says about the transfer that it is receiving.
#[derive(Default)]
pub(super) struct Receiving(Mutex<State>);

#[derive(Default)]
struct State {
    shown: Option<(String, Time)>,
    reporter: Reporter,
}

impl Receiving {
    /// Returns whether to log the text.
    fn show(&self, text: &str, progress: Progress) -> bool {
        let mut state = lock(&self.0);
        state.shown = Some((text.to_owned(), Environment::current().now()));
        state.reporter.is_due(progress)
    }

    pub(super) fn report(&self, progress: Progress) {
        let text = format!("receiving the entities: {progress}");
        if self.show(&text, progress) {
            tracing::info!("{text}");
        }
    }

    pub(super) fn report_lack_of_room(&self, missing_bytes: u64) {
        let mib = missing_bytes.div_ceil(1 << 20);
        let text =
            format!("waiting for room for the entities; free at least {mib} MiB on its disk");
        if self.show(&text, Progress { done: 0, total: 0 }) {
            tracing::warn!("this node is {text}");
        }
    }

    pub(super) fn finish(&self) {
        if self.clear() {
            tracing::info!("the entities are up to date");
        }
    }

    /// Returns whether a transfer was shown.
    fn clear(&self) -> bool {
        std::mem::take(&mut *lock(&self.0)).shown.is_some()
    }

    pub(super) fn status(&self) -> Option<String> {
        let (text, at) = lock(&self.0).shown.clone()?;
        (Environment::current().now().since(at) < SILENCE_TIMEOUT).then_some(text)
    }
}
