//! [`Commit`]: what one commit has written about the jobs of an entity.

use std::sync::Arc;

use bytes::Bytes;

use crate::engine::jobs::record::JobRecord;
use crate::format::feed::changes::content_of;
use crate::format::feed::jobs::end_of_child;
use crate::format::head::Head;
use crate::format::key_type::KeyType;
use crate::format::keys::{ROW_PREFIX_BYTES, last_number};
use crate::format::record::{Record, RecordKey, State};
use crate::format::runs::RunOutcome;
use crate::store::batch::Change;
use crate::types::ids::{CollectionId, JobId};

/// A row of a map. Without a value it was removed.
pub(super) struct Written {
    pub(super) map: CollectionId,
    pub(super) item: String,
    pub(super) value: Option<State>,
}

#[derive(Default)]
pub(in crate::operator) struct Commit {
    pub(super) time_ms: u64,
    /// `None` unless it has written the head.
    pub(super) head: Option<Arc<Head>>,
    pub(super) rows: Vec<Written>,
    pub(super) records: Vec<(JobId, JobRecord)>,
    /// By the ids of the children.
    pub(super) ends: Vec<(String, RunOutcome)>,
}

fn written(Change { key, value, .. }: &Change) -> Option<Written> {
    let (prefix, item) = key.split_at_checked(ROW_PREFIX_BYTES)?;
    Some(Written {
        map: CollectionId(last_number(prefix)),
        item: str::from_utf8(item).ok()?.to_owned(),
        value: value.as_ref().map(State::of_row).transpose().ok()?,
    })
}

impl Commit {
    /// Takes the rows that [`rows_of_jobs`](crate::format::feed::jobs::rows_of_jobs) has picked, and passes over corrupt ones.
    pub(in crate::operator) fn new(entity: &RecordKey, time_ms: u64, rows: Vec<Change>) -> Self {
        let mut commit = Self {
            time_ms,
            ..Self::default()
        };
        let (mut first, mut rest): (Option<Option<Bytes>>, Option<Bytes>) = (None, None);
        for row in rows {
            match KeyType::of(&row.key) {
                _ if row.key == entity.0 => first = Some(row.value),
                Some(KeyType::Rest) => rest = row.value,
                Some(KeyType::Row) => commit.rows.extend(written(&row)),
                Some(KeyType::Job) => {
                    let record = row.value.and_then(|value| Record::decode(&value).ok());
                    let id = JobId(last_number(&row.key));
                    let record = record.map(|it| (id, JobRecord::of(&it.content)));
                    commit.records.extend(record);
                }
                _ => commit
                    .ends
                    .extend(end_of_child(&row.key, row.value.as_ref())),
            }
        }
        if first.is_some() || rest.is_some() {
            let content = content_of(first.flatten().as_ref(), rest.as_ref());
            commit.head = content.map(|content| content.head.unwrap_or_default());
        }
        commit
    }
}
