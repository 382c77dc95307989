//! `tracing` spans of calls, and their propagation across nodes.
//!
//! A call has a `call` span at its origin and a `serve` span on its owner. Both have the target `funk::calls` and the level
//! `DEBUG`, so they cost almost nothing unless a subscriber enables them.

use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use tracing::field::{Empty, display};
use tracing::{Span, debug_span};

use crate::runtime::Environment;
use crate::types::call::{Answer, CallError, Request};
use crate::types::context::{Context, Metadata, TRACE_CONTEXT};
use crate::types::ids::{Epoch, NodeId, ShardId};
use crate::types::limits::MAX_METADATA_BYTES;
use crate::types::time::Time;

static PROPAGATOR: OnceLock<Box<dyn Propagator>> = OnceLock::new();

/// Carries trace context between nodes, like an OpenTelemetry propagator. Set with [`set_propagator`].
pub trait Propagator: Send + Sync + 'static {
    /// Returns the span's trace context, as names and values for the call's [metadata](Metadata).
    fn inject(&self, span: &Span) -> Vec<(String, String)>;

    /// Adds a new span, which has not been entered yet, to the trace named in a call's metadata.
    fn extract(&self, span: &Span, metadata: &Metadata);

    /// Links a span that begins a new trace to the one that `metadata` names. The attempts of a long job begin new traces.
    fn link(&self, _span: &Span, _metadata: &Metadata) {}
}

/// Joins the spans of each call into one trace from now on, across all nodes and clients that have a propagator.
///
/// Like a `tracing` subscriber, it applies to the whole process. Returns `false`, and changes nothing, if one is already set.
/// `examples/opentelemetry` has one for OpenTelemetry.
pub fn set_propagator(propagator: impl Propagator) -> bool {
    PROPAGATOR.set(Box::new(propagator)).is_ok()
}

/// Statistics of one call, for its span and the metrics.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallStats {
    started_at: Time,
    pub(crate) attempts: u32,
    /// Time from the start of the call to its last attempt.
    pub(crate) waited: Duration,
    /// Whether the last attempt ran on this node.
    pub(crate) is_local: bool,
}

impl CallStats {
    pub(crate) fn begin(now: Time) -> Self {
        Self {
            started_at: now,
            attempts: 0,
            waited: Duration::ZERO,
            is_local: false,
        }
    }

    /// Time since the start of the call.
    #[cfg(feature = "metrics")]
    pub(crate) fn elapsed(&self, environment: &Environment) -> Duration {
        environment.now().since(self.started_at)
    }

    pub(crate) fn record_attempt(&mut self, environment: &Environment) {
        self.attempts += 1;
        self.is_local = false;
        // Most calls need only one attempt, and skip reading the clock.
        if self.attempts > 1 {
            self.waited = environment.now().since(self.started_at);
        }
    }
}

/// Creates the span of a call from `origin`, and writes its trace context into the request's metadata. If the request already
/// names a trace, the span joins that one. `parent` is the call that the calling service is serving, if any.
pub(crate) fn call(origin: &NodeId, request: &mut Request, parent: Option<&Context>) -> Span {
    let span = debug_span!(
        target: "funk::calls",
        "call",
        otel.kind = "client",
        %origin,
        service = request.service,
        owner = Empty,
        shard = Empty,
        epoch = Empty,
        attempts = Empty,
        waited_us = Empty,
        otel.status_code = Empty,
        outcome = Empty,
    );
    let propagator = PROPAGATOR.get().filter(|_| !span.is_disabled());
    let injected = propagator.map_or_else(Vec::new, |propagator| {
        follow(&**propagator, &span, &request.metadata);
        propagator.inject(&span)
    });
    if injected.is_empty() {
        if let Some(context) = parent {
            request.metadata.join(context.metadata.trace());
        }
    } else if request.metadata.get(TRACE_CONTEXT[0]).is_some() {
        let mut joined = request.metadata.clone();
        for (name, value) in injected {
            joined.set(&name, value.into());
        }
        // A call must not fail because of its trace context.
        if joined.len() <= MAX_METADATA_BYTES {
            request.metadata = joined;
        }
    } else {
        let injected = injected.into_iter();
        let trace = injected.map(|(name, value)| (name, value.into()));
        request.metadata.join(trace.collect());
    }
    span
}

/// Adds a new span to the trace that a request names, if any. If the current span is already in that trace, it remains the
/// parent, since it is a closer ancestor than the span that the request names.
fn follow(propagator: &dyn Propagator, span: &Span, metadata: &Metadata) {
    // The format is `version-trace-span-flags`.
    let trace = |parent: &[u8]| {
        parent
            .split(|&byte| byte == b'-')
            .nth(1)
            .map(<[u8]>::to_vec)
    };
    let Some(named) = metadata.get(TRACE_CONTEXT[0]) else {
        return;
    };
    let present = propagator.inject(&Span::current());
    let mut present = present.iter();
    let present = present.find(|(name, _)| name == TRACE_CONTEXT[0]);
    if present.is_none_or(|(_, present)| trace(present.as_bytes()) != trace(named)) {
        propagator.extract(span, metadata);
    }
}

/// Records a call's outcome on its span.
pub(crate) fn record_outcome(span: &Span, result: &Result<Answer, CallError>, stats: CallStats) {
    if span.is_disabled() {
        return;
    }
    span.record("attempts", stats.attempts);
    span.record("waited_us", stats.waited.as_micros() as u64);
    match result {
        Ok(answer) => {
            span.record("owner", display(&answer.owner));
            span.record("shard", answer.shard.0);
            span.record("epoch", answer.epoch.0);
            span.record("outcome", "answered");
        }
        Err(error) => {
            span.record("otel.status_code", "ERROR");
            span.record("outcome", display(error));
        }
    }
}

/// Creates the `serve` span of a call.
pub(crate) fn serve(owner: &NodeId, shard: ShardId, epoch: Epoch, context: &Context) -> Span {
    let span = work(owner, shard, epoch, &context.caller.name);
    if !span.is_disabled()
        && let Some(propagator) = PROPAGATOR.get()
    {
        propagator.extract(&span, &context.metadata);
    }
    span
}

fn work(owner: &NodeId, shard: ShardId, epoch: Epoch, caller: &NodeId) -> Span {
    debug_span!(
        target: "funk::calls",
        "serve",
        otel.kind = "server",
        %owner,
        shard = shard.0,
        epoch = epoch.0,
        %caller,
    )
}

/// For `funk-http` and `funk-state`, which keep trace contexts in headers and in rows. Hidden: this may change in any release.
#[doc(hidden)]
impl Metadata {
    /// Reads the trace context from headers. Empty if it is too long to send, since a request must not fail because of its
    /// trace.
    pub fn of_trace(header: impl Fn(&str) -> Option<Bytes>) -> Self {
        let mut metadata = Self::default();
        if header(TRACE_CONTEXT[0]).is_some() {
            let named = TRACE_CONTEXT.iter().filter_map(|name| {
                let value = header(name)?;
                Some(((*name).to_owned(), value))
            });
            metadata.join(named.collect());
        }
        metadata
    }

    /// Creates the `serve` span of a request that arrived directly at its owner.
    pub fn serve_here(
        owner: &NodeId,
        shard: ShardId,
        epoch: Epoch,
        trace: impl FnOnce() -> Self,
    ) -> Span {
        let span = work(owner, shard, epoch, owner);
        if !span.is_disabled()
            && let Some(propagator) = PROPAGATOR.get()
        {
            follow(&**propagator, &span, &trace());
        }
        span
    }

    /// Adds a new span to the trace that this names, or only links it to that trace.
    pub fn adopt(&self, span: &Span, only_links: bool) {
        let propagator = PROPAGATOR.get();
        match propagator.filter(|_| self.get(TRACE_CONTEXT[0]).is_some()) {
            Some(propagator) if only_links => propagator.link(span, self),
            Some(propagator) => propagator.extract(span, self),
            None => {}
        }
    }

    /// Headers that continue the trace below the current span. Empty without a propagator or a trace.
    pub fn trace_below() -> Vec<(String, String)> {
        let propagator = PROPAGATOR.get();
        propagator.map_or_else(Vec::new, |propagator| propagator.inject(&Span::current()))
    }
}
