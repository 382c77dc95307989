//! The calls that an owner gets for its entities, and their encoding.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use funk::moves::{ExportRequest, Exported, GainedShard};
use funk::{AcquireError, Cluster, OwnedShard, Service, ServiceError, ServiceRequest};
use postcard::ser_flavors::Size;
use serde::{Deserialize, Serialize, Serializer};

use super::Engine;
use super::transaction::{Identity, Outcome, Request};
use crate::error::{Error, ErrorKind};
use crate::lock;
use crate::record::{Content, Record, RecordKey};

/// The name of the service.
pub(crate) const SERVICE: &str = "funk.entities";
/// So many of the largest records fit in memory easily.
const KEYS_PER_PAGE: usize = 64;
/// Half of what a response may have.
const PAGE_BYTES: usize = 4 << 20;

/// Encoded by position: append only.
#[derive(Serialize, Deserialize)]
pub(crate) enum Call<'a> {
    /// A typed message. The response is its encoded reply.
    Ask {
        name: &'a str,
        #[serde(serialize_with = "as_bytes")]
        message: &'a [u8],
        identity: Identity,
        chain: Vec<RecordKey>,
    },
    /// Which entities the holder of this one's lock is calling.
    Probe(RecordKey),
    /// The [`Content`] of the entity of this kind.
    Get(String),
    /// Replaces the content of the entity of this kind.
    Put(String, Content),
    /// The [`Page`] of a shard that follows this record key.
    Page(Bytes),
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Page {
    /// Each entity's content, or why it cannot be read.
    pub(crate) entities: Vec<(RecordKey, Result<Content, String>)>,
    /// Where the next page starts.
    pub(crate) next: Option<Bytes>,
}

/// A slice is otherwise written byte by byte.
fn as_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// Allocates once: `Bytes` needs a second allocation for a vector with spare capacity.
pub(crate) fn try_encode(value: &impl Serialize) -> postcard::Result<Bytes> {
    let size = postcard::serialize_with_flavor(value, Size::default())?;
    postcard::to_extend(value, Vec::with_capacity(size)).map(Bytes::from)
}

fn encode(value: &impl Serialize) -> Bytes {
    try_encode(value).expect("plain data always encodes")
}

impl Call<'_> {
    pub(crate) fn encode(&self) -> Bytes {
        encode(self)
    }
}

pub(crate) fn decode_response(mut bytes: Bytes) -> Result<Bytes, Error> {
    let unreadable = "the owner's response cannot be read; do all nodes run the same release?";
    let response: Result<&[u8], Error> = match postcard::take_from_bytes(&bytes) {
        Ok((response, [])) => response,
        _ => Err(Error::new(ErrorKind::ReplyLost, unreadable)),
    };
    let start = bytes.len() - response?.len();
    bytes.advance(start);
    Ok(bytes)
}

pub(crate) struct EntityService(pub(crate) Arc<Engine>);

impl Service for EntityService {
    async fn call(&self, mut request: ServiceRequest) -> Result<Bytes, ServiceError> {
        Ok(encode(&self.0.serve(&mut request).await))
    }

    fn transfers(&self) -> bool {
        true
    }

    /// There is no bulk: the hot records are few, and are the ones that change.
    async fn export(&self, request: ExportRequest) -> Result<Option<Exported>, ServiceError> {
        let records = request
            .is_final
            .then(|| self.0.export_hot_records(request.owned));
        Ok(records.flatten().map(Exported::whole))
    }

    async fn acquire_with(
        &self,
        cluster: Cluster,
        shards: Vec<GainedShard>,
    ) -> Result<(), AcquireError> {
        self.0.attach(&cluster);
        self.0.acquire(&shards);
        Ok(())
    }

    async fn release(&self, _: Cluster, shards: Vec<OwnedShard>) {
        self.0.release(&shards);
    }
}

impl Engine {
    async fn serve(self: &Arc<Self>, call: &mut ServiceRequest) -> Result<Bytes, Error> {
        let owned = OwnedShard {
            shard: call.guard.shard(),
            epoch: call.guard.epoch(),
        };
        let unreadable = |_| {
            Error::invalid("the owner cannot read the call; do all nodes run the same release?")
        };
        let message = postcard::from_bytes(&call.body).map_err(unreadable)?;
        // A call that is addressed to a shard has no key, and must not create the empty key's entity in that shard.
        if call.key.is_empty()
            && !matches!(message, Call::Page(_))
            && call.cluster.shard_of(b"") != Some(owned.shard)
        {
            return Err(Error::invalid("the call has no key"));
        }
        match message {
            Call::Ask {
                name,
                message,
                identity,
                chain,
            } => {
                let handler = self.kinds.handler(name)?;
                let request = Request {
                    owned,
                    key: std::mem::take(&mut call.key),
                    identity,
                    chain,
                    time_left: call.time_left,
                };
                let outcome = self
                    .execute(request, || Some(handler.handle.call(message)))
                    .await?;
                let (Outcome::Handled(Ok(reply) | Err(reply)) | Outcome::Replayed(reply)) = outcome;
                Ok(reply)
            }
            Call::Probe(entity) => {
                let slot = self.shard(owned)?.existing_slot(&entity);
                Ok(encode(
                    &slot
                        .map(|slot| lock(&slot.waits_for).clone())
                        .unwrap_or_default(),
                ))
            }
            // Boxed, to keep the future of every call small.
            Call::Get(kind) => Box::pin(self.replace(owned, &kind, &call.key, None)).await,
            Call::Put(kind, content) => {
                Box::pin(self.replace(owned, &kind, &call.key, Some(content))).await
            }
            Call::Page(after) => Ok(encode(&Box::pin(self.page(owned, after)).await?)),
        }
    }

    /// Returns an entity's content, after replacing it by `new` if that is given. Replacing repairs an unreadable record.
    async fn replace(
        &self,
        owned: OwnedShard,
        kind: &str,
        key: &[u8],
        new: Option<Content>,
    ) -> Result<Bytes, Error> {
        let kind = self.kinds.by_name(kind)?;
        let (key, deadline) = (RecordKey::entity(&kind.name, key)?, self.store_deadline());
        let shard = self.claimed_shard(owned, deadline).await?;
        let mut locked = self.lock(&shard, &key, deadline).await?;
        let (batch, content) = match new {
            None => (Ok(locked.batch()), encode(&locked.record()?.content)),
            Some(content) => {
                content.check_limits()?;
                (kind.check)(&key, &content)?;
                if content.bytes() > locked.cached.record.content.bytes() && self.store.is_full() {
                    return Err(Error::full());
                }
                let cached = &mut *locked.cached;
                (cached.record.content, cached.corrupt, cached.is_own) = (content, None, false);
                (
                    self.write(&shard, &[&locked], vec![locked.change()]),
                    Bytes::new(),
                )
            }
        };
        drop(locked);
        match async { shard.wait_for(batch?).await }.await {
            Ok(()) => Ok(content),
            Err(closed) if closed.is_in_doubt => Err(self.unavailable().after_doubt()),
            Err(_) => Err(self.unavailable()),
        }
    }

    /// Reads from the store, which has everything that was acknowledged, and leaves the loaded entities alone.
    async fn page(&self, owned: OwnedShard, after: Bytes) -> Result<Page, Error> {
        self.claimed_shard(owned, self.store_deadline()).await?;
        let listed = self
            .request(self.store.list(owned.shard, &after, KEYS_PER_PAGE))
            .await;
        // Idempotency keys follow all entities.
        let keys = listed
            .map_err(|_| self.unavailable())?
            .into_iter()
            .map(RecordKey);
        let keys: Vec<_> = keys
            .take_while(|key| key.as_entity().is_some())
            .map(|key| (owned.shard, key.0))
            .collect();
        let (mut page, mut bytes) = (Page::default(), 0);
        if keys.is_empty() {
            return Ok(page);
        }
        let values = self
            .request(self.store.load(&keys))
            .await
            .map_err(|_| self.unavailable())?;
        let is_last = keys.len() < KEYS_PER_PAGE;
        for ((_, key), value) in keys.into_iter().zip(values) {
            if bytes > PAGE_BYTES {
                return Ok(page);
            }
            page.next = Some(key.clone());
            bytes += value.as_ref().map_or(0, Bytes::len);
            let content = value.map(|value| Record::decode(&value).map(|record| record.content));
            if let Some(content) =
                content.filter(|content| !content.as_ref().is_ok_and(Content::is_empty))
            {
                page.entities.push((RecordKey(key), content));
            }
        }
        page.next.take_if(|_| is_last);
        Ok(page)
    }
}
