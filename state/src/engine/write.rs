//! What a request stores: its entity's new content, its receipt and its reply (rules E6 and E12).

use std::time::Duration;

use bytes::Bytes;

use super::batches::BatchId;
use super::durable::Notice;
use super::inbox::Duty;
use super::receipts::lasting::{CallCause, ORDINAL};
use super::rows::{Edits, check_commit_size, consequences};
use super::{Abort, Hold, Now, Shard};
use crate::format::causes::{MAX_WORK_BYTES, Work};
use crate::format::key_type::KeyType;
use crate::format::record::{Content, Receipt, Record, RecordKey, Subject, TINY_REPLY_BYTES};
use crate::later;
use crate::mutants::{Mutant, mutated};
use crate::store::batch::Change;
use crate::types::error::{Error, ErrorKind};
use crate::types::limits::MAX_REPLY_BYTES;

/// How many bytes of replies an entity's own record takes, since each of its changes writes them again.
const INLINE_REPLIES_BYTES: usize = 2 << 10;
/// An upper bound of what the keys of a transaction's records and the record of an inbox add to a commit.
const RECORD_KEYS_BYTES: usize = 8 << 10;
/// How long a reply is kept while the budget is tight. Most retries come sooner.
const TIGHT_RETENTION: Duration = Duration::from_secs(30);

/// How much of the store's budget for recorded replies is used.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum ReplyBudget {
    #[default]
    Ample,
    /// New replies are kept briefly, so that old ones cannot take all of it.
    Tight,
    Spent,
}

impl ReplyBudget {
    pub(crate) fn of(used: u64, budget: u64) -> Self {
        match used {
            _ if used >= budget => Self::Spent,
            _ if used >= budget / 2 => Self::Tight,
            _ => Self::Ample,
        }
    }

    pub(super) fn admits(self, reply: &[u8]) -> bool {
        reply.len()
            <= if self == Self::Spent {
                TINY_REPLY_BYTES
            } else {
                MAX_REPLY_BYTES
            }
    }
}

/// What the store and the node can still take.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Capacity {
    pub(crate) is_suspended: bool,
    pub(crate) is_store_full: bool,
    pub(crate) is_memory_exhausted: bool,
    pub(crate) replies: ReplyBudget,
    /// Whether new receipts may go into periods (rule E34).
    pub(crate) has_periods: bool,
}

pub(crate) struct NewReceipt<'a> {
    /// The lock of the idempotency key's record, or of the entity for a call.
    pub(crate) hold: &'a Hold,
    pub(crate) subject: Subject,
    pub(crate) retention: Duration,
    /// Whether the request has ended, and reported success.
    pub(crate) is_success: bool,
    pub(crate) reply: Option<Bytes>,
}

pub(crate) struct NewContent<'a> {
    /// The entity's lock.
    pub(crate) hold: &'a Hold,
    pub(crate) content: Content,
    /// Whether the state has only fields that this program knows.
    pub(crate) is_own: bool,
}

/// What an accepted [`Write`] has done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Written {
    Queued,
    /// There was nothing to store.
    Unchanged,
}

/// The effects of one transaction. All are committed or none.
#[derive(Default)]
pub(crate) struct Write<'a> {
    pub(crate) content: Option<NewContent<'a>>,
    pub(crate) receipt: Option<NewReceipt<'a>>,
    /// Only with `receipt`.
    pub(crate) cause: CallCause<'a>,
    /// Only with `content`.
    pub(crate) edits: Edits,
    pub(crate) duty: Option<&'a Duty>,
}

impl Write<'_> {
    /// The size of its state, rows and messages.
    pub(crate) fn payload_bytes(&self) -> usize {
        let state = self
            .content
            .as_ref()
            .and_then(|new| new.content.state.as_ref());
        state.map_or(0, |state| state.data.len()) + self.edits.bytes
    }
}

pub(super) fn change(key: &RecordKey, record: &Record) -> Change {
    Change::new(key.0.clone(), record.encode(), record.due_ms())
}

impl Shard {
    /// The reply in this record, if the request has taken effect before.
    pub(crate) fn recorded_reply(
        &mut self,
        hold: &Hold,
        subject: &Subject,
        now_ms: u64,
    ) -> Result<Option<Bytes>, Abort> {
        let record = self.held(hold)?.record(&hold.key);
        if mutated(Mutant::ReceiptsIgnored) {
            return Ok(None);
        }
        let reply = record?.reply_for(subject, now_ms)?;
        if let (None, Subject::Request(_)) = (&reply, subject) {
            self.receipts.check()?;
        }
        Ok(reply)
    }

    /// Queues a transaction for a commit. After an error nothing has changed.
    pub(crate) fn write(
        &mut self,
        mut write: Write<'_>,
        capacity: Capacity,
        now: Now,
    ) -> Result<Written, Abort> {
        if let Some(duty) = write.duty {
            self.check_duty(duty)?;
        }
        if let Some(NewContent {
            hold, content: new, ..
        }) = &mut write.content
        {
            self.index(hold, new, &mut write.edits);
        }
        let mut growth = std::cmp::Ordering::Equal;
        if let Some(NewContent {
            hold, content: new, ..
        }) = &write.content
        {
            let balance = self.balance(hold, new, &write.edits, write.duty)?;
            let slot = self.held(hold)?;
            growth = balance.added.cmp(&balance.freed);
            if write.edits.adds() && mutated(Mutant::FullStoreIgnoresFreed) {
                growth = std::cmp::Ordering::Greater;
            }
            if !write.edits.adds() && !new.head().is_alike(slot.record.content.head()) {
                // Rows were deleted, or the expiry has changed.
                growth = growth.then(std::cmp::Ordering::Less);
            }
            if *new == slot.record.content && slot.corrupt.is_none() && write.edits.is_empty() {
                write.content = None;
            }
        }
        let (mut is_needed, mut grows) = (write.content.is_some(), growth.is_gt());
        if let Some(
            receipt @ NewReceipt {
                subject: Subject::Request(_),
                ..
            },
        ) = &write.receipt
        {
            let held = self.held(receipt.hold);
            let has_committed = held.is_ok_and(|slot| slot.record.has_receipts(now.wall_ms));
            // Without a receipt, a late duplicate of a success that changed nothing could change something.
            is_needed |= has_committed || receipt.is_success || mutated(Mutant::FailureGetsReceipt);
            grows |= growth.is_eq() && !has_committed;
        }
        if let Some(receipt) = &write.receipt
            && receipt.hold.key.key_type() == Some(KeyType::Reply)
        {
            // Rule E6b: an earlier commit of this request has left its receipt without the response.
            let receipts = &self.held(receipt.hold)?.record.receipts;
            is_needed |= receipts.iter().any(|own| own.subject == receipt.subject);
        }
        if !is_needed && !matches!(write.duty, Some(Duty::Message(..))) {
            return Ok(Written::Unchanged);
        }
        if let Some(receipt) = &write.receipt {
            self.check(receipt.hold)?;
        }
        if let Some((ordinal, _)) = write.cause.ordinal {
            self.check(ordinal)?;
        }
        self.apply(write, grows, capacity, now)?;
        Ok(Written::Queued)
    }

    fn apply(
        &mut self,
        write: Write<'_>,
        grows: bool,
        mut capacity: Capacity,
        now: Now,
    ) -> Result<(), Error> {
        let mut changes = self.prepare(&write, now)?;
        if capacity.is_suspended {
            return Err(Error::suspended());
        }
        if grows && capacity.is_store_full {
            return Err(Error::full());
        }
        if self.batches.is_backlogged() || capacity.is_memory_exhausted {
            let message = "the store cannot keep up with the changes; retry later";
            return Err(Error::new(ErrorKind::Overloaded, message));
        }
        let mut idempotency_keys = Vec::new();
        if let Some(receipt) = write.receipt {
            // An import sends its messages from the receipt's record, which is then written under its own key.
            capacity.has_periods &= write
                .content
                .as_ref()
                .is_none_or(|new| new.hold != receipt.hold);
            // A call that has changed nothing may run again, with any ordinal.
            let cause = write.content.as_ref().map(|_| write.cause);
            let CallCause { ordinal, work } = cause.unwrap_or_default();
            let ordinal = ordinal.map(|(hold, key)| NewReceipt {
                hold,
                subject: ORDINAL,
                reply: Some(key.clone()),
                ..receipt
            });
            for receipt in [receipt].into_iter().chain(ordinal) {
                if let Subject::Request(_) = receipt.subject {
                    idempotency_keys.push(&receipt.hold.key);
                }
                if let Some(work) = work {
                    self.tie_receipt(receipt.hold, work, receipt.retention, now);
                }
                changes.extend(self.add_receipt(receipt, capacity, now)?);
            }
        }
        if let Some(Duty::Message(inbox, ..)) = write.duty {
            changes.extend(self.consume(inbox, now));
        }
        let batch = match write.content {
            Some(new) => self.replace_content(new, write.edits, changes, now),
            None => self.append(changes),
        };
        for key in idempotency_keys {
            self.receipt_queued(key, batch);
        }
        Ok(())
    }

    /// Queues an entity's new content and its edits, together with other changes.
    fn replace_content(
        &mut self,
        new: NewContent<'_>,
        edits: Edits,
        changes: Vec<Change>,
        now: Now,
    ) -> BatchId {
        let NewContent {
            hold,
            content,
            is_own,
        } = new;
        let slot = self.held(hold).expect("the hold was checked");
        let old = std::mem::replace(&mut slot.record.content, content);
        (slot.is_own, slot.corrupt) = (is_own, None);
        slot.record.drop_expired_receipts(now.wall_ms);
        let (before, after) = (old.head(), slot.record.content.head());
        debug_assert!(
            (after.tickets.keys()).all(|(job, _)| after.jobs.contains_key(job)),
            "W19: a ticket has outlived its job"
        );
        let is_deleted = edits.deletes_entity || !slot.record.content.exists();
        let notice = if is_deleted && old.exists() {
            Notice::Deleted
        } else if before.logs != after.logs || before.jobs != after.jobs || edits.has_signal {
            Notice::Changed
        } else {
            Notice::None
        };
        let dropped = super::notes::dropped(before, after);
        let mut all = slot.changes(&hold.key);
        all.extend(changes);
        all.extend(
            edits
                .rows
                .into_iter()
                .map(|(key, value)| Change::new(key, value, None)),
        );
        let mut deliveries = self.address(&hold.key, edits.sends, now);
        deliveries.extend(edits.terms);
        let batch = self.append_with(all, deliveries);
        self.batches.removed().add_dropped(&hold.key, dropped);
        self.unsaved.add_content(batch, &hold.key, old, notice);
        batch
    }

    /// Checks the limits, and returns the consequences of the new head. A transaction that no commit can hold would block its shard.
    fn prepare(&mut self, write: &Write<'_>, now: Now) -> Result<Vec<Change>, Error> {
        let Some(NewContent { hold, content, .. }) = &write.content else {
            return Ok(Vec::new());
        };
        content.check_limits()?;
        let slot = self.held(hold).expect("the hold was checked");
        let old = &slot.record.content;
        if old.head.is_none() && content.head.is_none() && write.edits.is_empty() {
            return Ok(Vec::new());
        }
        let changes = consequences(&hold.key, old.head(), content.head(), now.wall_ms);
        let unchanged = content
            .split_state()
            .filter(|state| slot.split.as_deref() == Some(state));
        let reply = write
            .receipt
            .as_ref()
            .and_then(|receipt| receipt.reply.as_ref());
        let sizes = [
            content.bytes() - unchanged.map_or(0, |state| state.data.len()),
            slot.record.receipt_bytes(),
            reply.map_or(0, |reply| reply.len().min(MAX_REPLY_BYTES)),
            write.edits.bytes,
            RECORD_KEYS_BYTES,
            write.cause.work.map_or(0, |_| 2 * MAX_WORK_BYTES),
        ];
        check_commit_size(changes.iter().map(Change::bytes).chain(sizes).sum())?;
        Ok(changes)
    }

    /// Returns the changes of rows other than the entity's record.
    fn add_receipt(
        &mut self,
        new: NewReceipt<'_>,
        capacity: Capacity,
        now: Now,
    ) -> Result<Vec<Change>, Error> {
        let budget = capacity.replies;
        let mut receipt = Receipt {
            subject: new.subject,
            expires_ms: later(now.wall_ms, new.retention),
            reply: new.reply.filter(|reply| budget.admits(reply)),
        };
        if receipt.reply.is_none() && mutated(Mutant::BudgetDropsReceipt) {
            return Ok(Vec::new());
        }
        let bytes = receipt.reply.as_ref().map_or(0, Bytes::len);
        let record = &mut self.held(new.hold).expect("the hold was checked").record;
        let Subject::Call(call) = new.subject else {
            let was_stored = !record.receipts.is_empty();
            let is_lasting = Work::from_content(&record.content).is_some();
            if is_lasting {
                receipt.expires_ms = u64::MAX;
            }
            record.add_receipt(receipt, now.wall_ms)?;
            let mut change = change(&new.hold.key, record);
            let is_reply_brief = budget == ReplyBudget::Tight && bytes > TINY_REPLY_BYTES;
            if is_reply_brief {
                change.due_ms = change.due_ms.min(Some(later(now.wall_ms, TIGHT_RETENTION)));
            }
            let may_join_period = capacity.has_periods && !is_reply_brief && !is_lasting;
            return Ok(self.place_receipt(change, was_stored, may_join_period, now));
        };
        if new.hold.key.key_type() == Some(KeyType::Reply) {
            record.add_receipt(receipt, now.wall_ms)?;
            return Ok(vec![change(&new.hold.key, record)]);
        }
        if bytes <= TINY_REPLY_BYTES || bytes + record.reply_bytes() <= INLINE_REPLIES_BYTES {
            return record
                .add_receipt(receipt, now.wall_ms)
                .map(|()| Vec::new());
        }
        let apart = Record {
            content: Content::default(),
            receipts: vec![receipt.clone()],
        };
        receipt.reply = None;
        record.add_receipt(receipt, now.wall_ms)?;
        // It replaces the whole record, so it needs neither a load nor a lock.
        let key = new.hold.key.with_reply_to(call);
        let change = change(&key, &apart);
        self.slots.entry(key).or_default().fill(Ok(apart));
        Ok(vec![change])
    }
}
