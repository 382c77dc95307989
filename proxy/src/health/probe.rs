//! One check of the program's health.

use std::io;
use std::time::{Duration, Instant};

use funk_http::Body;
use http::{Method, Request};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::HealthArgs;
use crate::mutants::{Mutant, mutated};
use crate::upstream::Upstream;
use crate::upstream::health::Fault;

/// Timeout of `--ready` in a program that is not busy, and how long the program may be silent before it is sent a request of the proxy's own.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a probe that waits checks for responses to other requests.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// What an HTTP/2 client sends first, with empty settings (RFC 9113, section 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

pub(super) struct Prober {
    pub(super) program: Upstream,
    pub(super) arguments: HealthArgs,
    /// The longest that a request may take.
    pub(super) deadline: Duration,
}

impl Prober {
    /// Without `--ready`, a program that already accepts connections is presumed healthy until it is found to hang.
    pub(super) async fn first_probe(&self) -> Result<(), Fault> {
        if self.arguments.ready.is_none()
            && let Ok(connected) = timeout(PROBE_TIMEOUT, self.program.connect()).await
        {
            return connected.map(drop).map_err(down);
        }
        self.probe(None).await
    }

    /// `before` is the result of the previous probe.
    pub(super) async fn probe(&self, before: Option<&Fault>) -> Result<(), Fault> {
        match &self.arguments.ready {
            Some(hook) => self.call_ready(hook).await?,
            None => {
                self.check_liveness(matches!(before, Some(Fault::Hangs(_))))
                    .await?
            }
        }
        let up_to_date = self.program.acquired.comes_up_to_date(&self.program).await;
        up_to_date.map_err(Fault::NotReady)
    }

    async fn call_ready(&self, hook: &str) -> Result<(), Fault> {
        let health = &self.program.health;
        let call = async {
            let mut connection = self.program.open(hook).await.map_err(down)?;
            let reply = connection.call(None).await;
            health.record_response();
            reply
                .and_then(|reply| reply.result)
                .map_err(Fault::NotReady)
        };
        let (limit, started) = (self.arguments.hang_timeout, Instant::now());
        // Rule Q7: the probe may be waiting in the same queue as the requests.
        let is_late = async {
            sleep(PROBE_TIMEOUT).await;
            while health.is_busy(limit / 2)
                && !mutated(Mutant::BusyProgramUnready)
                && started.elapsed() < limit.max(self.deadline)
            {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            result = call => result,
            () = is_late => Err(match health.traffic().reacted_at.elapsed() >= limit {
                true => Fault::Hangs(limit),
                false => Fault::NotReady(format!("{hook} did not respond within {PROBE_TIMEOUT:?}")),
            }),
        }
    }

    /// Sends no request unless the program seems stuck, so that a healthy program's handlers and access log see nothing.
    async fn check_liveness(&self, did_hang: bool) -> Result<(), Fault> {
        let (health, started) = (&self.program.health, Instant::now());
        let awaited_since = health.traffic().awaited_since;
        let seems_stuck =
            did_hang || awaited_since.is_some_and(|since| since.elapsed() >= PROBE_TIMEOUT);
        let closed = timeout(PROBE_TIMEOUT, self.closes_connection()).await;
        let may_be_stopped = closed.is_err();
        let limit = match closed {
            Ok(closed) if closed.is_err() || !seems_stuck => return closed,
            // The process runs. It may hold every request, this probe's too, for as long as a request may take.
            Ok(_) => self.arguments.hang_timeout.max(self.deadline),
            Err(_) => self.arguments.hang_timeout,
        };
        let other_response = async {
            while health.traffic().reacted_at <= started {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            responded = self.responds() => responded,
            () = other_response => Ok(()),
            true = self.greets_in_http2(), if may_be_stopped => Ok(()),
            () = sleep(limit.saturating_sub(started.elapsed()).max(PROBE_TIMEOUT)) => Err(Fault::Hangs(limit)),
        }
    }

    /// Finds out whether the program's free workers [can be probed](crate::upstream::health::Health::can_probe_workers).
    pub(super) async fn try_probing_workers(&self) {
        if !self.program.health.can_probe_workers() {
            let _ = timeout(PROBE_TIMEOUT, self.program.closes_connection()).await;
        }
    }

    async fn closes_connection(&self) -> Result<(), Fault> {
        match self.program.closes_connection().await {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => std::future::pending().await,
            closed => closed.map_err(down),
        }
    }

    /// Whether the program reacts to the start of an HTTP/2 connection. A gRPC server may ignore everything else.
    async fn greets_in_http2(&self) -> bool {
        let Ok(mut stream) = self.program.connect().await else {
            return false;
        };
        stream.write_all(HTTP2_PREFACE).await.is_ok() && stream.read_u8().await.is_ok()
    }

    /// Sends `OPTIONS /`, which has no effect and passes through the program's handlers. Any status counts.
    async fn responds(&self) -> Result<(), Fault> {
        let (mut head, body) = Request::new(Body::default()).into_parts();
        head.method = Method::OPTIONS;
        if self
            .program
            .client
            .send(&mut head, body, Default::default())
            .await
            .is_err()
        {
            // Either it rejects such requests, or it has exited.
            self.closes_connection().await?;
        }
        self.program.health.record_response();
        Ok(())
    }
}

fn down(error: io::Error) -> Fault {
    Fault::Down(error.to_string())
}
