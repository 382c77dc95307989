//! The workers of `funk call`. Each makes one call at a time, at a limited rate if one is given.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use funk::runtime::Environment;
use funk::{Answer, CallError, Client, Request, ShardId, Signals};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::CallArgs;
use super::report::{Outcome, Record, Report};
use crate::INTERRUPTED;
use crate::counter::protocol::{self, GET, INCREMENT, Refusal, replica};
use crate::failure::Failure;

/// Backoff before a call that the service did not execute is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(5);

/// What the workers share.
struct Load {
    arguments: CallArgs,
    client: Client,
    environment: Environment,
    report: Arc<Report>,
    /// Distinguishes this process's increments from all others.
    run: u64,
    begin: Duration,
    next: AtomicU64,
    end: watch::Sender<End>,
    /// A call was not made, or its outcome could not be printed.
    is_cut_off: AtomicBool,
}

/// Whether the load was told to stop early, and how.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum End {
    No,
    /// Calls in flight are completed.
    Soon,
    /// Calls in flight are abandoned.
    Now,
}

/// One call that is to be made.
struct Call {
    key: String,
    is_get: bool,
    id: Option<String>,
}

pub(super) async fn run(arguments: CallArgs) -> Result<u8, Failure> {
    let mut signals = Signals::new()
        .map_err(|error| Failure::error(format!("cannot listen for signals: {error}")))?;
    let (client, _) = arguments.client.start(&arguments.connect)?;
    let environment = Environment::current();
    let is_single = arguments.count.unwrap_or(1) == 1 && arguments.seconds.is_none();
    let report = Arc::new(Report::new(arguments.json, is_single));
    let load = Arc::new(Load {
        client: client.clone(),
        report: report.clone(),
        run: rand::random(),
        begin: environment.monotonic(),
        next: AtomicU64::new(0),
        end: watch::Sender::new(End::No),
        is_cut_off: AtomicBool::new(false),
        environment,
        arguments,
    });
    let mut workers = JoinSet::new();
    for _ in 0..load.arguments.concurrency {
        workers.spawn(work(load.clone()));
    }
    let mut was_told = false;
    loop {
        tokio::select! {
            biased;
            ended = workers.join_next() => match ended {
                None => break,
                Some(Ok(())) => {}
                // A panic has been printed; the worker's call is missing from the count.
                Some(Err(_)) => load.is_cut_off.store(true, Ordering::Relaxed),
            },
            () = signals.next() => {
                load.end(if was_told { End::Now } else { End::Soon });
                was_told = true;
            }
        }
    }
    let span = load.environment.monotonic() - load.begin;
    client.close().await;
    let status = report.finish(span)?;
    if load.is_cut_off.load(Ordering::Relaxed) {
        let status = if status == 0 { INTERRUPTED } else { status };
        let reason = "interrupted before all calls were made and their outcomes printed";
        return Err(Failure::new(status, reason));
    }
    Ok(status)
}

async fn work(load: Arc<Load>) {
    let mut rng = ChaCha8Rng::from_seed(rand::random());
    let mut end = load.end.subscribe();
    while let Some(number) = load.next_call().await {
        let call = load.draw(number, &mut rng);
        let record = load.make(call, &mut end).await;
        if !load
            .report
            .record_call(&record, |error| load.arguments.client.explain(error))
        {
            // The output has no reader any more.
            load.is_cut_off.store(true, Ordering::Relaxed);
            load.end(End::Soon);
        }
    }
}

impl Call {
    fn without_answer(&self, may_be_executed: bool, error: CallError) -> Outcome {
        // Whether a get was executed makes no difference.
        match may_be_executed && !self.is_get {
            true => Outcome::Ambiguous(error),
            false => Outcome::Failed(error),
        }
    }
}

impl Load {
    /// Waits until another call is due; `None`: there is none.
    async fn next_call(&self) -> Option<u64> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let most = match (self.arguments.count, self.arguments.seconds) {
            (Some(count), _) => count,
            (None, Some(_)) => u64::MAX,
            (None, None) => 1,
        };
        if number >= most {
            return None;
        }
        if let Some(rate) = self.arguments.rate {
            let due = Duration::from_secs_f64(number as f64 / rate);
            self.wait_until(due).await;
        }
        let is_late = self
            .arguments
            .seconds
            .is_some_and(|span| self.elapsed() >= span);
        if !is_late && self.is_over() {
            self.is_cut_off.store(true, Ordering::Relaxed);
            return None;
        }
        (!is_late).then_some(number)
    }

    /// Waits until the given time after the start, polling meanwhile whether the load has stopped.
    async fn wait_until(&self, due: Duration) {
        const POLL_INTERVAL: Duration = Duration::from_millis(100);
        let due = due.min(self.arguments.seconds.unwrap_or(Duration::MAX));
        while !self.is_over() {
            let left = due.saturating_sub(self.elapsed());
            if left.is_zero() {
                return;
            }
            self.environment.sleep(left.min(POLL_INTERVAL)).await;
        }
    }

    fn elapsed(&self) -> Duration {
        self.environment.monotonic() - self.begin
    }

    fn end(&self, end: End) {
        self.end.send_modify(|known| *known = end.max(*known));
    }

    fn is_over(&self) -> bool {
        *self.end.borrow() != End::No
    }

    fn draw(&self, number: u64, rng: &mut ChaCha8Rng) -> Call {
        let key = match self.arguments.keys {
            Some(keys) => {
                let at = match self.arguments.in_turn {
                    true => number % u64::from(keys),
                    false => rng.random_range(0..u64::from(keys)),
                };
                format!("{}-{at}", self.arguments.key)
            }
            None => self.arguments.key.clone(),
        };
        let is_get = rng.random_bool(self.arguments.gets());
        let has_id = !is_get && self.arguments.idempotent;
        Call {
            key,
            is_get,
            id: has_id.then(|| format!("{:016x}-{number}", self.run)),
        }
    }

    async fn make(&self, call: Call, end: &mut watch::Receiver<End>) -> Record {
        let start = self.environment.monotonic();
        let mut attempts = 0;
        let outcome = tokio::select! {
            biased;
            outcome = self.ask(&call, start, &mut attempts) => outcome,
            _ = end.wait_for(|end| *end == End::Now) => {
                let reason = "this program was stopped before it was answered";
                call.without_answer(true, CallError::Ambiguous(reason.to_owned()))
            }
        };
        Record {
            start,
            end: self.environment.monotonic(),
            key: call.key,
            is_get: call.is_get,
            id: call.id,
            outcome,
            attempts,
        }
    }

    /// Sends the request until its outcome is final. Retries if the service reports that it did not execute the request, as the
    /// client does when no service received it.
    async fn ask(&self, call: &Call, start: Duration, attempts: &mut u32) -> Outcome {
        let may_repeat = call.is_get || call.id.is_some();
        let mut perhaps_executed = false;
        loop {
            let elapsed = self.environment.monotonic() - start;
            let time_left = self.arguments.deadline.saturating_sub(elapsed);
            let (result, made) = self
                .client
                .call_counting(self.request(call, time_left))
                .await;
            *attempts += made;
            let error = match result {
                Ok(answer) => return answered(answer),
                Err(error) => error,
            };
            let refusal = match &error {
                CallError::Service(refusal) => Refusal::decode(refusal),
                _ => None,
            };
            let error = match refusal {
                None | Some(Refusal::BadRequest) => error,
                Some(Refusal::Ambiguous) if !may_repeat => CallError::Ambiguous(
                    "the owner does not know whether the increment was written to the log"
                        .to_owned(),
                ),
                Some(refusal) => {
                    // A request that was sent more than once, here or by a forwarding node, may still have been executed.
                    perhaps_executed |= refusal == Refusal::Ambiguous || call.id.is_some();
                    if time_left > RETRY_BACKOFF {
                        self.environment.sleep(RETRY_BACKOFF).await;
                        continue;
                    }
                    CallError::Deadline {
                        waited_for: "an owner that can write to the log".to_owned(),
                    }
                }
            };
            let is_ambiguous = matches!(error, CallError::Ambiguous(_))
                || (perhaps_executed && error.is_retryable());
            return call.without_answer(is_ambiguous, error);
        }
    }

    fn request(&self, call: &Call, deadline: Duration) -> Request {
        let key = call.key.clone();
        let request = match (&call.id, call.is_get) {
            (_, true) if let Some(shard) = self.arguments.replica => {
                Request::shard(ShardId(shard), replica(&key)).idempotent()
            }
            (_, true) => Request::key(key, GET).idempotent(),
            (Some(id), false) => Request::key(key, protocol::increment(id)).idempotent(),
            (None, false) => Request::key(key, INCREMENT),
        };
        request.deadline(deadline)
    }
}

fn answered(answer: Answer) -> Outcome {
    match protocol::decode(&answer.body) {
        Some(value) => Outcome::Ok {
            owner: answer.owner,
            shard: answer.shard,
            epoch: answer.epoch,
            value,
        },
        None => Outcome::Failed(CallError::Service(answer.body)),
    }
}
