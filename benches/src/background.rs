//! The `App` that `.ci/full load` measures. `testing/suites/load/background.mjs` is the same program for the proxy.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::Router;
use axum::body::Bytes;
use axum::http::StatusCode;
use axum::routing::{get, post};
use funk::typed::Message;
use funk_cluster::{App, BoxError, Entity, Job, Kind, Repeat, key};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

/// The name of the work that is only counted.
const BURST: &str = "burst";
/// The name of the repeating timer, whose handler waits.
const STEADY: &str = "steady";
const STEADY_WAIT: Duration = Duration::from_millis(200);
const STEADY_INTERVAL: Duration = Duration::from_secs(5);
/// The name of the requests and messages that need one of a few workers, like the connections to a database.
const POOLED: &str = "pooled";
const POOLED_WORK: Duration = Duration::from_millis(40);
static WORKERS: Semaphore = Semaphore::const_new(4);

/// What the handlers of this node have seen. Times are milliseconds since 1970.
#[derive(Serialize)]
struct Stats {
    handled: u64,
    last: u64,
    /// For each other name, when its work was due and when it began.
    begun: BTreeMap<String, Vec<[u64; 2]>>,
}

static STATS: Mutex<Stats> = Mutex::new(Stats {
    handled: 0,
    last: 0,
    begun: BTreeMap::new(),
});

fn stats() -> MutexGuard<'static, Stats> {
    STATS.lock().unwrap_or_else(PoisonError::into_inner)
}

fn millis(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_millis() as u64
}

fn record(name: &str, due: u64) {
    let (now, mut stats) = (millis(SystemTime::now()), stats());
    if name != BURST && name != POOLED {
        return stats.begun.entry(name.into()).or_default().push([due, now]);
    }
    (stats.handled, stats.last) = (stats.handled + 1, now);
}

async fn use_worker() {
    let _permit = WORKERS.acquire().await;
    tokio::time::sleep(POOLED_WORK).await;
}

#[derive(Serialize, Deserialize)]
struct Note {
    name: String,
    at: u64,
}

impl Message for Note {
    type Reply = ();
}

/// What a request asks for, beside its increment.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Order {
    name: String,
    at: u64,
    send: Vec<String>,
    timer: bool,
    job: bool,
}

async fn obey(mut counter: Entity<u64>, body: Bytes) -> StatusCode {
    let Ok(order) = serde_json::from_slice::<Order>(&body) else {
        return StatusCode::BAD_REQUEST;
    };
    let Order { name, at, .. } = order;
    if name == POOLED && order.send.is_empty() {
        use_worker().await;
    }
    let time = UNIX_EPOCH + Duration::from_millis(at);
    for key in order.send {
        let name = name.clone();
        match time.duration_since(SystemTime::now()) {
            Ok(delay) => counter.send_after(delay, key, Note { name, at }),
            Err(_) => counter.send(key, Note { name, at }),
        }
    }
    if order.timer && name == STEADY {
        counter.set_repeating_timer(STEADY, Repeat::every(STEADY_INTERVAL));
    } else if order.timer {
        counter.set_timer_at(&name, time);
    }
    if order.job {
        counter.start_job(&format!("{name}:{at}"));
    }
    *counter += 1;
    StatusCode::OK
}

async fn fire(mut counter: Entity<u64>, name: String) -> Result<(), BoxError> {
    record(&name, counter.planned_time().map_or(0, millis));
    if name == STEADY {
        tokio::time::sleep(STEADY_WAIT).await;
    }
    *counter += 1;
    Ok(())
}

async fn run_job(job: Job<u64>) -> Result<(), BoxError> {
    let (name, at) = job.name().split_once(':').ok_or("the job has no time")?;
    record(name, at.parse()?);
    Ok(())
}

/// Runs a node with the settings of the environment.
pub(crate) async fn run() -> ExitCode {
    let routes = Router::new().route("/counters/{key}", post(obey)).route(
        "/stats",
        get(async || serde_json::to_string(&*stats()).unwrap_or_default()),
    );
    let receive = async |mut counter: Entity<u64>, note: Note| {
        if note.name == POOLED {
            use_worker().await;
        }
        record(&note.name, note.at);
        *counter += 1;
    };
    let kind = Kind::new("counter").on(receive);
    let app = App::new(key::path_segment(1), routes);
    app.kind(kind.on_timer(fire).on_job(run_job)).run().await
}
