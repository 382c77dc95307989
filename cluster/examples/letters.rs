//! Sends each line of a document as a letter, through the provider of the example `mail`. Each line is a child of one run.
//!
//! If the run is cancelled or its document is deleted, the letters that are still being sent are recalled.
//!
//! ```sh
//! python3 examples/python/mail/provider.py &
//! cargo run --package funk-cluster --example letters
//! run=$(seq 1000 | curl --data-binary @- 127.0.0.1:8080/documents/1)
//! curl 127.0.0.1:8080/documents/1/$run
//! ```
use std::time::Duration;

use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use funk_cluster::{App, BoxError, Entity, EntityClient, Error, Job, JobFunction, Kind, Limit};
use funk_cluster::{RunError, StepOptions, key};
use futures_util::future::try_join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const PROVIDER: Limit = Limit::new("provider").concurrency(10);
const SEND_ALL: JobFunction<String, Vec<String>> = JobFunction::new("document", "send-all");
const SEND: JobFunction<String, String> = JobFunction::new("letter", "send");

/// Each kind needs a type of its own.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Letter;

async fn send_all(job: Job<()>, text: String) -> Result<Vec<String>, BoxError> {
    let document = String::from_utf8_lossy(job.key());
    let letters = text.lines().enumerate().map(|(number, line)| {
        let key = format!("{document}-{number}");
        job.run(number.to_string(), SEND, key, &line.to_owned())
            .into_future()
    });
    try_join_all(letters).await
}

async fn send(job: Job<Letter>, line: String) -> Result<String, BoxError> {
    let options = StepOptions::new().limit(PROVIDER);
    job.step_with_options("send", options, |own| call("letters", own.id, &line))
        .await
}

async fn recall(job: Job<Letter>, _reason: String) -> Result<(), BoxError> {
    if let Some(id) = job.begun("send").await? {
        job.step("recall", |_| call("recalls", id, "")).await?;
    }
    Ok(())
}

/// Calls the provider, with `id` as the idempotency key. Returns the receipt.
async fn call(queue: &str, id: String, text: &str) -> Result<String, BoxError> {
    let port: u16 = std::env::var("PROVIDER_PORT").map_or(Ok(9000), |port| port.parse())?;
    let mut stream = tokio::net::TcpStream::connect((std::net::Ipv4Addr::LOCALHOST, port)).await?;
    let head = format!("POST /send/{queue} HTTP/1.0\r\nidempotency-key: {id}");
    let request = format!("{head}\r\ncontent-length: {}\r\n\r\n{text}", text.len());
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    match response.split_once("\r\n\r\n") {
        Some((head, receipt)) if head.split(' ').nth(1) == Some("200") => Ok(receipt.to_owned()),
        _ => Err(format!("the provider has responded with {response:?}").into()),
    }
}

async fn start(
    State(client): State<EntityClient>,
    Path(id): Path<String>,
    text: String,
) -> Result<String, Error> {
    client.run(SEND_ALL, id, &text).start().await
}

async fn receipts(
    State(client): State<EntityClient>,
    Path((id, run)): Path<(String, String)>,
) -> Result<Json<Vec<String>>, RunError> {
    let result = client.run_result(SEND_ALL, id, &run, Duration::from_secs(20));
    result.await.map(Json)
}

async fn delete(mut document: Entity<()>) {
    document.delete();
}

#[tokio::main]
async fn main() -> std::process::ExitCode {
    let app = App::from_fn(key::path_segment(1), |node| {
        Router::new()
            .route("/documents/{id}", post(start).delete(delete))
            .route("/documents/{id}/{run}", get(receipts))
            .with_state(EntityClient::from(node))
    });
    let documents = Kind::new("document").function(SEND_ALL, send_all);
    let letters = Kind::new("letter").function(SEND, send);
    let app = app.kind(documents).kind(letters.on_job_failed(recall));
    app.run().await
}
