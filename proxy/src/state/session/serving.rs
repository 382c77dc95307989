//! Waits for the program's operations, and meanwhile lets the lock and the guard expire.

use std::pin::pin;
use std::time::Duration;

use super::{Phase, Session, Transaction, or_never};
use crate::state::fault::Fault;
use crate::state::urls::Call;

/// How long a transaction outside a request keeps its guard without locking, once its shard drains.
const DRAIN_GRACE: Duration = Duration::from_millis(500);
/// How long the URL of a closed WebSocket waits for its next use.
const LINGER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long after the close it accepts uses at most.
const MAX_LINGER: Duration = Duration::from_secs(30);

impl Session {
    /// Serves the program's operations until `future` completes.
    pub(in crate::state) async fn serve_until<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        loop {
            tokio::select! {
                biased;
                output = &mut future => return output,
                // Boxed, or a request that never uses its URL would move this large future too.
                call = self.next() => Box::pin(self.serve(call)).await,
            }
        }
    }

    /// Serves the program after its WebSocket has closed. Libraries reply to the close frame first, and only then run the handlers
    /// for the last messages and for the disconnect.
    pub(in crate::state) async fn linger(mut self) {
        let environment = self.environment.clone();
        let until = environment.now() + MAX_LINGER;
        let guards = self.socket_guards.clone();
        let awaits_saves = || guards.as_ref().is_some_and(|guards| guards.awaits_saves());
        while environment.now() < until || awaits_saves() {
            match environment.timeout(LINGER_IDLE_TIMEOUT, self.next()).await {
                Some(call) => self.serve(call).await,
                None if awaits_saves() => {}
                None => break,
            }
        }
        if self.is_locked() {
            tracing::warn!(
                shard = %self.admission.entity.shard(),
                key = %self.admission.entity.redacted_key(),
                "a closed WebSocket left a transaction open, and its changes are discarded; end each one with POST URL/commit"
            );
        }
    }

    /// Serves a URL that belongs to no request.
    pub(in crate::state) async fn serve_one_transaction(mut self) {
        (self.phase, self.is_outside) = (Phase::Stream, true);
        let environment = self.environment.clone();
        while !self.has_ended
            && let Some(call) = environment.timeout(self.lock_timeout, self.next()).await
        {
            self.serve(call).await;
        }
    }

    /// Waits for an operation. Meanwhile it releases the lock and the guard when they expire. Cancel safe.
    pub(in crate::state) async fn next(&mut self) -> Call {
        loop {
            // An idle socket needs no guard of its own, which would wake it at each renewal of the lease.
            if self.socket_guards.is_some() && !self.is_outside && !self.is_locked() {
                (self.shard, self.saving) = (None, None);
            }
            let until = match &self.transaction {
                Transaction::Open(_, until) => Some(self.environment.sleep_until(*until)),
                _ => None,
            };
            let ended = self.shard.as_ref().map(|shard| shard.ended());
            let awaits_drain = self.is_outside && self.grace_until.is_none();
            let draining = self.shard.as_ref().filter(|_| awaits_drain);
            let grace = self.grace_until.filter(|_| !self.is_locked());
            let grace = grace.map(|until| self.environment.sleep_until(until));
            tokio::select! {
                biased;
                () = or_never(ended) => (self.shard, self.grace_until) = (None, None),
                () = or_never(grace) => (self.shard, self.grace_until) = (None, None),
                () = or_never(draining.map(|shard| shard.draining())) => {
                    self.grace_until = Some(self.environment.now() + DRAIN_GRACE);
                }
                () = or_never(until) => {
                    // Rule W13: a try continues, and takes the lock again when it needs it.
                    if self.journals.is_held_by_try() {
                        tracing::warn!(
                            shard = %self.admission.entity.shard(),
                            key = %self.admission.entity.redacted_key(),
                            "a step has locked its key for --lock-timeout, and has lost the lock; read the entity before the step, or commit after the read"
                        );
                        self.transaction = Transaction::Idle;
                        continue;
                    }
                    tracing::warn!(
                        shard = %self.admission.entity.shard(),
                        key = %self.admission.entity.redacted_key(),
                        "a key was locked for longer than --lock-timeout; its changes are discarded"
                    );
                    self.transaction = Transaction::Failed(Fault::lock_timeout());
                }
                call = self.url.calls.recv() => return call.expect("the URL keeps a sender"),
            }
        }
    }

    pub(in crate::state) async fn serve(
        &mut self,
        Call {
            operation,
            mut reply,
        }: Call,
    ) {
        if let Some(pending) = self.pending.clone()
            && let Err(error) = pending.await
        {
            self.abort(error.clone().into());
            return drop(reply.send(Err(error.into())));
        }
        if let Some(result) = self.run(operation, reply.closed()).await {
            _ = reply.send(result);
        }
    }
}
