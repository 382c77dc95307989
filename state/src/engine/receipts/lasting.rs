//! The receipts of calls that last as long as their cause (rule E42), and those of their ordinals (rule E43).

use std::time::Duration;

use bytes::Bytes;

use crate::engine::write::{Capacity, change};
use crate::engine::{Hold, Now, Reset, Shard};
use crate::format::causes::Work;
use crate::format::record::{Content, Fingerprint, Subject};
use crate::later;
use crate::store::batch::Change;

/// Most work has ended by then, so most receipts are reviewed once.
const FIRST_REVIEW: Duration = Duration::from_secs(60);

/// That of every ordinal. Its receipt has the key of the call as its reply.
pub(crate) const ORDINAL: Subject = Subject::Request(Fingerprint {
    head: 0,
    body: None,
});

/// What a call from a handler stores beside its receipt, if it changes its entity.
#[derive(Clone, Copy, Default)]
pub(crate) struct CallCause<'a> {
    /// The lock of its ordinal, and its own idempotency key.
    pub(crate) ordinal: Option<(&'a Hold, &'a Bytes)>,
    pub(crate) work: Option<&'a Work>,
}

impl Shard {
    /// Makes the receipt that is about to be added last. Its record then has a content.
    pub(in crate::engine) fn tie_receipt(
        &mut self,
        hold: &Hold,
        work: &Work,
        retention: Duration,
        now: Now,
    ) {
        let record = &mut self.held(hold).expect("the hold was checked").record;
        record.content = work.to_content(later(now.wall_ms, retention.min(FIRST_REVIEW)));
    }

    /// Turns a lasting receipt into one that expires after `retention`. A duplicate of its call may still be on its way.
    pub(crate) fn release_receipt(
        &mut self,
        hold: &Hold,
        retention: Duration,
        capacity: Capacity,
        now: Now,
    ) -> Result<(), Reset> {
        let record = &mut self.held(hold)?.record;
        record.content = Content::default();
        for receipt in &mut record.receipts {
            receipt.expires_ms = later(now.wall_ms, retention);
        }
        let single: Change = change(&hold.key, record);
        let changes = self.place_receipt(single, true, capacity.has_periods, now);
        let batch = self.append(changes);
        self.receipt_queued(&hold.key, batch);
        Ok(())
    }
}
