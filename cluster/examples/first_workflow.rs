#![allow(clippy::disallowed_methods, reason = "the manual shows plain tokio")]

//! Fulfils orders with a workflow that outlasts crashes.
use std::io::Write;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Router, routing::post};
use funk_cluster::{App, BoxError, Entity, EntityClient, Error, Job, JobFunction, Kind};
use funk_cluster::{RunError, key};

const FULFIL: JobFunction<String, String> = JobFunction::new("order", "fulfil");
const DAY: Duration = Duration::from_secs(86_400);

async fn fulfil(job: Job<()>, item: String) -> Result<String, BoxError> {
    job.step("charge", |_| work("charge", 0)).await?;
    job.step("pack", |_| work("pack", 10)).await?;
    Ok(match job.wait_for::<String>("address", DAY).await? {
        Some(address) => format!("{item} sent to {address}"),
        None => format!("{item} not sent"),
    })
}

/// Stands for a request to another service.
async fn work(name: &str, seconds: u64) -> Result<(), BoxError> {
    let line = format!("{name} on n{}\n", std::env::var("FUNK_LOCAL_NODE")?);
    let mut file = std::fs::File::options();
    (file.create(true).append(true).open("work.log")?).write_all(line.as_bytes())?;
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    Ok(())
}

async fn start(
    State(client): State<EntityClient>,
    Path(id): Path<String>,
    item: String,
) -> Result<String, Error> {
    client.run(FULFIL, id, &item).start().await
}

async fn signal(
    mut order: Entity<()>,
    Path((_, run)): Path<(String, String)>,
    address: String,
) -> Result<StatusCode, Error> {
    let signal = order.signal_job(&run, "address", &address).await?;
    Ok(match signal.is_accepted() {
        true => StatusCode::ACCEPTED,
        false => StatusCode::CONFLICT,
    })
}

async fn result(
    State(client): State<EntityClient>,
    Path((id, run)): Path<(String, String)>,
) -> Result<String, RunError> {
    let timeout = Duration::from_secs(20);
    client.run_result(FULFIL, id, &run, timeout).await
}

#[tokio::main]
async fn main() -> std::process::ExitCode {
    let app = App::from_fn(key::path_segment(1), |node| {
        Router::new()
            .route("/orders/{id}", post(start))
            .route("/orders/{id}/{run}", post(signal).get(result))
            .with_state(EntityClient::from(node))
    });
    let orders = Kind::new("order").function(FULFIL, fulfil);
    app.kind(orders).run().await
}
