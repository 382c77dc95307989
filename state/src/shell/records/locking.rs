//! The engine's waits as futures: for a record, for an earlier attempt's reply, and for a commit.

use std::sync::Arc;

use bytes::Bytes;
use funk::OwnedShard;
use funk::time::Time;
#[cfg(feature = "http")]
use funk_http::internal::proxy::LimitedRequest;

use super::Records;
use crate::engine::health::OUTAGE_TIMEOUT;
use crate::engine::inbox::Duty;
use crate::engine::{Abort, Access, Denied, Hold, Reset, View, Wait};
use crate::format::key_type::KeyType;
use crate::format::record::{RecordKey, Subject};
use crate::mutants::{Mutant, mutated};
use crate::shell::shards::{SharedShard, State, Woken};
use crate::types::error::{Error, ErrorKind};

/// A hold that ends when it is dropped.
pub(crate) struct Held {
    pub(crate) shard: Arc<SharedShard>,
    pub(crate) hold: Hold,
    /// Set if it has the lock of an entity.
    locked_at: Option<Time>,
}

impl Drop for Held {
    fn drop(&mut self) {
        self.step(|shard, hold| shard.unlock(hold));
        if let Some(since) = self.locked_at {
            self.shard.count_lock_time(&self.hold.key, since);
        }
    }
}

impl Held {
    pub(crate) fn new(shard: Arc<SharedShard>, hold: Hold) -> Self {
        Self {
            shard,
            hold,
            locked_at: None,
        }
    }

    fn is_of_entity(&self) -> bool {
        self.hold.key.key_type() == Some(KeyType::Entity)
    }

    /// It has got its access.
    fn entered(mut self, access: Access, now: Time) -> Self {
        if self.is_of_entity() && matches!(access, Access::Lock | Access::LockAfterTimers) {
            self.locked_at = Some(now);
            #[cfg(feature = "http")]
            LimitedRequest::locks();
        }
        self
    }

    pub(crate) fn step<T>(&self, inputs: impl FnOnce(&mut State, &Hold) -> T) -> T {
        self.shard.step(|shard| inputs(shard, &self.hold))
    }

    pub(crate) fn read(&self, records: &Records) -> Result<View, Abort> {
        self.step(|shard, hold| shard.read(hold, || (records.capacity(), records.node.now())))
    }

    /// Whether a transaction for this duty could still commit.
    #[cfg(feature = "http")]
    pub(crate) fn allows(&self, duty: &Duty) -> bool {
        self.step(|shard, _| shard.check_duty(duty).is_ok())
    }

    /// The version of an index that the shard's changes conform to.
    #[cfg(feature = "http")]
    pub(crate) fn index_version(&self, kind: &str, name: &str) -> Option<u32> {
        self.step(|shard, _| shard.catalog().version(kind, name))
    }

    /// Makes the entity's expiry wait for this lock (rule E15a).
    #[cfg(feature = "http")]
    pub(crate) fn delay_expiry(&self) {
        self.step(|shard, hold| shard.delay_expiry(hold));
    }

    /// Whether the entity was deleted under this lock nevertheless.
    #[cfg(feature = "http")]
    pub(crate) fn has_expired(&self) -> bool {
        self.step(|shard, hold| shard.has_expired_under(hold))
    }

    /// Waits until all changes that its shard has accepted are durable.
    pub(crate) fn sync_shard(&self) -> impl Future<Output = Result<(), Reset>> + use<> {
        let woken =
            self.step(|shard, hold| Ok(shard.sync_all(hold)?.map(|ticket| shard.wait(ticket))));
        async { durable(woken?).await }
    }

    /// Waits until the record is durable as it is now. The hold may end meanwhile.
    pub(crate) fn sync(&self) -> impl Future<Output = Result<(), Reset>> + use<> {
        let woken =
            self.step(|shard, hold| Ok(shard.sync([hold])?.map(|ticket| shard.wait(ticket))));
        async { durable(woken?).await }
    }

    /// Fails if a reset has ended the hold.
    pub(crate) fn check(&self) -> Result<(), Reset> {
        self.step(|shard, hold| shard.check(hold))
    }
}

pub(crate) async fn durable(woken: Option<Woken>) -> Result<(), Reset> {
    let Some(woken) = woken else { return Ok(()) };
    match woken.await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(Denied::Reset(reset))) => Err(reset),
        _ => Err(Reset { is_in_doubt: true }),
    }
}

/// The result of a request, or of the lock that it starts with.
pub(crate) enum Outcome<T> {
    New(T),
    /// The recorded reply of an earlier attempt.
    Replayed(Bytes),
}

impl Records {
    /// Waits for access to a record, through resets of its shard. Cancel safe.
    pub(crate) async fn hold(
        &self,
        owned: OwnedShard,
        key: &RecordKey,
        access: Access,
    ) -> Result<Held, Error> {
        let shard = self.shards.get(owned.shard)?;
        loop {
            let now = self.node.now();
            let queued = shard.step(|shard| {
                let (hold, wait) = shard.lock(owned.epoch, key, access, now)?;
                let wait = wait.map(|wait| (wait, shard.is_claimed(), shard.wait(hold.ticket)));
                Ok((hold, wait))
            });
            let (hold, wait) = queued.inspect_err(|error: &Error| {
                if error.kind() == ErrorKind::Overloaded {
                    self.count_rejection(owned.shard, key);
                }
            })?;
            let held = Held::new(shard.clone(), hold);
            // Rule Q8. A duplicate waits for the record of its idempotency key, and is in no other request's way.
            #[cfg(feature = "http")]
            let _waiting = match wait {
                Some((Wait::Turn, ..)) if held.is_of_entity() => LimitedRequest::waits(),
                Some((Wait::Turn, ..)) => {
                    LimitedRequest::withdraw();
                    None
                }
                _ => None,
            };
            let woken = match wait {
                None => return Ok(held.entered(access, now.lease)),
                Some((Wait::Turn, _, woken)) => woken.await.ok(),
                // A load is worth trying even so, but not for a request that may use no state.
                Some((Wait::Store, is_claimed, _))
                    if (!is_claimed || access == Access::AfterTimers)
                        && self.custody.outage().is_some() =>
                {
                    None
                }
                // Boxed, to keep the future of a loaded entity small.
                Some((Wait::Store, _, woken)) => Box::pin(self.await_store(&held, woken)).await,
            };
            match woken {
                Some(Ok(())) => return Ok(held.entered(access, self.node.environment().now())),
                Some(Err(Denied::Reset(_))) => {}
                Some(Err(Denied::Moving)) => {
                    return Err(self.custody.obstacle().unwrap_or_else(Error::moving));
                }
                Some(Err(Denied::Unavailable | Denied::Cancelled)) | None => {
                    return Err(self.custody.unavailable());
                }
            }
        }
    }

    async fn await_store(&self, held: &Held, mut woken: Woken) -> Option<Result<(), Denied>> {
        if let Some(result) = self
            .node
            .environment()
            .timeout(OUTAGE_TIMEOUT, &mut woken)
            .await
        {
            return result.ok();
        }
        held.step(|shard, hold| shard.store_timed_out(hold));
        woken.await.ok()
    }

    /// Rule E6: locks a record, unless it has a durable receipt for the request. Cancel safe.
    pub(crate) async fn hold_once(
        &self,
        owned: OwnedShard,
        key: &RecordKey,
        access: Access,
        subject: Option<Subject>,
    ) -> Result<Outcome<Held>, Error> {
        let mut is_in_doubt = false;
        loop {
            let held = self.hold(owned, key, access).await;
            let held = held.map_err(|error| {
                if is_in_doubt {
                    error.after_doubt()
                } else {
                    error
                }
            })?;
            let Some(subject) = subject else {
                return Ok(Outcome::New(held));
            };
            let recorded = match self.recorded_reply(&held, subject) {
                Ok(None) => return Ok(Outcome::New(held)),
                Ok(Some(recorded)) => Ok(recorded),
                Err(Abort::Rejected(error)) => Err(error),
                Err(Abort::Reset(_)) => continue,
            };
            let durable = held.sync();
            drop(held);
            if durable.await.is_err() {
                is_in_doubt = true;
                continue;
            }
            let (lost, call) = match (recorded, subject) {
                (Err(error), Subject::Call(call)) if error.kind() == ErrorKind::ReplyLost => {
                    (error, call)
                }
                (recorded, _) => return recorded.map(Outcome::Replayed),
            };
            let apart = self
                .hold(owned, &key.with_reply_to(call), Access::Lock)
                .await;
            match self.recorded_reply(&apart.map_err(Error::after_doubt)?, subject) {
                Ok(Some(recorded)) => return Ok(Outcome::Replayed(recorded)),
                Ok(None) | Err(Abort::Rejected(_)) => return Err(lost),
                Err(Abort::Reset(_)) => is_in_doubt = true,
            }
        }
    }

    fn recorded_reply(&self, held: &Held, subject: Subject) -> Result<Option<Bytes>, Abort> {
        let now_ms = self.node.now_ms();
        held.step(|shard, hold| shard.recorded_reply(hold, &subject, now_ms))
    }

    /// Waits until the position of a message is durable. Before that, a crash would give it another (rule E28).
    pub(crate) async fn await_position(
        &self,
        owned: OwnedShard,
        duty: Option<&Duty>,
    ) -> Result<(), Error> {
        let Some(Duty::Message(inbox, ..)) = duty.filter(|_| !mutated(Mutant::CauseNotDurable))
        else {
            return Ok(());
        };
        let shard = self.shards.get(owned.shard)?;
        let woken = shard
            .step(|shard| Ok::<_, Reset>(shard.sync([inbox])?.map(|ticket| shard.wait(ticket))));
        let synced = async { durable(woken?).await };
        synced.await.map_err(|_| self.custody.unavailable())
    }

    /// Waits for the shard's claim. No kind has the empty name.
    pub(crate) async fn await_claim(&self, owned: OwnedShard) -> Result<Held, Error> {
        self.hold(owned, &RecordKey::checked("", b"")?, Access::Read)
            .await
    }
}
