//! Reads, replaces and lists whole entities for an operator.

use bytes::Bytes;
use funk::OwnedShard;

use super::Inspector;
use crate::engine::Access;
use crate::format::key_type::KeyType;
use crate::format::record::{Content, Record, RecordKey};
use crate::shell::transaction::{Commit, Transaction};
use crate::types::error::Error;
use crate::wire::{Page, StoredContent};

/// So many of the largest records fit in memory easily.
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
        Some(IdempotencyKey | Reply | Garbage | Catalog) | None => false,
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

    /// Reads from the store, which has everything that was acknowledged, and leaves the loaded entities alone.
    pub(crate) async fn page(&self, owned: OwnedShard, after: Bytes) -> Result<Page, Error> {
        // A copy of the log is complete only after the claim, which any access waits for. No kind has the empty name.
        self.records
            .hold(owned, &RecordKey::entity("", b"")?, Access::Lock)
            .await?;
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
        let (mut page, mut bytes) = (Page::default(), 0);
        if keys.is_empty() {
            return Ok(page);
        }
        let values = self
            .gateway
            .request(self.gateway.store.load(&keys))
            .await
            .map_err(|_| self.custody.unavailable())?;
        let is_last = keys.len() < KEYS_PER_PAGE;
        for ((_, key), value) in keys.into_iter().zip(values) {
            if bytes > PAGE_BYTES {
                return Ok(page);
            }
            page.next = Some(key.clone());
            bytes += value.as_ref().map_or(0, Bytes::len);
            let (key, Some(value)) = (RecordKey(key), value) else {
                continue;
            };
            let content = self.stored_content(owned, &key, &value).await?;
            if !content
                .as_ref()
                .is_ok_and(|content| content.is_empty() || content.is_expired(self.node.now_ms()))
            {
                page.entities.push((key, content));
            }
        }
        page.next.take_if(|_| is_last);
        Ok(page)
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
