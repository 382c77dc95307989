//! Logs the span of each try when it ends, with the token that the try has given it.

use std::collections::BTreeMap;
use std::fmt::Debug;

use serde_json::{Value, json};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Dispatch, Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;

use crate::world::World;

#[derive(Default)]
struct Fields(BTreeMap<&'static str, Value>);

impl Visit for Fields {
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.0.insert(field.name(), value.into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name(), value.into());
    }

    fn record_debug(&mut self, _: &Field, _: &dyn Debug) {}
}

struct Spans(World);

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Spans {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut fields = Fields::default();
        attributes.record(&mut fields);
        let span = context.span(id).expect("it was just made");
        span.extensions_mut().insert(fields);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        let span = context.span(id).expect("it is open");
        values.record(
            span.extensions_mut()
                .get_mut::<Fields>()
                .expect("all spans have them"),
        );
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        if let Some(span) = context.event_span(event) {
            event.record(
                span.extensions_mut()
                    .get_mut::<Fields>()
                    .expect("all spans have them"),
            );
        }
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        let span = context.span(&id).expect("it is open");
        let Fields(fields) = span.extensions_mut().remove().expect("all spans have them");
        if fields.contains_key("funk.step") {
            let key = fields["funk.key"].as_str().expect("a key is text");
            self.0
                .note(key.as_bytes(), "span", json!({ "attributes": fields }));
        }
    }
}

/// Takes the place of the simulator's subscriber while a job's own code runs.
pub(crate) fn logging_spans(world: World) -> Dispatch {
    tracing_subscriber::registry().with(Spans(world)).into()
}
