//! The drill `burst`: much work becomes due at once on one node, beside requests and other work (rules E32 and E39).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use funk::runtime::Environment;
use funk::typed::Message;
use funk_state::limits::MAX_JOBS;
use funk_state::{BoxError, Entity, EntityClient, Job, Kind};
use futures_util::future::{join_all, try_join_all};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::now;
use crate::stack::plan_swarm::ms;
use crate::stack::record::Shared;
use crate::stack::world::{Failure, World};

/// Several times what one scan returns.
const SIZE: usize = 28 * MAX_JOBS;
/// What each handler takes of the one worker that all share, like a processor.
const WORK: Duration = Duration::from_millis(2);
/// How long the handlers of [`Shape::Waiting`] wait, without that worker.
const WAIT: Duration = Duration::from_millis(200);
/// Enough to create the entities before their work is due.
const PREPARATION: Duration = Duration::from_secs(2);
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// How long after the start of the burst the other work is ordered.
const PROBE_AFTER: Duration = Duration::from_millis(500);
const MAX_LATENESS: Duration = Duration::from_secs(1);
/// How long a request may wait for the worker. Behind 256 handlers it would wait for half a second.
const MAX_REQUEST_WAIT: Duration = Duration::from_millis(250);
/// Rule E32 promises 8 handlers in each 50 ms, however slow the store and the requests are.
const MAX_DURATION: Duration = Duration::from_secs(12);
const DEADLINE: Duration = Duration::from_secs(10);

/// The names of timers, jobs and messages.
const BURST: &str = "burst";
const WAITS: &str = "waits";
const STARTS_JOBS: &str = "starts jobs";
const PROBES: [&str; 3] = ["timer", "message", "job"];

/// What a burst consists of.
#[derive(Clone, Copy, Debug)]
enum Shape {
    Timers,
    /// To 64 entities, or each to another.
    Messages {
        keys: usize,
    },
    Jobs,
    /// Timers whose handlers only wait.
    Waiting,
}

const SHAPES: [Shape; 5] = [
    Shape::Timers,
    Shape::Messages { keys: 64 },
    Shape::Messages { keys: SIZE },
    Shape::Jobs,
    Shape::Waiting,
];

/// What the handlers have seen.
#[derive(Debug, Default)]
pub(super) struct Observations {
    handled: usize,
    longest_request_wait: Duration,
    /// When each probe was due, and when it began.
    probes: BTreeMap<String, (Duration, Option<Duration>)>,
}

/// Times are those of the simulation.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Chore {
    Request,
    /// The body of a durable message.
    Work(String),
    SetTimer(String, Duration),
    Send(Vec<String>, String, Duration),
    StartJob(String),
}

impl Message for Chore {
    type Reply = ();
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Worker(u64);

#[derive(Clone)]
struct Handlers {
    shared: Shared,
    worker: Arc<Semaphore>,
}

impl Handlers {
    /// Returns how long it has waited for the worker.
    async fn use_worker(&self) -> Duration {
        let begun = now();
        let _permit = self.worker.acquire().await;
        let waited = now() - begun;
        Environment::current().sleep(WORK).await;
        waited
    }

    fn observe(&self, change: impl FnOnce(&mut Observations)) {
        change(&mut self.shared.lock().entities.burst);
    }

    fn expect_probe(&self, name: &str, at: Duration) {
        if PROBES.contains(&name) {
            self.observe(|seen| _ = seen.probes.insert(name.to_owned(), (at.max(now()), None)));
        }
    }

    async fn work(&self, name: &str) {
        if PROBES.contains(&name) {
            return self.observe(|seen| {
                let (_, begun) = seen.probes.entry(name.to_owned()).or_default();
                begun.get_or_insert(now());
            });
        }
        match name {
            WAITS => Environment::current().sleep(WAIT).await,
            _ => drop(self.use_worker().await),
        }
        self.observe(|seen| seen.handled += 1);
    }

    async fn obey(self, mut entity: Entity<Worker>, chore: Chore) {
        entity.0 += 1;
        match chore {
            Chore::Request => {
                let waited = self.use_worker().await;
                self.observe(|seen| {
                    seen.longest_request_wait = seen.longest_request_wait.max(waited);
                });
            }
            Chore::Work(name) => self.work(&name).await,
            Chore::SetTimer(name, at) => {
                self.expect_probe(&name, at);
                entity.set_timer(&name, at.saturating_sub(now()));
            }
            Chore::Send(keys, name, at) => {
                self.expect_probe(&name, at);
                for key in keys {
                    match at.checked_sub(now()) {
                        Some(delay) => entity.send_after(delay, key, Chore::Work(name.clone())),
                        None => entity.send(key, Chore::Work(name.clone())),
                    }
                }
            }
            Chore::StartJob(name) => {
                self.expect_probe(&name, now());
                entity.start_job(&name);
            }
        }
    }

    async fn fire(self, mut entity: Entity<Worker>, name: String) -> Result<(), BoxError> {
        match name.as_str() {
            STARTS_JOBS => (0..MAX_JOBS).for_each(|n| entity.start_job(&format!("{BURST} {n}"))),
            _ => self.work(&name).await,
        }
        Ok(())
    }

    async fn run_job(self, job: Job<Worker>) -> Result<(), BoxError> {
        self.work(job.name()).await;
        Ok(())
    }
}

pub(super) fn kind(shared: Shared) -> Kind<Worker> {
    let worker = Arc::new(Semaphore::new(1));
    let handlers = Handlers { shared, worker };
    let (for_timers, for_jobs) = (handlers.clone(), handlers.clone());
    Kind::new("worker")
        .on(move |entity, chore| handlers.clone().obey(entity, chore))
        .on_timer(move |entity, name| for_timers.clone().fire(entity, name))
        .on_job(move |job| for_jobs.clone().run_job(job))
}

impl Shape {
    /// The requests that make the burst due at this time.
    fn chores(self, keys: &[String], at: Duration) -> Vec<(String, Chore)> {
        let set_timers = |name: &str, count: usize| {
            let chore = |key: &String| (key.clone(), Chore::SetTimer(name.to_owned(), at));
            keys[..count].iter().map(chore).collect()
        };
        match self {
            Self::Timers => set_timers(BURST, SIZE),
            Self::Waiting => set_timers(WAITS, SIZE),
            Self::Jobs => set_timers(STARTS_JOBS, SIZE / MAX_JOBS),
            Self::Messages { keys: count } => {
                let receivers = Vec::from_iter(keys[..count].iter().cycle().take(SIZE).cloned());
                let chore = |to: &[String]| Chore::Send(to.to_vec(), BURST.to_owned(), at);
                let senders = keys.iter().cloned();
                senders.zip(receivers.chunks(256).map(chore)).collect()
            }
        }
    }
}

/// Sends requests until the burst has ended, and orders the probes meanwhile. Returns the first error.
async fn drive(
    client: EntityClient,
    shared: Shared,
    mut keys: Vec<String>,
    shape: Shape,
    at: Duration,
) -> Result<(), funk_state::Error> {
    let environment = Environment::current();
    let ask =
        |(key, chore): (String, Chore)| client.ask(key, chore).deadline(DEADLINE).into_future();
    let [quiet, timer, sender, receiver, job] =
        [(); 5].map(|()| keys.pop().expect("there are spare keys"));
    let requests = async {
        while shared.lock().entities.burst.handled < SIZE && now() < at + MAX_DURATION {
            ask((quiet.clone(), Chore::Request)).await?;
            environment.sleep(REQUEST_INTERVAL).await;
        }
        Ok(())
    };
    let work = async {
        for chores in shape.chores(&keys, at).chunks(256) {
            try_join_all(chores.iter().cloned().map(ask)).await?;
        }
        let wait = (at + PROBE_AFTER).saturating_sub(now());
        environment.sleep(wait).await;
        let [of_timer, of_message, of_job] = PROBES.map(str::to_owned);
        let probes = [
            (timer, Chore::SetTimer(of_timer, now() + ms(300))),
            (
                sender,
                Chore::Send(vec![receiver], of_message, Duration::ZERO),
            ),
            (job, Chore::StartJob(of_job)),
        ];
        let replies = join_all(probes.map(ask)).await;
        environment.sleep(2 * MAX_LATENESS).await;
        replies.into_iter().collect::<Result<(), _>>()
    };
    futures_util::future::try_join(requests, work)
        .await
        .map(drop)
}

impl World {
    /// All keys are in one shard, and so on one node.
    pub(super) fn release_burst(&mut self) -> Result<(), Failure> {
        let shape = SHAPES[self.plan.seed as usize % SHAPES.len()];
        let keys = self.keys_of(0, "worker").take(SIZE + 5).collect();
        let (at, shared) = (self.sim.elapsed() + PREPARATION, self.shared.clone());
        let patience = PREPARATION + MAX_DURATION + DEADLINE;
        let driven = self.ask(self.there()[0], patience, move |cluster| {
            drive(cluster.into(), shared, keys, shape, at)
        })?;
        self.expect("I8", matches!(driven, Some(Ok(()))), || {
            format!("a request beside a burst of {shape:?} has failed: {driven:?}")
        })?;
        self.reach("drills with a burst");
        let seen = std::mem::take(&mut self.shared.lock().entities.burst);
        for name in PROBES {
            let (due, begun) = seen.probes.get(name).copied().unwrap_or_default();
            let lateness = begun.map(|begun| begun.saturating_sub(due));
            let is_on_time = lateness.is_some_and(|lateness| lateness <= MAX_LATENESS);
            self.expect("E39", is_on_time, || {
                let lateness =
                    lateness.map_or("not at all".to_owned(), |by| format!("{by:?} late"));
                format!("in a burst of {shape:?}, another {name} begins {lateness}")
            })?;
        }
        let waited = seen.longest_request_wait;
        self.expect("E32", waited <= MAX_REQUEST_WAIT, || {
            format!("in a burst of {shape:?}, a request waits {waited:?} for the worker")
        })?;
        self.expect("E32", seen.handled >= SIZE, || {
            let handled = seen.handled;
            format!("of {SIZE} {shape:?}, only {handled} are handled within {MAX_DURATION:?}")
        })
    }
}
