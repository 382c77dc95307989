//! Admission control for handshakes that peers begin.
//!
//! A handshake costs far more processor time than a ping or a call, and its first packet can come from a forged address. So
//! attempts wait in a bounded queue and start one at a time, with pauses for established connections. An attempt that finds no
//! room is ignored: its peer retransmits with backoff.

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use super::*;
use crate::certificates::tls::MAX_INCOMING;

/// Attempts that are queued or in progress. Quinn needs room for more, to offer us those that get a retry.
const MAX_ATTEMPTS: usize = MAX_INCOMING / 2;
/// Attempts among them from addresses that are not validated. Further ones get a QUIC retry, which costs a real peer one round
/// trip, and us no state.
const MAX_UNVALIDATED: usize = 64;
/// Handshakes in progress. Bounds the work that arrives at once if all their peers answer together.
const MAX_IN_PROGRESS: usize = 256;
/// After starting handshakes for this long, or handling this many attempts, the others get their turn.
const WORK_SLICE: Duration = Duration::from_millis(1);
const ATTEMPTS_PER_TURN: usize = 32;
/// The pause is so many times the slice. Finishing a handshake, which takes about twice as long as starting it, falls into it.
const PAUSE_FACTOR: u32 = 4;
/// Longest pause: a slice also looks long when the thread was preempted.
const MAX_PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct Handshakes {
    attempts: Arc<Semaphore>,
    unvalidated: Arc<Semaphore>,
    in_progress: Semaphore,
    /// Time spent starting handshakes since the last pause. Its holder is the one that may start.
    worked: tokio::sync::Mutex<Duration>,
}

impl Handshakes {
    pub(super) fn new() -> Self {
        Self {
            attempts: Arc::new(Semaphore::new(MAX_ATTEMPTS)),
            unvalidated: Arc::new(Semaphore::new(MAX_UNVALIDATED)),
            in_progress: Semaphore::new(MAX_IN_PROGRESS),
            worked: tokio::sync::Mutex::default(),
        }
    }
}

impl Endpoint {
    pub(super) async fn accept(self: Arc<Self>) {
        loop {
            for _ in 0..ATTEMPTS_PER_TURN {
                match self.quic.accept().await {
                    Some(incoming) => self.enqueue(incoming),
                    None => return,
                }
            }
            // Quinn's `accept` never yields while attempts are waiting.
            tokio::task::yield_now().await;
        }
    }

    fn enqueue(self: &Arc<Self>, incoming: quinn::Incoming) {
        let take = |slots: &Arc<Semaphore>| slots.clone().try_acquire_owned().ok();
        let mut unvalidated = None;
        if !incoming.remote_address_validated() {
            unvalidated = take(&self.handshakes.unvalidated);
            if unvalidated.is_none() {
                // Always allowed for an address that is not validated.
                let _ = incoming.retry();
                return;
            }
        }
        let Some(attempt) = take(&self.handshakes.attempts) else {
            return self.shed(incoming);
        };
        let slots = (attempt, unvalidated);
        self.tasks
            .spawn_inbound(self.clone().handshake(incoming, slots));
    }

    fn shed(&self, incoming: quinn::Incoming) {
        self.counters.add_refused();
        incoming.ignore();
    }

    async fn handshake(
        self: Arc<Self>,
        incoming: quinn::Incoming,
        _slots: (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>),
    ) {
        let (environment, limit) = (self.tasks.environment(), self.config.connect_timeout);
        let remote = canonical(incoming.remote_address());
        // Started any later, it would likely be work for a peer that has given up.
        let Some((_in_progress, mut worked)) = environment.timeout(limit / 2, self.turn()).await
        else {
            return self.shed(incoming);
        };
        let (tls, began) = (self.tls(), self.monotonic());
        let connecting = incoming.accept_with(tls.server(remote));
        *worked += self.monotonic().saturating_sub(began);
        drop(worked);
        let answered = async {
            let connecting = connecting.map_err(|error| Failure::from(&error))?;
            self.answer(connecting, tls).await
        };
        let late = || {
            let reason = format!("it did not complete the handshake within {limit:?}");
            Err(Failure::Unreachable(reason))
        };
        let answered = environment.timeout(limit, answered).await;
        if let Err(failure) = answered.unwrap_or_else(late) {
            self.record_failure(remote, &failure);
        }
    }

    /// Waits until a handshake may start, in the order of arrival.
    async fn turn(&self) -> (SemaphorePermit<'_>, tokio::sync::MutexGuard<'_, Duration>) {
        let in_progress = self.handshakes.in_progress.acquire().await;
        let mut worked = self.handshakes.worked.lock().await;
        if *worked >= WORK_SLICE {
            let pause = (*worked * PAUSE_FACTOR).min(MAX_PAUSE);
            self.tasks.environment().sleep(pause).await;
            *worked = Duration::ZERO;
        }
        (in_progress.expect("the semaphore is never closed"), worked)
    }
}
