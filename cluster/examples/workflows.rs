//! A billing flow with dunning, an agent with parallel tools and an approval, and smaller jobs that show one rule each.
//!
//! They call a service on the port `OUTSIDE`. `.ci/tool programs.workflows target/debug/examples/workflows` plays that service, and
//! crashes the nodes after each commit.
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::{get, post};
use funk_cluster::{
    App, BoxError, Entity, EntityClient, Error, GiveUp, Job, JobOutcome, Kind, Named, RetryPolicy,
    key,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const MOMENT: Duration = Duration::from_millis(50);
const DAY: Duration = Duration::from_secs(86_400);

type Flow = Job<Vec<String>>;
type Result<T = ()> = std::result::Result<T, BoxError>;

#[derive(Debug, serde::Serialize, serde::Deserialize)]
struct Declined {
    status: u16,
}

impl std::fmt::Display for Declined {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "declined with {}", self.status)
    }
}

impl std::error::Error for Declined {}

async fn billing(job: &Flow) -> Result {
    for (round, grace) in [MOMENT, DAY].into_iter().enumerate() {
        if is_declined(marked(job, retried(job, &format!("card-{round}"), 2)).await)? {
            call(job, &format!("remind-{round}")).await?;
            let paid = job
                .race(&format!("grace-{round}"))
                .signal("paid")
                .timeout(grace);
            if marked(job, paid).await?.is_none() {
                continue;
            }
        }
        call(job, "receipt").await?;
        return marked(job, job.set_result(&format!("paid in round {round}"))).await;
    }
    Err(GiveUp::new("unpaid").into())
}

async fn agent(job: &Flow) -> Result {
    call(job, "plan").await?;
    tokio::try_join!(
        use_tool(job, "search"),
        use_tool(job, "read"),
        use_tool(job, "flaky")
    )?;
    call(job, "ask").await?;
    if decide(job).await?.name == "approve" {
        call(job, "act").await?;
    }
    let mut outputs = job.snapshot().await?.into_inner();
    outputs.sort();
    marked(job, job.set_result(&(outputs.join(",") + "."))).await
}

async fn use_tool(job: &Flow, tool: &str) -> Result {
    let output = retried(job, tool, 5).await?;
    let record = |outputs: &mut Entity<Vec<String>>| {
        outputs.push(output);
        Ok(())
    };
    marked(job, job.update_once(&format!("record-{tool}"), record)).await
}

async fn decide(job: &Flow) -> Result<Named> {
    let race = job
        .race("decision")
        .signal("approve")
        .signal("reject")
        .timeout(DAY);
    Ok(marked(job, race)
        .await?
        .ok_or(GiveUp::new("nobody has decided"))?)
}

async fn compensate(job: Flow, _: String) -> Result {
    outside(&job, "point", String::new()).await?;
    for step in ["ship", "reserve"] {
        if let Some(id) = job.begun(step).await? {
            let name = format!("undo-{step}");
            marked(&job, job.step(&name, |_| outside(&job, &name, id))).await?;
        }
    }
    Ok(())
}

async fn run(job: Flow) -> Result {
    let job = &job;
    outside(job, "point", String::new()).await?;
    match job.name() {
        "billing" => billing(job).await,
        "agent" => agent(job).await,
        "caught" => {
            if is_declined(call(job, "card").await)? {
                call(job, "backup").await?;
            }
            marked(job, job.sleep("pause", MOMENT)).await?;
            call(job, "receipt").await
        }
        "retried" => {
            if is_declined(call(job, "flaky").await)? {
                marked(job, job.sleep("backoff", MOMENT)).await?;
                call(job, "flaky").await?;
            }
            job.sleep("pause", MOMENT).await?;
            call(job, "receipt").await
        }
        "two-errors" => {
            let first = tokio::try_join!(
                fail(job, "slow", 6 * MOMENT),
                fail(job, "quick", Duration::ZERO)
            )
            .unwrap_err();
            marked(
                job,
                job.step(&format!("after-{first}"), |id| outside(job, "fallback", id)),
            )
            .await?;
            marked(job, job.sleep("pause", 8 * MOMENT)).await
        }
        "unstorable" => {
            let pay = async |id| {
                outside(job, "paid", id)
                    .await
                    .map(|text| text.repeat(200_000))
            };
            match job.step("paid", pay).await {
                Ok(_) => Ok(()),
                Err(_) => call(job, "backup").await,
            }
        }
        "progress" => {
            for number in 0..4 {
                step(job, &format!("flaky-{number}")).await?;
            }
            Ok(())
        }
        "exhausted" => retried(job, "card", 3).await.map(drop),
        "unreadable" => {
            step(job, "paid").await?;
            if is_declined(outside(job, "old", String::new()).await)? {
                job.result::<u64>("paid").await?;
                call(job, "wrong").await?;
            }
            call(job, "receipt").await
        }
        "two-waits" => {
            if is_declined(outside(job, "old", String::new()).await)? {
                _ = tokio::join!(
                    job.wait_for::<String>("approve", DAY),
                    job.wait_for::<String>("approve", DAY)
                );
                call(job, "wrong").await?;
            }
            job.wait_for::<String>("approve", Duration::ZERO).await?;
            call(job, "receipt").await
        }
        "decision" => {
            call(job, "ask").await?;
            let winner = decide(job).await?;
            call(job, &winner.value::<String>()?).await?;
            marked(job, job.wait_for::<String>("go", DAY)).await?;
            call(job, &format!("final-{}", winner.name)).await
        }
        "deadline" => {
            let first = job
                .race("first")
                .step("hang", |id| outside(job, "hang", id))
                .timeout(MOMENT);
            if marked(job, first).await?.is_none() {
                call(job, "timeout").await?;
            }
            let second = job
                .race("second")
                .signal("stop")
                .step("quick", |id| outside(job, "quick", id));
            let winner = marked(job, second).await?.ok_or("it has no timeout")?;
            job.sleep("pause", MOMENT).await?;
            call(job, &format!("won-{}", winner.value::<String>()?)).await
        }
        "beside" => {
            let notify = async {
                step(job, "ask").await?;
                step(job, "remind").await
            };
            tokio::try_join!(marked(job, job.wait_for::<String>("go", DAY)), notify)?;
            call(job, "receipt").await
        }
        "stream" => {
            for _ in 0..2 {
                match marked(job, job.next_event::<String>("item", DAY)).await? {
                    Some(event) if event != "end" => call(job, &event).await?,
                    _ => return Ok(()),
                }
            }
            start(job, "stream").await
        }
        "aborted" => {
            call(job, "reserve").await?;
            call(job, "ship").await
        }
        "parent" => {
            marked(job, start(job, "child")).await?;
            match marked(
                job,
                job.wait_for_job::<u8>("join", "flow", job.key().clone(), "child"),
            )
            .await?
            {
                JobOutcome::Succeeded(result) => call(job, &format!("got-{result}")).await,
                other => Err(GiveUp::new(format!("{other:?}")).into()),
            }
        }
        _ => {
            call(job, "child").await?;
            marked(job, job.set_result(&7)).await
        }
    }
}

async fn fail(job: &Flow, name: &str, delay: Duration) -> Result {
    let action = |_| async move {
        funk_cluster::node::runtime::Environment::current()
            .sleep(delay)
            .await;
        Err(name.to_owned())
    };
    job.step(name, action).await
}

async fn start(job: &Flow, name: &str) -> Result {
    let started = job.update_once("start", |flow| {
        flow.start_job(name);
        Ok(())
    });
    started.await
}

/// Calls the outside service, with `id` as the idempotency key.
async fn outside(job: &Flow, name: &str, id: String) -> Result<String> {
    let port: u16 = std::env::var("OUTSIDE")?.parse()?;
    let mut stream = tokio::net::TcpStream::connect((std::net::Ipv4Addr::LOCALHOST, port)).await?;
    let key = str::from_utf8(job.key())?;
    stream
        .write_all(format!("GET /{key}/{name}/{id} HTTP/1.0\r\n\r\n").as_bytes())
        .await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    match response.split(' ').nth(1).unwrap_or_default().parse()? {
        200 => Ok(name.to_owned()),
        status => Err(Declined { status }.into()),
    }
}

fn is_declined<T>(result: Result<T>) -> Result<bool> {
    match result {
        Err(error) if matches!(error.downcast_ref(), Some(Declined { status: 402 })) => Ok(true),
        other => other.map(|_| false),
    }
}

/// Lets the test crash the nodes after a commit.
async fn marked<T, E: Into<BoxError>>(
    job: &Flow,
    operation: impl IntoFuture<Output = std::result::Result<T, E>>,
) -> Result<T> {
    let result = operation.await.map_err(Into::into)?;
    outside(job, "point", String::new()).await?;
    Ok(result)
}

async fn step(job: &Flow, name: &str) -> Result<String> {
    job.step(name, |id| outside(job, name, id)).await
}

async fn call(job: &Flow, name: &str) -> Result {
    marked(job, step(job, name)).await.map(drop)
}

fn policy(attempts: u32) -> RetryPolicy {
    RetryPolicy::default()
        .attempts(attempts)
        .backoff(MOMENT)
        .max_backoff(MOMENT)
}

async fn retried(job: &Flow, name: &str, attempts: u32) -> Result<String> {
    job.step_with(name, policy(attempts), |id| outside(job, name, id))
        .await
}

/// It does not take the entity, whose lock the job needs.
async fn result(
    State(client): State<EntityClient>,
    Path((key, job)): Path<(String, String)>,
) -> std::result::Result<String, Error> {
    Ok(
        match client
            .job_outcome("flow", key, &job, Duration::from_secs(3))
            .await?
        {
            JobOutcome::Succeeded(text) | JobOutcome::Failed(text) => text,
            JobOutcome::Running => "running".to_owned(),
            _ => "no result".to_owned(),
        },
    )
}

async fn order(
    mut flow: Entity<Vec<String>>,
    Path((_, job, verb, name)): Path<(String, String, String, String)>,
) -> std::result::Result<String, Error> {
    let mut reply = true;
    match &*verb {
        "start" => flow.start_job_with(&job, policy(name.parse().unwrap_or(1))),
        "ensure" => flow.ensure_job(&job),
        "abort" => reply = flow.abort_job(&job, "no longer wanted").await?,
        "has" => reply = flow.has_job(&job),
        "signal" => reply = flow.signal_job(&job, &name, &name).await?.is_accepted(),
        "event" => reply = flow.send_event(&job, "item", &name).await?.is_accepted(),
        _ => {
            return flow
                .take_unread_signals(&job)
                .await?
                .iter()
                .map(Named::value::<String>)
                .collect();
        }
    }
    Ok(reply.to_string())
}

#[tokio::main]
async fn main() -> std::process::ExitCode {
    let flows = Kind::new("flow")
        .strict_jobs()
        .on_job(run)
        .on_job_failed(compensate)
        .step_error::<Declined>("declined");
    let app = App::from_fn(key::path_segment(1), |cluster| {
        Router::new()
            .route("/flows/{key}/{job}/result/-", get(result))
            .route("/flows/{key}/{job}/{verb}/{name}", post(order))
            .with_state(cluster.into())
    });
    app.kind(flows).run().await
}
