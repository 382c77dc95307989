//! [`Transaction`]: how handlers, the proxy, jobs and operators change an entity.
//!
//! | module | job |
//! | --- | --- |
//! | this one | locks and loads an entity, and commits (rules E2, E5 and E6) |
//! | [`draft`], [`changes`] | the content, rows and messages that are to be committed |
//! | [`access`] | reads and changes collections, and sends messages |
//! | [`rejections`] | keeps rejected messages, and sends them again (rule E29) |
//! | [`traces`] | the trace of the running work (rule E44) |
//! | [`steps`], [`attempt`], [`stored`] | the steps, waits and signals of jobs: rules W1 to W19 |

pub(crate) mod access;
pub(crate) mod attempt;
pub(crate) mod changes;
pub(crate) mod draft;
mod rejections;
pub(crate) mod steps;
pub(crate) mod stored;
pub(crate) mod traces;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::OwnedShard;

use super::records::Records;
use super::records::locking::{Held, durable};
use super::records::receipts::ReceiptLocks;
use crate::engine::inbox::Duty;
use crate::engine::{Abort, Access, NewContent, NewReceipt, Reset, Write, Written};
use crate::format::keys::last_number;
use crate::format::record::{Content, RecordKey, Subject};
use crate::mutants::{Mutant, mutated};
use crate::types::error::Error;
use crate::types::ids::JobId;
use crate::types::limits::MAX_DEADLINE;
use draft::Draft;

/// How far the wall clocks of two nodes may differ before a receipt expires too early.
pub(crate) const CLOCK_MARGIN: Duration = Duration::from_secs(30);

/// A locked entity and its uncommitted changes. Dropping it discards them and releases the lock.
pub(crate) struct Transaction {
    pub(crate) held: Held,
    owned: OwnedShard,
    /// `None` before the load, and while a handler has it. A commit without it leaves the entity as it is.
    draft: Option<Draft>,
    /// Whether the content was durable when it was loaded.
    is_durable: bool,
}

/// What a commit does beside storing the draft.
#[derive(Default)]
pub(crate) struct Commit<'a> {
    /// The message that the commit consumes, or the attempt of a job that must still be current.
    pub(crate) duty: Option<&'a Duty>,
    pub(crate) receipt: Option<Receipt>,
    /// The lock of the idempotency key's record. Without it, the receipt goes into the transaction's record.
    pub(crate) idempotency_key: Option<Arc<ReceiptLocks>>,
    /// Whether to wait for all that the shard has accepted. Without this, the commit of a message does not wait at all.
    pub(crate) awaits_shard: bool,
    /// Whether to store the draft without [settling](Draft::settle) it. For a caller that changes no map, and whose messages have no limit.
    pub(crate) is_verbatim: bool,
}

/// Records a request's outcome, so that a repeat does not run (rule E6).
pub(crate) struct Receipt {
    pub(crate) subject: Subject,
    /// How long the caller may still repeat the request.
    pub(crate) time_left: Duration,
    pub(crate) is_success: bool,
    pub(crate) reply: Option<Bytes>,
}

impl Transaction {
    /// Locks and loads an entity. With a duty, it fails unless that is current.
    pub(crate) async fn open(
        records: &Records,
        owned: OwnedShard,
        entity: &RecordKey,
        duty: Option<&Duty>,
    ) -> Result<Self, Error> {
        let mut transaction = Self::lock(records, owned, entity).await?;
        transaction
            .load(records, duty)
            .map_err(|abort| records.error_of(abort))?;
        Ok(transaction)
    }

    /// Locks a record, without waiting for its timers. Cancel safe.
    pub(crate) async fn lock(
        records: &Records,
        owned: OwnedShard,
        key: &RecordKey,
    ) -> Result<Self, Error> {
        let held = records.hold(owned, key, Access::Lock).await?;
        Ok(Self::under(owned, held))
    }

    /// Begins under a lock that the caller has taken.
    pub(crate) fn under(owned: OwnedShard, held: Held) -> Self {
        Self {
            held,
            owned,
            draft: None,
            is_durable: false,
        }
    }

    /// Starts the draft from the stored content. With a duty, it fails unless that is current.
    pub(crate) fn load(&mut self, records: &Records, duty: Option<&Duty>) -> Result<(), Abort> {
        debug_assert!(self.draft.is_none(), "a second load would discard changes");
        let view = self.held.step(|shard, hold| {
            let view = shard.read(hold, || (records.capacity(), records.node.now()));
            // After the read, which deletes an expired entity with its jobs.
            if let Some(duty) = duty
                && !matches!(view, Err(Abort::Reset(_)))
            {
                shard.check_duty(duty)?;
            }
            view
        })?;
        self.is_durable = view.is_durable;
        let draft = self
            .draft
            .insert(Draft::loaded(self.owned, self.held.hold.clone(), view));
        if let Some(Duty::Job(record)) = duty {
            draft.changes.attempt = Some(JobId(last_number(&record.key.0)));
        }
        Ok(())
    }

    /// Loads a record that is to be replaced. If it cannot be read, the draft starts empty.
    pub(super) fn load_or_clear(&mut self, records: &Records) -> Result<(), Error> {
        match self.load(records, None) {
            Ok(()) => {}
            Err(Abort::Rejected(_)) => self.replace(Content::default()),
            Err(reset) => return Err(records.error_of(reset)),
        }
        Ok(())
    }

    /// Starts the draft from this content, whatever is stored.
    pub(super) fn replace(&mut self, content: Content) {
        self.draft = Some(Draft::new(self.owned, self.held.hold.clone(), content));
    }

    #[cfg(feature = "http")]
    pub(crate) fn is_durable(&self) -> bool {
        self.is_durable
    }

    pub(crate) fn draft(&self) -> &Draft {
        self.draft
            .as_ref()
            .expect("the entity is loaded and not lent")
    }

    pub(crate) fn draft_mut(&mut self) -> &mut Draft {
        self.draft
            .as_mut()
            .expect("the entity is loaded and not lent")
    }

    /// Takes the draft out. The lock stays here, so that it ends with its request even if a handler keeps the draft.
    pub(super) fn lend(&mut self) -> Draft {
        self.draft
            .take()
            .expect("the entity is loaded and not lent")
    }

    /// Takes back a draft that is to be committed.
    pub(super) fn take_back(&mut self, draft: Draft) {
        debug_assert!(
            draft.lock == self.held.hold,
            "a draft is committed under the lock that has loaded it"
        );
        self.draft = Some(draft);
    }

    /// Queues the changes, releases the locks, and waits until the changes and all that the transaction has seen are durable.
    ///
    /// A rejection waits too, because it may reveal what was seen (rule E2).
    pub(crate) async fn try_commit(
        mut self,
        records: &Records,
        mut commit: Commit<'_>,
    ) -> Result<(), Abort> {
        let mut settled = Ok(());
        if let Some(draft) = &mut self.draft
            && !commit.is_verbatim
            && draft.needs_settling()
        {
            // Boxed, to keep the future of every request small.
            settled = Box::pin(draft.settle(records, commit.duty)).await;
        }
        if settled.is_err() {
            // A reset may be why a read has failed.
            self.held.check()?;
            self.draft = None;
            commit = Commit {
                idempotency_key: commit.idempotency_key,
                ..Commit::default()
            };
        }
        let has_effect = self.draft.is_some() || commit.receipt.is_some() || commit.duty.is_some();
        let durable = (has_effect || !self.is_durable)
            .then(|| queue(records, &self.held, self.draft, &mut commit));
        drop((self.held, commit));
        if let Some(durable) = durable {
            durable.await?;
        }
        Ok(settled?)
    }

    /// [Commits](Self::try_commit) for a caller that does not run again after a reset.
    pub(crate) async fn commit(self, records: &Records, commit: Commit<'_>) -> Result<(), Error> {
        let committed = self.try_commit(records, commit).await;
        committed.map_err(|abort| records.error_of(abort))
    }

    /// Commits a content verbatim, and continues from it under the same lock.
    pub(super) async fn save(&mut self, records: &Records, content: Content) -> Result<(), Error> {
        debug_assert!(
            self.draft().changes.is_empty(),
            "these changes would be lost"
        );
        self.replace(content.clone());
        let durable = queue(
            records,
            &self.held,
            self.draft.take(),
            &mut Commit::default(),
        );
        self.replace(content);
        durable.await.map_err(|abort| records.error_of(abort))
    }
}

impl<'a> Commit<'a> {
    pub(crate) fn for_duty(duty: Option<&'a Duty>) -> Self {
        Self {
            duty,
            ..Self::default()
        }
    }

    pub(super) fn verbatim() -> Self {
        Self {
            is_verbatim: true,
            ..Self::default()
        }
    }

    /// Stores only the receipt of an idempotency key, if there is one, for a request that has changed nothing.
    #[cfg(feature = "http")]
    pub(crate) async fn without_entity(mut self, records: &Records) -> Result<(), Error> {
        let Some(lock) = self.idempotency_key.clone() else {
            return Ok(());
        };
        let committed = queue(records, &lock.own, None, &mut self).await;
        committed.map_err(|abort| records.error_of(abort))
    }
}

impl Receipt {
    fn for_engine<'a>(self, records: &Records, record: &'a Held) -> NewReceipt<'a> {
        let mut retention = self.time_left.min(MAX_DEADLINE) + CLOCK_MARGIN;
        if let Subject::Request(_) = self.subject {
            retention = retention.max(records.node.settings.keep_idempotency_keys);
        }
        NewReceipt {
            hold: &record.hold,
            subject: self.subject,
            retention,
            is_success: self.is_success,
            reply: self.reply,
        }
    }
}

/// Passes a write to the shard at once, which checks its limits. The future waits until that and the record of `seen` are durable.
fn queue(
    records: &Records,
    seen: &Held,
    draft: Option<Draft>,
    commit: &mut Commit<'_>,
) -> impl Future<Output = Result<(), Abort>> + use<> {
    let locks = commit.idempotency_key.as_deref();
    let receipt_record = locks.map_or(seen, |locks| &locks.own);
    let mut write = Write {
        duty: commit.duty,
        cause: locks.map(ReceiptLocks::cause).unwrap_or_default(),
        receipt: commit
            .receipt
            .take()
            .map(|receipt| receipt.for_engine(records, receipt_record)),
        ..Write::default()
    };
    if let Some(draft) = draft {
        debug_assert!(
            draft.changes.check().is_ok(),
            "a failed change is never committed"
        );
        write.edits = draft.changes.edits;
        write.content = Some(NewContent {
            hold: &seen.hold,
            content: draft.content,
            is_own: draft.is_own,
        });
    }
    let capacity = records.capacity();
    let now = records.node.now();
    let bytes = write.payload_bytes() as u64;
    let queued = seen.step(|shard, seen| {
        let receipt = write.receipt.as_ref().map(|receipt| receipt.hold);
        // A receipt must not outlive a reset that has discarded what its request saw.
        shard.check(seen)?;
        let written = match shard.write(write, capacity, now) {
            Err(Abort::Reset(reset)) => return Err(reset),
            written => written,
        };
        // A message has no response that could leave early.
        if let Some(Duty::Message(..)) = commit.duty {
            return Ok((written, None));
        }
        let receipt = receipt.filter(|_| written == Ok(Written::Queued));
        let ticket = shard.sync(receipt.into_iter().chain([seen]))?;
        Ok((written, ticket.map(|ticket| shard.wait(ticket))))
    });
    if bytes > 0 && matches!(queued, Ok((Ok(Written::Queued), _))) {
        let traffic = &records.node.traffic;
        traffic.add_activity(seen.shard.id, &seen.hold.key, now.lease, |activity| {
            activity.written_bytes = bytes
        });
    }
    let shard_durable = commit.awaits_shard.then(|| seen.sync_shard());
    async {
        let (written, woken) = queued?;
        let has_written = written == Ok(Written::Queued);
        if !mutated(if has_written {
            Mutant::RespondsBeforeCommit
        } else {
            Mutant::ReadsUncommitted
        }) {
            durable(woken).await.map_err(|reset| Reset {
                is_in_doubt: has_written && reset.is_in_doubt,
            })?;
        }
        written?;
        if let Some(durable) = shard_durable {
            durable.await.map_err(|_| Reset { is_in_doubt: true })?;
        }
        Ok(())
    }
}
