//! Locks the records of a request's receipt, unless the request has taken effect before (rules E6, E28 and E43).

use bytes::Bytes;
use funk::OwnedShard;

use super::Records;
use super::locking::{Held, Outcome};
use crate::engine::receipts::lasting::{CallCause, ORDINAL};
use crate::engine::{Access, Reset};
use crate::format::causes::{MAX_WORK_BYTES, Work};
use crate::format::record::{RecordKey, Subject};
use crate::types::error::{Error, ErrorKind};
use crate::types::limits::MAX_IDEMPOTENCY_KEY_BYTES;
use crate::wire::causes::{other_caller, refusal};
use crate::wire::{Identity, encode};

/// Keeps a request's duplicates waiting, and says where its receipt goes.
pub(crate) struct ReceiptLocks {
    pub(crate) own: Held,
    /// With the call's idempotency key.
    ordinal: Option<(Held, Bytes)>,
    work: Option<Work>,
}

impl From<Held> for ReceiptLocks {
    fn from(own: Held) -> Self {
        Self {
            own,
            ordinal: None,
            work: None,
        }
    }
}

impl ReceiptLocks {
    /// Fails if a reset has ended them. The ordinal was locked later, so it cannot have ended alone.
    pub(crate) fn check(&self) -> Result<(), Reset> {
        self.own.check()
    }

    pub(crate) fn cause(&self) -> CallCause<'_> {
        CallCause {
            ordinal: self.ordinal.as_ref().map(|(held, key)| (&held.hold, key)),
            work: self.work.as_ref(),
        }
    }
}

fn is_reused(error: &Error) -> bool {
    error.kind() == ErrorKind::KeyReused
}

impl Records {
    /// `record` is the one for the request's own receipt. Cancel safe.
    pub(crate) async fn lock_receipt(
        &self,
        owned: OwnedShard,
        entity: &RecordKey,
        record: &RecordKey,
        identity: &Identity,
    ) -> Result<Outcome<ReceiptLocks>, Error> {
        loop {
            let subject = identity.subject();
            let mut own = self.hold_once(owned, record, Access::Lock, subject).await;
            // A receipt from before protocol version 9 names no caller.
            if let Identity::Caused(_, fingerprint, _) = identity
                && identity.is_derived()
                && own.as_ref().is_err_and(is_reused)
            {
                let subject = Some(Subject::Request(*fingerprint));
                own = Box::pin(self.hold_once(owned, record, Access::Lock, subject)).await;
                if own.as_ref().is_err_and(is_reused) {
                    return Err(other_caller());
                }
            }
            let mut locks = match own? {
                Outcome::New(held) => ReceiptLocks::from(held),
                Outcome::Replayed(recorded) => return Ok(Outcome::Replayed(recorded)),
            };
            let Identity::Caused(key, _, provenance) = identity else {
                return Ok(Outcome::New(locks));
            };
            let bytes = encode(&provenance.work).len();
            Error::check_size("the size of a call's cause in bytes", bytes, MAX_WORK_BYTES)?;
            locks.work = provenance.work.clone();
            if let Some(ordinal) = &provenance.ordinal {
                let what = "the length of an ordinal's key in bytes";
                Error::check_size(what, ordinal.len(), MAX_IDEMPOTENCY_KEY_BYTES)?;
                let ordinal = entity.with_idempotency_key(ordinal);
                // Boxed, to keep the future of every request small.
                match Box::pin(self.hold_once(owned, &ordinal, Access::Lock, Some(ORDINAL))).await?
                {
                    // After a reset in between, the ordinal may have this very call.
                    _ if locks.check().is_err() => continue,
                    Outcome::New(held) => locks.ordinal = Some((held, key.clone())),
                    Outcome::Replayed(occupant) => return Err(refusal(&occupant)),
                }
            }
            return Ok(Outcome::New(locks));
        }
    }
}
