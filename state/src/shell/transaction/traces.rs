//! [`RunningTrace`]: the trace of the work that a task runs (rule E44).

use crate::format::trace::TraceContext;

/// The trace in which a timer, a message or a job runs.
#[derive(Clone, Default)]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub struct RunningTrace {
    /// What was stored with the work.
    pub context: TraceContext,
    /// Whether the work is to begin a new trace, with a link to that one.
    #[cfg_attr(not(feature = "http"), allow(dead_code))]
    pub is_old: bool,
}

tokio::task_local! {
    static RUNNING: RunningTrace;
}

#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
impl RunningTrace {
    /// That of the work which this task runs.
    pub fn current() -> Self {
        RUNNING.try_with(Self::clone).unwrap_or_default()
    }

    pub(crate) fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        RUNNING.scope(self, work)
    }
}
