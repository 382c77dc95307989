//! Calls, timers, messages and jobs as traces of OpenTelemetry.
#![allow(
    clippy::disallowed_types,
    reason = "OpenTelemetry reads and writes names in a `HashMap`"
)]

use std::collections::HashMap;

use bytes::Bytes;
use funk::{Metadata, Propagator, Request, Service, ServiceError, ServiceRequest};
use opentelemetry::Context;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{TraceContextExt, TracerProvider};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::{Level, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

/// Sends the spans of this process to `provider`, and joins those of a request into one trace across nodes.
pub fn export_to(provider: &SdkTracerProvider) {
    funk::set_propagator(W3c(TraceContextPropagator::new()));
    let spans = tracing_opentelemetry::layer().with_tracer(provider.tracer("funk"));
    let wanted = Targets::new()
        .with_default(Level::INFO)
        .with_target("funk::calls", Level::DEBUG);
    let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    tracing_subscriber::registry()
        .with(spans.with_filter(wanted))
        .with(log.with_filter(LevelFilter::INFO))
        .init();
}

/// Names traces as the W3C's recommendation does.
struct W3c(TraceContextPropagator);

impl W3c {
    fn context_of(&self, metadata: &Metadata) -> Context {
        let text = |value: &Bytes| String::from_utf8(value.to_vec()).ok();
        let names = metadata.iter();
        let names = names.filter_map(|(name, value)| Some((name.to_owned(), text(value)?)));
        self.0.extract(&names.collect::<HashMap<_, _>>())
    }
}

impl Propagator for W3c {
    fn inject(&self, span: &Span) -> Vec<(String, String)> {
        let mut names = HashMap::new();
        self.0.inject_context(&span.context(), &mut names);
        names.into_iter().collect()
    }

    fn extract(&self, span: &Span, metadata: &Metadata) {
        // Fails if nobody wants this span.
        let _ = span.set_parent(self.context_of(metadata));
    }

    fn link(&self, span: &Span, metadata: &Metadata) {
        span.add_link(self.context_of(metadata).span().span_context().clone());
    }
}

/// Hands a message on from key to key: "ben cleo" goes to ben, who sends "cleo" to cleo. So one call makes several.
pub struct HandOn;

impl Service for HandOn {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        let rest = String::from_utf8_lossy(&request.body).into_owned();
        let (next, rest) = rest.split_once(' ').unwrap_or((&rest, ""));
        if !next.is_empty() {
            let next = Request::key(next.to_owned(), rest.to_owned()).deadline(request.time_left);
            let handed_on = request.cluster.call(next).await;
            handed_on.map_err(|error| error.to_string())?;
        }
        Ok(Bytes::new())
    }
}
