//! Stores the trace of a transaction with the timers, messages and jobs that it causes (rule E44).

use bytes::Bytes;

use super::access::{Reader, Writer};
use crate::format::record::{BYTES_VERSION, PROXY_KIND, State};
use crate::format::trace::{TRACES, TraceContext};

/// The trace in which a timer, a message or a job runs.
#[derive(Clone, Default)]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub struct RunningTrace {
    /// What was stored with the work.
    pub context: TraceContext,
    /// Whether the work is to begin a new trace, with a link to that one.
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

impl Reader<'_> {
    /// The context of a timer or a job. They also run if it cannot be read.
    pub(crate) async fn stored_trace(&self, row: &str) -> TraceContext {
        let stored = self.one_row(TRACES, row).await.ok().flatten();
        stored.map_or_else(TraceContext::default, |it| TraceContext::decode(&it.data))
    }
}

impl Writer<'_> {
    /// Empty if nothing is to be stored.
    pub(super) fn encode_trace(&self, context: &TraceContext) -> Bytes {
        let gateway = &self.records.gateway;
        // A node of the last release could not read such a message, and would leave such a row behind.
        if context.headers().next().is_none()
            || !gateway.is_upgraded()
            || gateway.check_rows().is_err()
        {
            return Bytes::new();
        }
        let now_ms = self.records.node.now_ms();
        context
            .dated(&RunningTrace::current().context, now_ms)
            .encode()
    }

    /// Sets the context of a timer or a job.
    pub(super) fn store_trace(&mut self, row: impl FnOnce() -> String, context: &TraceContext) {
        let data = self.encode_trace(context);
        if data.is_empty() || self.key.entity_kind() == Some(PROXY_KIND) {
            return self.forget_trace(row);
        }
        let version = BYTES_VERSION;
        self.put(TRACES, row().as_bytes(), Some(Ok(State { version, data })));
    }

    pub(super) fn forget_trace(&mut self, row: impl FnOnce() -> String) {
        if self.content.head().maps.contains_key(TRACES) {
            self.put(TRACES, row().as_bytes(), None);
        }
    }
}
