//! [`Reader`]: reads an entity's record and rows from the store.

use bytes::Bytes;

use super::page::{Page, scan};
use crate::api::client::EntityClient;
use crate::engine::rows::Row;
use crate::format::feed::changes::content_of;
use crate::format::head::{Collection, Head};
use crate::format::key_type::KeyType;
use crate::format::keys::{Owner, ROW_PREFIX_BYTES, prefixed, successor};
use crate::format::record::{Content, Record, RecordKey, State};
use crate::format::runs::{Run, function_of, run_row};
use crate::format::steps::SHARED_MAP;
use crate::operator::job_notes::FailedJob;
use crate::operator::jobs::RelatedJob;
use crate::operator::parts::Address;
use crate::types::error::Error;

pub(in crate::operator) struct Reader<'a> {
    pub(super) client: &'a EntityClient,
    pub(super) address: Address,
    pub(in crate::operator) entity: RecordKey,
}

impl<'a> Reader<'a> {
    pub(in crate::operator) fn new(
        client: &'a EntityClient,
        kind: &str,
        key: &Bytes,
    ) -> Result<Self, Error> {
        Ok(Self {
            client,
            address: Address::Key(key.clone()),
            entity: RecordKey::checked(kind, key)?,
        })
    }

    pub(super) async fn stored(&self, key: &RecordKey) -> Result<Option<Bytes>, Error> {
        let range = key.0.clone()..successor(&key.0);
        let mut page = scan(self.client, &self.address, range, "").await?;
        Ok(page.items.pop().map(|(_, value)| value))
    }

    /// The durable content. It does not wait for the entity's lock, which a stuck handler may hold.
    pub(super) async fn content(&self) -> Result<Content, Error> {
        let first = self.stored(&self.entity).await?;
        let rest = match first.as_deref().and_then(Record::decode_split) {
            Some(_) => self.stored(&self.entity.part(KeyType::Rest, b"")).await?,
            None => None,
        };
        let now_ms = self.client.environment().wall_nanos() / 1_000_000;
        match content_of(first.as_ref(), rest.as_ref()) {
            Some(content) if !content.is_empty() && !content.is_expired(now_ms) => Ok(content),
            // The owner explains a corrupt record or a mistyped kind, and also reads a store that has no scans.
            _ => {
                let (kind, key) = self.entity.as_entity().unwrap_or_default();
                self.client.content(kind, &key).await
            }
        }
    }

    /// A page of the rows whose items begin with `prefix`. A map that does not exist has none.
    pub(super) async fn rows(
        &self,
        map: Option<&Collection>,
        prefix: &str,
        cursor: &str,
    ) -> Result<Page<Row>, Error> {
        let Some(map) = map else {
            return Ok(Page::new(Vec::new(), None));
        };
        let range = prefixed(Owner::of(&self.entity).row(map.id, prefix.as_bytes()));
        scan(self.client, &self.address, range, cursor).await
    }

    /// Those that are children have their parents.
    pub(in crate::operator) async fn kept_jobs(
        &self,
        head: &Head,
    ) -> Result<Vec<FailedJob>, Error> {
        let mut jobs = Vec::new();
        for (name, kept) in &head.kept {
            let mut job = FailedJob::new(&self.entity, name.clone(), kept.clone());
            let shared = function_of(name).and(head.maps.get(SHARED_MAP));
            let rows = self.rows(shared, &run_row(name), "").await?.items;
            let row = rows.first().and_then(|(_, row)| State::of_row(row).ok());
            let run = row.and_then(|row| postcard::from_bytes::<Run>(&row.data).ok());
            job.parent = (run.and_then(|run| run.parent))
                .map(|parent| Box::new(RelatedJob::new((parent.entity, parent.job))));
            jobs.push(job);
        }
        Ok(jobs)
    }
}

/// The item in the key of a map's row.
pub(super) fn item_of(row: &[u8]) -> &[u8] {
    row.get(ROW_PREFIX_BYTES..).unwrap_or_default()
}
