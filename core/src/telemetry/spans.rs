//! Spans of calls for `tracing`, and how those of one call become one trace across nodes.
//!
//! There is a span `call` where a call is made, and a span `serve` where the service works on it. Both have the target
//! `funk::calls` and the level `DEBUG`, so they cost next to nothing until a subscriber asks for them.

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

/// Takes traces from one node to the next, as that of OpenTelemetry does. Set with [`set_propagator`].
pub trait Propagator: Send + Sync + 'static {
    /// Says to which trace a span belongs, in names and values that travel in the [metadata](Metadata) of its call.
    fn inject(&self, span: &Span) -> Vec<(String, String)>;

    /// Makes a new span, which nobody has entered yet, part of the trace that a call's metadata names.
    fn extract(&self, span: &Span, metadata: &Metadata);
}

/// Joins the spans of each call into one trace from now on, across all nodes and clients that have a propagator.
///
/// Like a subscriber of `tracing`, it counts for the whole process. `false`: there is one already, and it stays. The example
/// `examples/opentelemetry` has one for OpenTelemetry.
pub fn set_propagator(propagator: impl Propagator) -> bool {
    PROPAGATOR.set(Box::new(propagator)).is_ok()
}

/// What a call has taken so far.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallStats {
    started_at: Time,
    pub(crate) attempts: u32,
    /// How long after its beginning the last attempt was made.
    pub(crate) waited: Duration,
    /// The last attempt was made on the node itself.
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

    /// How long it has been going on.
    #[cfg(feature = "metrics")]
    pub(crate) fn elapsed(&self, environment: &Environment) -> Duration {
        environment.now().since(self.started_at)
    }

    pub(crate) fn record_attempt(&mut self, environment: &Environment) {
        self.attempts += 1;
        self.is_local = false;
        // Most calls need one attempt, and need not look at the clock.
        if self.attempts > 1 {
            self.waited = environment.now().since(self.started_at);
        }
    }
}

/// The span of a call that `origin` makes, for another one if it is made by a service. The request says from now on which trace
/// it belongs to. If it has said so before, its span is part of that trace as well.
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
        // No call fails for its trace.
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

/// Makes a new span part of the trace that a request names, if any. Within that trace already, it stays below the present span,
/// which is nearer to it than the one that the request names.
fn follow(propagator: &dyn Propagator, span: &Span, metadata: &Metadata) {
    // Version, trace and span, with dashes in between.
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

/// Notes on its span how a call has ended.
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

/// The span of the work on a call.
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

/// For `funk-http`, whose requests have their trace in headers. Hidden: this may change in any release.
#[doc(hidden)]
impl Metadata {
    /// What headers say of a request's trace. Nothing if they are too long to travel: no request fails for its trace.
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

    /// The span of the work on a request that came to the owner itself.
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

    /// Headers by which others join the trace below the present span. None if there is no propagator, or no trace.
    pub fn trace_below() -> Vec<(String, String)> {
        let propagator = PROPAGATOR.get();
        propagator.map_or_else(Vec::new, |propagator| propagator.inject(&Span::current()))
    }
}
