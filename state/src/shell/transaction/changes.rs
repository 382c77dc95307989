//! [`Changes`]: the rows and messages that a transaction has written but not committed.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;

use crate::engine::rows::Edits;
use crate::types::error::Error;
use crate::types::ids::JobId;

/// What a transaction has done beside changing its content. Until its draft is settled, the head has the old lengths of maps.
#[derive(Default)]
pub(crate) struct Changes {
    pub(crate) edits: Edits,
    /// The id of the job whose attempt makes the changes.
    pub(crate) attempt: Option<JobId>,
    /// The first change that failed. The transaction fails with it.
    pub(super) error: Option<Error>,
    /// Whether rows that were read existed before the transaction, so that changing them needs no second read.
    pub(super) existed: Mutex<BTreeMap<Bytes, bool>>,
}

impl Changes {
    pub(crate) fn is_empty(&self) -> bool {
        self.edits.is_empty() && !self.edits.deletes_entity && self.error.is_none()
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        self.error.clone().map_or(Ok(()), Err)
    }
}
