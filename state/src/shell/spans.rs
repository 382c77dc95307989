//! The `tracing` spans of calls, timers, messages, attempts and tries: `docs/operating/traces.md` has their names and attributes.
//!
//! They have the target and the level of the spans of calls, so they cost almost nothing unless a subscriber enables those.

use std::fmt::Display;

use funk::Metadata;
use tracing::field::Empty;
use tracing::{Instrument, Span};

use super::node::Node;
use super::transaction::traces::RunningTrace;
use crate::format::record::redact;
use crate::format::runs::plain_name;
use crate::format::trace::TraceContext;

/// The context of the present span. Without a propagator it names no trace.
pub(crate) fn current_trace() -> TraceContext {
    let headers = Metadata::trace_below();
    let values = |wanted: &'static str| {
        let named = headers.iter().filter(move |(name, _)| name == wanted);
        named.map(|(_, value)| value.as_bytes())
    };
    let parent = values("traceparent").next();
    parent.map_or_else(TraceContext::default, |parent| {
        TraceContext::new(parent, values("tracestate"))
    })
}

/// What a span stands for, with its name.
#[derive(Clone, Copy)]
pub(crate) enum Work<'a> {
    Call(&'a str),
    Message(&'a str),
    Timer(&'a str),
    Job(&'a str),
    /// The handler of this job's failure.
    Compensation(&'a str),
    /// One try.
    Step {
        job: &'a str,
        step: &'a str,
        number: u32,
    },
}

impl Work<'_> {
    /// The suffix of a timer or a job is left out, because viewers group spans by their names.
    fn span_name(self) -> String {
        let (sort, name) = match self {
            Self::Call(name) => return format!("call {name}"),
            Self::Message(name) => return format!("message {name}"),
            Self::Step { step, .. } => return format!("step {step}"),
            Self::Timer(name) => ("timer", name),
            Self::Job(name) => ("job", name),
            Self::Compensation(name) => ("compensation", name),
        };
        format!("{sort} {}", name.split(':').next().unwrap_or_default())
    }
}

/// A span that gets the outcome `stopped`, unless it is given another before it is dropped.
pub(crate) struct WorkSpan(Span);

impl WorkSpan {
    /// Its parent is the present span.
    pub(crate) fn new(node: &Node, work: Work<'_>, entity: (&str, &[u8]), attempt: u32) -> Self {
        Self::open(node, work, entity, attempt, false)
    }

    fn open(
        node: &Node,
        work: Work<'_>,
        (kind, key): (&str, &[u8]),
        attempt: u32,
        is_root: bool,
    ) -> Self {
        macro_rules! span {
            ($($parent:tt)*) => {
                tracing::debug_span!(
                    target: "funk::calls",
                    $($parent)*
                    "work",
                    otel.name = work.span_name(),
                    funk.kind = kind,
                    funk.key = match node.traffic.are_keys_secret() {
                        true => redact(key),
                        false => String::from_utf8_lossy(key).into_owned(),
                    },
                    funk.attempt = i64::from(attempt),
                    funk.message = Empty,
                    funk.timer = Empty,
                    funk.job = Empty,
                    funk.run = Empty,
                    funk.step = Empty,
                    "funk.try" = Empty,
                    funk.outcome = Empty,
                    otel.status_description = Empty,
                )
            };
        }
        let span = match is_root {
            true => span!(parent: None,),
            false => span!(),
        };
        if span.is_disabled() {
            return Self(span);
        }
        let record_job = |job| {
            span.record("funk.job", plain_name(job));
            span.record("funk.run", Some(job).filter(|job| plain_name(job) != *job));
        };
        match work {
            Work::Call(name) | Work::Message(name) => _ = span.record("funk.message", name),
            Work::Timer(name) => _ = span.record("funk.timer", name),
            Work::Job(job) | Work::Compensation(job) => record_job(job),
            Work::Step { job, step, number } => {
                record_job(job);
                span.record("funk.step", step);
                span.record("funk.try", i64::from(number));
            }
        }
        Self(span)
    }

    /// The span of work that was stored with this context, and the trace to [run](RunningTrace::scope) it in.
    pub(crate) fn stored(
        node: &Node,
        work: Work<'_>,
        entity: (&str, &[u8]),
        attempt: u32,
        context: TraceContext,
    ) -> (Self, RunningTrace) {
        let span = Self::open(node, work, entity, attempt, true);
        let is_old = context.headers().next().is_some() && context.is_old(node.now_ms());
        if !span.0.is_disabled() {
            let header = |wanted: &str| Some(context.headers().find(|it| it.0 == wanted)?.1);
            Metadata::of_trace(header).adopt(&span.0, is_old);
        }
        (span, RunningTrace { context, is_old })
    }

    pub(crate) fn around<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        work.instrument(self.0.clone())
    }

    pub(crate) fn in_scope<R>(&self, work: impl FnOnce() -> R) -> R {
        self.0.in_scope(work)
    }

    fn close(&mut self, outcome: &'static str) {
        std::mem::replace(&mut self.0, Span::none()).record("funk.outcome", outcome);
    }

    pub(crate) fn end<T>(mut self, result: Result<T, impl Display>) {
        match result {
            Ok(_) => self.close("succeeded"),
            Err(_) if self.0.is_disabled() => {}
            Err(error) => {
                self.0.record("otel.status_description", error.to_string());
                self.close("failed");
            }
        }
    }

    /// A wait is no error.
    pub(crate) fn end_waiting(mut self) {
        self.close("waiting");
    }
}

impl Drop for WorkSpan {
    fn drop(&mut self) {
        self.close("stopped");
    }
}
