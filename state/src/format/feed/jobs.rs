//! Picks the rows of a commit from which the timelines of an entity's jobs are read.

use bytes::Bytes;

use crate::format::head::StoredMessage;
use crate::format::key_type::KeyType;
use crate::format::keys::Owner;
use crate::format::record::RecordKey;
use crate::format::runs::{Message, RUN_MESSAGE, RunOutcome};
use crate::store::batch::Change;

/// The id of a child and its outcome, if this row is the message with which it tells its parent.
pub(crate) fn end_of_child(key: &[u8], value: Option<&Bytes>) -> Option<(String, RunOutcome)> {
    let row = value.filter(|_| KeyType::of(key) == Some(KeyType::Arrival))?;
    let message = StoredMessage::decode(row).ok();
    let body = message.filter(|it| it.name == RUN_MESSAGE)?.body.data;
    match postcard::from_bytes(&body).ok()? {
        Message::Ended {
            parent, outcome, ..
        } => Some((parent.step_id, outcome)),
        _ => None,
    }
}

/// The entity's record, the records of its jobs, and its rows. A child leaves its outcome only in a message, so those come along.
pub(crate) fn rows_of_jobs(
    entity: &RecordKey,
    owner: Owner,
    rows: impl IntoIterator<Item = Change>,
) -> Vec<Change> {
    let is_own = |row: &Change| match KeyType::of(&row.key) {
        Some(KeyType::Rest | KeyType::Job) => {
            let part = RecordKey(row.key.clone());
            part.as_part().is_some_and(|(whole, _)| whole == *entity)
        }
        _ => row.key == entity.0 || owner.has_row(&row.key),
    };
    let (mut own, mut others): (Vec<_>, Vec<_>) = rows.into_iter().partition(is_own);
    if !own.is_empty() {
        others.retain(|row| end_of_child(&row.key, row.value.as_ref()).is_some());
        own.append(&mut others);
    }
    own
}
