//! Sends mail through a provider that allows ten calls at once, and 50 in 5 s. The limit holds across all nodes.
//!
//! ```sh
//! python3 examples/python/mail/provider.py &
//! cargo run --package funk-cluster --example mail
//! curl --json '{"tenant": "ann", "text": "hello"}' '127.0.0.1:8080/mails/[1-20]'
//! curl 127.0.0.1:9000/peaks
//! ```
use std::time::Duration;

use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use funk_cluster::{App, BoxError, Entity, Job, Kind, Limit, RetryPolicy, StepOptions, key};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// With `per_key`, one tenant's backlog leaves room for the others.
const MAIL: Limit = Limit::new("mail")
    .concurrency(10)
    .per_key(2)
    .rate(50, Duration::from_secs(5));

#[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
struct Mail {
    tenant: String,
    text: String,
    receipt: Option<String>,
}

async fn submit(mut mail: Entity<Mail>, Json(draft): Json<Mail>) -> StatusCode {
    let is_plain = draft.tenant.chars().all(|own| own.is_ascii_alphanumeric());
    if !is_plain || !(1..=64).contains(&draft.tenant.len()) {
        return StatusCode::UNPROCESSABLE_ENTITY;
    }
    if !mail.tenant.is_empty() {
        return StatusCode::CONFLICT;
    }
    mail.tenant = draft.tenant;
    mail.text = draft.text;
    mail.start_job("deliver");
    StatusCode::ACCEPTED
}

async fn read(mail: Entity<Mail>) -> Json<Mail> {
    Json(mail.clone())
}

async fn deliver(job: Job<Mail>) -> Result<(), BoxError> {
    let mail = job.snapshot().await?.into_inner();
    // While the step is queued, the job holds no task, and the timeout does not run. Each retry queues again.
    let options = StepOptions::new()
        .limit(MAIL.key(&mail.tenant))
        .timeout(Duration::from_secs(30))
        .policy(RetryPolicy::default().max_backoff(Duration::from_secs(60)));
    let receipt: String = job
        .step_with_options("send", options, |own| send(&mail, own.id))
        .await?;
    let record = |mail: &mut Entity<Mail>| {
        mail.receipt = Some(receipt);
        Ok(())
    };
    job.update_once("record", record).await
}

/// Calls the provider, with `id` as the idempotency key. Returns the receipt.
async fn send(mail: &Mail, id: String) -> Result<String, BoxError> {
    let port: u16 = std::env::var("PROVIDER_PORT").map_or(Ok(9000), |port| port.parse())?;
    let mut stream = tokio::net::TcpStream::connect((std::net::Ipv4Addr::LOCALHOST, port)).await?;
    let Mail { tenant, text, .. } = mail;
    let length = text.len();
    let request = format!(
        "POST /send/{tenant} HTTP/1.0\r\nidempotency-key: {id}\r\ncontent-length: {length}\r\n\r\n{text}"
    );
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    match response.split_once("\r\n\r\n") {
        Some((head, receipt)) if head.split(' ').nth(1) == Some("200") => Ok(receipt.to_owned()),
        _ => Err(format!("the provider has responded with {response:?}").into()),
    }
}

#[tokio::main]
async fn main() -> std::process::ExitCode {
    let routes = Router::new().route("/mails/{id}", get(read).post(submit));
    let mails = Kind::<Mail>::new("mail").strict_jobs().on_job(deliver);
    let app = App::new(key::path_segment(1), routes);
    app.kind(mails).run().await
}
