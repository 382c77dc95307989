//! Reads, replaces and lists whole entities for an operator.

use bytes::Bytes;
use funk::OwnedShard;

use super::Inspector;
use crate::engine::Access;
use crate::engine::rows::Row;
use crate::format::key_type::KeyType;
use crate::format::keys::{prefixed, successor};
use crate::format::record::{Content, Record, RecordKey};
use crate::shell::records::reads::Layers;
use crate::shell::transaction::{Commit, Transaction};
use crate::store::Scan;
use crate::types::error::Error;
use crate::wire::{Page, StoredContent};

/// In a store without scans. So many of the largest records fit in memory easily.
const KEYS_PER_PAGE: usize = 64;
/// Half of what a response may have.
const PAGE_BYTES: usize = 4 << 20;

/// Whether an export lists this key as an entity.
fn starts_exported_entity(key: &RecordKey) -> bool {
    use KeyType::*;
    match key.key_type() {
        Some(Entity) => key.as_entity().is_some(),
        // Exported with their entity, or as its messages.
        Some(Rest | Row | Inbox | Arrival) => false,
        // An import derives these from the entity's head.
        Some(Job | Waiting | Term | Mark) => false,
        // Only a backup has these.
        Some(IdempotencyKey | Reply | Garbage | Catalog | Period | Limit) | None => false,
    }
}

impl Inspector {
    /// Returns an entity's content, after replacing it by `new` if that is given. Replacing repairs an unreadable record.
    pub(crate) async fn replace(
        &self,
        owned: OwnedShard,
        kind: &str,
        key: &[u8],
        mut new: Option<Content>,
    ) -> Result<Content, Error> {
        let (key, kind) = (RecordKey::checked(kind, key)?, self.kinds.by_name(kind));
        if let Some(content) = new.as_mut().filter(|content| !content.is_empty()) {
            content.check_limits()?;
            (kind.clone()?.check)(&key, content)?;
            self.kinds.derive_imported(&key, content);
        }
        // Operators see an entity as it is, so they do not wait for its timers.
        let mut transaction = Transaction::lock(&self.records, owned, &key).await?;
        let mut response = Content::default();
        if let Some(content) = new {
            transaction.load_or_clear(&self.records)?;
            transaction.replace(content);
        } else {
            transaction
                .load(&self.records, None)
                .map_err(|abort| self.records.error_of(abort))?;
            response = transaction.lend().content;
            // What a removed kind has left behind can be read and deleted. Otherwise its name is likely a typo.
            if response.is_empty() {
                kind?;
            }
        }
        transaction
            .commit(&self.records, Commit::verbatim())
            .await?;
        Ok(response)
    }

    pub(crate) async fn page(&self, owned: OwnedShard, after: Bytes) -> Result<Page, Error> {
        self.page_of(owned, None, after).await
    }

    /// A page without the contents. They are read anyway, because a deleted or expired entity may still have a record.
    pub(super) async fn keys(
        &self,
        owned: OwnedShard,
        kind: Option<&str>,
        after: Bytes,
    ) -> Result<Page, Error> {
        let mut page = self.page_of(owned, kind, after).await?;
        for content in page.entities.iter_mut().flat_map(|(_, content)| content) {
            *content = Content::default();
        }
        Ok(page)
    }

    /// Reads from the store, which has everything that was acknowledged, and leaves the loaded entities alone.
    async fn page_of(
        &self,
        owned: OwnedShard,
        kind: Option<&str>,
        after: Bytes,
    ) -> Result<Page, Error> {
        // A copy of the log is complete only after the claim, which any access waits for. No kind has the empty name.
        self.records
            .hold(owned, &RecordKey::entity("", b"")?, Access::Lock)
            .await?;
        let (rows, next) = match self.gateway.store.has_rows() {
            true => self.scan_records(owned, kind, after).await?,
            false => self.load_records(owned, after).await?,
        };
        let (mut page, mut bytes, now_ms) = (Page::default(), 0, self.node.now_ms());
        for (key, value) in rows {
            if bytes > PAGE_BYTES {
                return Ok(page);
            }
            page.next = Some(key.clone());
            bytes += value.len();
            let key = RecordKey(key);
            let content = self.stored_content(owned, &key, &value).await?;
            if !content
                .as_ref()
                .is_ok_and(|content| content.is_empty() || content.is_expired(now_ms))
            {
                page.entities.push((key, content));
            }
        }
        Ok(Page { next, ..page })
    }

    /// The next records of entities, and the key after which more may follow.
    async fn scan_records(
        &self,
        owned: OwnedShard,
        kind: Option<&str>,
        after: Bytes,
    ) -> Result<(Vec<Row>, Option<Bytes>), Error> {
        let mut range = prefixed(match kind {
            Some(kind) => RecordKey::checked(kind, b"")?.0,
            None => vec![KeyType::Entity as u8].into(),
        });
        range.start = range.start.max(successor(&after));
        if range.is_empty() {
            return Ok(Default::default());
        }
        let mut scan = Scan::new(owned.shard, range, usize::MAX);
        let rows = self
            .records
            .read_step(owned, &mut scan, Layers::default())
            .await?;
        let next = rows
            .last()
            .filter(|_| !scan.range.is_empty())
            .map(|(key, _)| key.clone());
        Ok((rows, next))
    }

    /// The same for a store without scans, and for all kinds.
    async fn load_records(
        &self,
        owned: OwnedShard,
        after: Bytes,
    ) -> Result<(Vec<Row>, Option<Bytes>), Error> {
        let listed = self
            .gateway
            .request(self.gateway.store.list(owned.shard, &after, KEYS_PER_PAGE))
            .await;
        // Receipts and replies follow all entities.
        let keys = listed
            .map_err(|_| self.custody.unavailable())?
            .into_iter()
            .map(RecordKey);
        let keys: Vec<_> = keys
            .take_while(starts_exported_entity)
            .map(|key| (owned.shard, key.0))
            .collect();
        if keys.is_empty() {
            return Ok(Default::default());
        }
        let values = self
            .gateway
            .request(self.gateway.store.load(&keys))
            .await
            .map_err(|_| self.custody.unavailable())?;
        let next = keys.get(KEYS_PER_PAGE - 1).map(|(_, key)| key.clone());
        let rows = keys
            .into_iter()
            .zip(values)
            .filter_map(|((_, key), value)| Some((key, value?)));
        Ok((rows.collect(), next))
    }

    /// The content of a stored record, or why it cannot be read.
    async fn stored_content(
        &self,
        owned: OwnedShard,
        key: &RecordKey,
        value: &[u8],
    ) -> Result<StoredContent, Error> {
        if Record::decode_split(value).is_none() {
            return Ok(Record::decode(value).map(|record| record.content));
        }
        // Both halves at once, since the record may have changed.
        let keys = [key.clone(), key.part(KeyType::Rest, b"")].map(|key| (owned.shard, key.0));
        let halves = self
            .gateway
            .request(self.gateway.store.load(&keys))
            .await
            .map_err(|_| self.custody.unavailable())?;
        let [Some(value), rest] = &halves[..] else {
            return Ok(Ok(Content::default()));
        };
        let record = match Record::decode_split(value) {
            Some(state) => Record::join(state, rest.as_deref().unwrap_or_default()),
            None => Record::decode(value),
        };
        Ok(record.map(|record| record.content))
    }
}
