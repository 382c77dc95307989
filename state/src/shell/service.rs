//! The calls that an owner gets for its entities, and the hooks by which it gains and loses shards.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use funk::moves::{ExportRequest, Exported, GainedShard, Transferred};
use funk::{AcquireError, Cluster, OwnedShard, Service, ServiceError, ServiceRequest};

use super::Shell;
use super::import::with_key;
use super::locking::Outcome;
use super::transaction::Request;
use crate::engine::{Access, Write};
use crate::format::head::Head;
use crate::format::record::{Content, Record, RecordKey};
use crate::types::error::{Context, Error, ErrorKind};
use crate::wire::{
    Call, FOLLOW_MESSAGE, HotRecords, Inspect, Page, UNKNOWN_CALL, WITH_HEADS, WITH_SECTIONS,
    encode,
};

/// So many of the largest records fit in memory easily.
const KEYS_PER_PAGE: usize = 64;
/// Half of what a response may have.
const PAGE_BYTES: usize = 4 << 20;

pub(crate) struct EntityService(pub(crate) Arc<Shell>);

impl Service for EntityService {
    async fn call(&self, mut request: ServiceRequest) -> Result<Bytes, ServiceError> {
        let response = self.0.serve(&mut request).await;
        let response = response.map_err(|error| for_caller(error, &request));
        // Clients of every release repeat a call after this kind, and only after this one.
        Ok(encode(&response.map_err(|error| match error.context {
            Context::Moving => Error::new(ErrorKind::Ambiguous, error.to_string()),
            _ => error,
        })))
    }

    fn is_resumable(&self) -> bool {
        true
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
        self.0.node().clock.compare_once(&cluster).await;
        self.0.acquire(&shards);
        Ok(())
    }

    async fn release(&self, _: Cluster, shards: Vec<OwnedShard>) {
        for shard in shards
            .iter()
            .flat_map(|owned| self.0.shards.get(owned.shard))
        {
            shard.step(|shard| shard.release());
        }
    }
}

impl Shell {
    /// The claim follows in the background, so a store that is down does not make shards move.
    fn acquire(&self, acquired: &[GainedShard]) {
        for gained in acquired {
            let (hot, now) = (self.decode_hot_records(&gained.state), self.now());
            let shard = self
                .shards
                .get_or_insert(gained.owned.shard, &self.node().tasks);
            shard.step(|shard| shard.acquire(gained.owned.epoch, hot, now));
        }
        let owned = self.shards.matching(|shard| shard.epoch().is_some());
        self.shards.owned.store(owned.len(), Relaxed);
    }

    /// To be called once the shard has drained. `None` if there is nothing to send.
    fn export_hot_records(&self, owned: OwnedShard) -> Option<Bytes> {
        let (shards, is_from_log) = (self.shards.owned.load(Relaxed).max(1), self.log.is_some());
        let shard = self.shards.get(owned.shard).ok()?;
        let records = shard.step(|shard| {
            (shard.epoch() == Some(owned.epoch)).then(|| shard.hot_records(shards))
        })?;
        (!records.is_empty()).then(|| {
            encode(&HotRecords {
                is_from_log,
                records,
            })
        })
    }

    fn decode_hot_records(&self, state: &Transferred) -> Vec<(RecordKey, Record)> {
        let Transferred::Whole(bytes) = state else {
            return Vec::new();
        };
        let hot = postcard::from_bytes::<HotRecords>(bytes).ok();
        let hot = hot.filter(|hot| hot.is_from_log == self.log.is_some());
        let decode = |(key, value): (_, Option<Bytes>)| {
            let record = value.map_or(Ok(Record::default()), |value| Record::decode(&value));
            Some((key, record.ok()?))
        };
        hot.into_iter()
            .flat_map(|hot| hot.records)
            .filter_map(decode)
            .collect()
    }

    async fn serve(self: &Arc<Self>, call: &mut ServiceRequest) -> Result<Bytes, Error> {
        let owned = OwnedShard {
            shard: call.guard.shard(),
            epoch: call.guard.epoch(),
        };
        let unreadable = |_| Error::invalid(UNKNOWN_CALL);
        let (message, rest) = postcard::take_from_bytes(&call.body).map_err(unreadable)?;
        // A call that is addressed to a shard has no key, and must not create the empty key's entity in that shard.
        if call.key.is_empty()
            && !matches!(
                message,
                Call::Page(_)
                    | Call::Operate(_)
                    | Call::FailingTimers(_)
                    | Call::Index(_)
                    | Call::Wake(_)
                    | Call::Inspect(Inspect::Scan(_) | Inspect::Jobs(_))
            )
            && call.cluster.shard_of(b"") != Some(owned.shard)
        {
            return Err(Error::invalid("the call has no key"));
        }
        match message {
            Call::Ask {
                name: FOLLOW_MESSAGE,
                message,
                ..
            } => {
                let follow = postcard::from_bytes(message).map_err(unreadable)?;
                Box::pin(self.serve_subscriber(&call.guard, &call.key, follow, false)).await
            }
            Call::Follow(follow) => {
                Box::pin(self.serve_subscriber(&call.guard, &call.key, follow, true)).await
            }
            Call::Inspect(inspect) => Box::pin(self.inspect(owned, &call.key, inspect)).await,
            Call::Index(index) => Box::pin(self.serve_index(owned, index)).await,
            Call::Wake(wake) => {
                self.wake(wake);
                Ok(Bytes::new())
            }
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
                    timer: None,
                    duty: None,
                };
                let outcome = self
                    .execute(request, || Some(handler.handle.call(message)))
                    .await?;
                let (Outcome::New(Ok(reply) | Err(reply)) | Outcome::Replayed(reply)) = outcome;
                Ok(reply)
            }
            Call::Probe(entity) => {
                let shard = self.shards.get(owned.shard)?;
                Ok(encode(&shard.step(|shard| shard.calls_of(&entity))))
            }
            // Boxed, to keep the future of every call small.
            Call::Get(kind) => {
                let content = Box::pin(self.replace(owned, &kind, &call.key, None)).await?;
                with_heads(&content, vec![content.head.as_deref()], rest)
            }
            Call::Put(kind, content) => {
                Box::pin(self.replace(owned, &kind, &call.key, Some(content)))
                    .await
                    .map(|_| Bytes::new())
            }
            Call::Page(after) => {
                let page = Box::pin(self.page(owned, after)).await?;
                let heads = page
                    .entities
                    .iter()
                    .map(|(_, content)| content.as_ref().ok()?.head.as_deref());
                with_heads(&page, heads.collect(), rest)
            }
            Call::Operate(operation) => {
                Box::pin(self.operate(&call.cluster, owned.shard, operation)).await
            }
            Call::FailingTimers(after) => Ok(encode(
                &self
                    .timer_errors
                    .failing(Box::pin(self.page(owned, after)).await?),
            )),
        }
    }

    /// Returns an entity's content, after replacing it by `new` if that is given. Replacing repairs an unreadable record.
    async fn replace(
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
            self.derive_imported(&key, content);
        }
        // Operators see an entity as it is, so they do not wait for its timers.
        let held = self.hold(owned, &key, Access::Lock).await?;
        let old = held.read(self).map_err(|reset| self.after_reset(reset))?;
        // What a removed kind has left behind can be read and deleted. Otherwise its name is likely a typo.
        if new.is_none() && old.as_ref().is_ok_and(|old| old.content.is_empty()) {
            kind?;
        }
        let response = match new {
            None => old?.content,
            Some(_) => Content::default(),
        };
        let content = new.map(|content| (&held.hold, content, false));
        let committed = self.commit(
            &held,
            Write {
                content,
                ..Write::default()
            },
        );
        drop(held);
        committed.await.map_err(|reset| self.after_reset(reset))??;
        Ok(response)
    }

    /// Reads from the store, which has everything that was acknowledged, and leaves the loaded entities alone.
    async fn page(&self, owned: OwnedShard, after: Bytes) -> Result<Page, Error> {
        // A copy of the log is complete only after the claim, which any access waits for. No kind has the empty name.
        self.hold(owned, &RecordKey::entity("", b"")?, Access::Lock)
            .await?;
        let listed = self
            .request(self.store.list(owned.shard, &after, KEYS_PER_PAGE))
            .await;
        // Receipts and replies follow all entities.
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
            let (key, Some(value)) = (RecordKey(key), value) else {
                continue;
            };
            let content = self.stored_content(owned, &key, &value).await?;
            if !content
                .as_ref()
                .is_ok_and(|content| content.is_empty() || content.is_expired(self.now_ms()))
            {
                page.entities.push((key, content));
            }
        }
        page.next.take_if(|_| is_last);
        Ok(page)
    }
}

/// An operator who has named a key gets it back in the error, also if the node's log must not show it.
fn for_caller(error: Error, request: &ServiceRequest) -> Error {
    match postcard::from_bytes(&request.body) {
        Ok(Call::Get(_) | Call::Put(..) | Call::Inspect(_)) => with_key(error, &request.key),
        _ => error,
    }
}

/// A caller that does not know heads would take an entity without its rows for all of it. The same holds for sections.
fn with_heads(
    response: &impl serde::Serialize,
    heads: Vec<Option<&Head>>,
    known: &[u8],
) -> Result<Bytes, Error> {
    match known {
        [WITH_SECTIONS] => {
            let heads = heads.into_iter().map(|head| head.map(Head::encode));
            Ok(encode(&(response, Vec::from_iter(heads))))
        }
        _ if heads.iter().flatten().any(|head| head.has_sections()) => Err(Error::invalid(
            "an entity uses a feature of protocol version 6, such as a repeating timer; upgrade this client to read it",
        )),
        [WITH_HEADS] => Ok(encode(&(response, heads))),
        _ if heads.iter().all(Option::is_none) => Ok(encode(response)),
        _ => Err(Error::invalid(
            "an entity has collections, jobs or an expiry; upgrade this client to read it",
        )),
    }
}
