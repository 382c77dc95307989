//! Rule E44: for how long timers and jobs stay in the trace of their request, and when nothing is stored.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::routing::post;
use axum::{Router, http::Request};
use funk_cluster::{App, BoxError, Entity, Job, Kind, key};
use funk_example_opentelemetry::export_to;
use opentelemetry::trace::{Status, TraceId};
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider, SpanData};

const TRACE: u128 = 7;
const MINUTE: Duration = Duration::from_secs(60);

async fn start(mut clock: Entity<()>) {
    clock.set_timer("tick", 25 * MINUTE);
    clock.start_job("nap");
}

async fn tick(mut clock: Entity<()>, _: String) -> Result<(), BoxError> {
    clock.set_timer("tick", 25 * MINUTE);
    Ok(())
}

async fn nap(job: Job<()>) -> Result<(), BoxError> {
    job.step("yawn", async |_| Ok::<_, BoxError>(())).await?;
    Ok(job.sleep("long", 90 * MINUTE).await?)
}

/// Whether each is in the request's trace, and whether it links to that.
fn relations(spans: &[SpanData], name: &str, key: &str) -> Vec<(bool, bool)> {
    let is_of_key = |span: &&SpanData| {
        let mut attributes = span.attributes.iter();
        attributes.any(|it| it.key.as_str() == "funk.key" && it.value.as_str() == key)
    };
    let named = spans.iter().filter(|span| span.name == name);
    let first = TraceId::from(TRACE);
    let relation = |span: &SpanData| {
        let mut links = span.links.iter();
        let is_linked = links.any(|link| link.span_context.trace_id() == first);
        (span.span_context.trace_id() == first, is_linked)
    };
    named.filter(is_of_key).map(relation).collect()
}

#[tokio::test(start_paused = true)]
async fn work_leaves_its_trace_after_an_hour_and_an_unsampled_request_stores_none() {
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone());
    export_to(&provider.build());
    let routes = Router::new().route("/clocks/{id}", post(start));
    let clocks = Kind::new("clock").on_timer(tick).job("nap", nap);
    let app = App::new(key::path_segment(1), routes).kind(clocks);
    let app = app.test().await;
    for (key, flags, maps) in [("sampled", 1, 1), ("unsampled", 0, 0)] {
        let parent = format!("00-{TRACE:032x}-{TRACE:016x}-0{flags}");
        let request = Request::post(format!("/clocks/{key}")).header("traceparent", parent);
        assert_eq!(app.send(request.body("").unwrap()).await.status(), 200);
        let stored = app.client().get("clock", key).await.unwrap();
        let has_traces = stored.unwrap().maps.contains_key("funk.traces");
        assert_eq!(usize::from(has_traces), maps, "{key}");
    }
    app.advance(MINUTE).await;
    for _ in 0..4 {
        app.advance(25 * MINUTE).await;
    }

    let spans = exporter.get_finished_spans().unwrap();
    let (inside, linked, apart) = ((true, false), (false, true), (false, false));
    let ticks = relations(&spans, "timer tick", "sampled");
    assert_eq!(ticks, [inside, inside, linked, apart]);
    assert_eq!(relations(&spans, "job nap", "sampled"), [inside, linked]);
    assert_eq!(relations(&spans, "step yawn", "sampled"), [inside]);
    assert_eq!(relations(&spans, "job nap", "unsampled"), [apart, apart]);
    let failed = spans.iter().filter(|span| span.status != Status::Unset);
    assert_eq!(BTreeSet::from_iter(failed.map(|it| &it.name)), [].into());
}
