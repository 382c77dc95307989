//! The Rust program of `.ci/tool traces`, which says what it does. It appends its spans to the file `SHARED/spans`.
#![allow(clippy::disallowed_methods, reason = "it runs on the real clock")]

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use funk_cluster::node::typed::Message;
use funk_cluster::{App, BoxError, Entity, Error, Job, JobFunction, Kind, RetryPolicy, key};
use opentelemetry::trace::Status;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use serde::{Deserialize, Serialize};
use serde_json::{Map, json};

const PACK: JobFunction<String, String> = JobFunction::new("parcel", "pack");

fn shared(name: &str) -> PathBuf {
    PathBuf::from(std::env::var("SHARED").expect("the check sets it")).join(name)
}

#[derive(Debug)]
struct Lines;

impl SpanExporter for Lines {
    async fn export(&self, spans: Vec<SpanData>) -> OTelSdkResult {
        let mut options = std::fs::File::options();
        let file = options.create(true).append(true).open(shared("spans"));
        let mut file = file.expect("the folder exists");
        for span in spans {
            let attributes = span.attributes.iter();
            let attributes = attributes.map(|it| (it.key.to_string(), it.value.to_string().into()));
            let line = json!({
                "name": span.name,
                "trace": span.span_context.trace_id().to_string(),
                "id": span.span_context.span_id().to_string(),
                "parent": span.parent_span_id.to_string(),
                "attributes": Map::from_iter(attributes),
                "is_error": matches!(span.status, Status::Error { .. }),
            });
            let written = file.write_all(format!("{line}\n").as_bytes());
            written.expect("the disk has room");
        }
        Ok(())
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Cart;
#[derive(Default, Serialize, Deserialize)]
struct Order;
#[derive(Default, Serialize, Deserialize)]
struct Parcel;

#[derive(Serialize, Deserialize)]
struct Place;
#[derive(Serialize, Deserialize)]
struct Prepare;

impl Message for Place {
    type Reply = ();
}

impl Message for Prepare {
    type Reply = ();
}

async fn buy(cart: Entity<Cart>) -> Result<(), Error> {
    cart.ask(cart.key().clone(), Place).await
}

async fn address(mut order: Entity<Order>) -> Result<(), Error> {
    let address = "Oslo".to_owned();
    let signal = order.signal_job("fulfil", "address", &address);
    signal.await.map(drop)
}

async fn fulfil(job: Job<Order>) -> Result<(), BoxError> {
    let charge = async |_| match std::fs::File::create_new(shared("declined")) {
        Ok(_) => Err("the card is declined"),
        Err(_) => Ok(7),
    };
    job.step_with("charge", RetryPolicy::default(), charge)
        .await?;
    let day = Duration::from_secs(86_400);
    let address: Option<String> = job.wait_for("address", day).await?;
    let address = address.unwrap_or_default();
    let packed = job.run("parcel", PACK, job.key().clone(), &address).await?;
    Ok(job.set_result(&packed).await?)
}

async fn pack(job: Job<Parcel>, address: String) -> Result<String, BoxError> {
    job.step("weigh", async |_| Ok::<_, BoxError>(2)).await?;
    let label = async |_| {
        if std::fs::File::create_new(shared("hangs")).is_ok() {
            std::future::pending::<()>().await;
        }
        Ok::<_, BoxError>(format!("to {address}"))
    };
    job.step("label", label).await
}

#[tokio::main]
async fn main() -> std::process::ExitCode {
    let provider = SdkTracerProvider::builder().with_batch_exporter(Lines);
    funk_example_opentelemetry::export_to(&provider.build());
    let routes = Router::new()
        .route("/carts/{id}", post(buy))
        .route("/orders/{id}", post(address));
    let orders = Kind::new("order")
        .on(async |mut order: Entity<Order>, Place| order.send(order.key().clone(), Prepare))
        .on(async |mut order: Entity<Order>, Prepare| order.set_timer("start:1", Duration::ZERO))
        .on_timer(async |mut order, _| {
            order.start_job("fulfil");
            Ok(())
        })
        .job("fulfil", fulfil);
    let app = App::new(key::path_segment(1), routes).kind(Kind::<Cart>::new("cart"));
    let parcels = Kind::new("parcel").function(PACK, pack);
    app.kind(orders).kind(parcels).run().await
}
