//! Retries the requests to a bucket that is throttling or down: rule A9.

use std::io::{self, ErrorKind};
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use funk::internal::{Backoff, lock};
use funk::runtime::Environment;
use funk::time::Time;

use crate::mutants::{Mutant, mutated};

/// How long one request is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(600);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(4));
/// The time between two reports of an outage, however many requests wait.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

type Reporter = Box<dyn Fn(String) + Send + Sync>;

pub(super) struct Retries {
    /// Until the bucket has responded, a failure more likely means a wrong address than an outage.
    has_responded: AtomicBool,
    reported_at: Mutex<Option<Time>>,
    report: Reporter,
}

fn is_transient(error: &io::Error) -> bool {
    use ErrorKind::*;
    matches!(
        error.kind(),
        ResourceBusy
            | TimedOut
            | Interrupted
            | ConnectionRefused
            | ConnectionReset
            | ConnectionAborted
            | HostUnreachable
            | NetworkUnreachable
            | StaleNetworkFileHandle
    )
}

impl Retries {
    pub(super) fn new(report: Reporter) -> Self {
        Self {
            has_responded: AtomicBool::new(false),
            reported_at: Mutex::new(None),
            report,
        }
    }

    pub(super) async fn send<T, F>(&self, mut request: impl FnMut() -> F) -> io::Result<T>
    where
        F: Future<Output = io::Result<T>>,
    {
        let environment = Environment::current();
        let (mut failing_since, mut backoff) = (None, BACKOFF.first);
        loop {
            let error = match request().await {
                Ok(response) => {
                    self.has_responded.store(true, Relaxed);
                    return Ok(response);
                }
                Err(error) => error,
            };
            if error.kind() == ErrorKind::ResourceBusy {
                self.has_responded.store(true, Relaxed);
            }
            if !is_transient(&error)
                || !self.has_responded.load(Relaxed)
                || mutated(Mutant::BucketNotRetried)
            {
                return Err(error);
            }
            let now = environment.now();
            let waited = now.since(*failing_since.get_or_insert(now));
            if waited >= RETRY_TIMEOUT {
                let text = format!("{error}, for {} minutes now", waited.as_secs() / 60);
                return Err(io::Error::new(error.kind(), text));
            }
            if self.take_turn_to_report(now) {
                (self.report)(format!(
                    "waiting for the archive's storage ({} s so far): {error}",
                    waited.as_secs()
                ));
            }
            environment.sleep(environment.jittered(backoff)).await;
            backoff = BACKOFF.after(backoff);
        }
    }

    fn take_turn_to_report(&self, now: Time) -> bool {
        let mut reported_at = lock(&self.reported_at);
        reported_at.take_if(|at| now.since(*at) >= REPORT_INTERVAL);
        let is_due = reported_at.is_none();
        reported_at.get_or_insert(now);
        is_due
    }
}
