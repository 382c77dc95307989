//! Planned moves of a [`Keeper`]'s state. The final export holds only the chunks that differ from the bulk.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Keeper, Typed, transfer};
use crate::api::handle::Cluster;
use crate::api::service::{AcquireError, ServiceError};
use crate::runtime::Environment;
use crate::transport::BoxFuture;
use crate::types::chunks;
use crate::types::ids::ShardId;
use crate::types::moves::{ExportRequest, Exported, GainedShard, IncomingShard, Transferred};
use crate::types::sync::lock;

/// What a node has of a shard's state when it gains the shard: see [`Keeper::open_with`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Arrival<S> {
    /// The state as the immediately preceding owner left it after its last message. Needs [`Typed::transfers_state`].
    pub current: Option<S>,
    /// Without a current state: an older copy, if one was transferred. It lacks any later change.
    pub stale: Option<S>,
    /// What [`Keeper::prepare`] has returned. It lacks any later change.
    pub prepared: Option<S>,
}

/// A larger buffer is not kept.
const MAX_SPARE_BYTES: usize = 8 << 20;

type Encode<S> = for<'a> fn(&'a S, &'a mut Vec<u8>) -> BoxFuture<'a, Result<(), String>>;

pub(super) struct Codec<S> {
    encode: Encode<S>,
    decode: fn(&[u8]) -> Result<S, rmp_serde::decode::Error>,
    /// A buffer for the next shard. While shards are paused, the page faults of a new one would cost more than the encoding.
    spare: Mutex<Vec<u8>>,
}

impl<S> Codec<S> {
    fn spare(&self) -> MutexGuard<'_, Vec<u8>> {
        lock(&self.spare)
    }

    fn take_buffer(&self) -> Vec<u8> {
        std::mem::take(&mut *self.spare())
    }

    fn return_buffer(&self, mut buffer: Vec<u8>) {
        if buffer.capacity() <= MAX_SPARE_BYTES {
            buffer.clear();
            *self.spare() = buffer;
        }
    }
}

/// A shard between `prepare` and its opening.
pub(super) struct Prepared<S> {
    bulk: Option<Bytes>,
    state: Option<S>,
}

impl<K: Keeper> Typed<K> {
    /// Sends each shard's state straight to its next owner when a node joins or leaves, so that [`Keeper::open`] is needed only after
    /// a failure. Most of it is sent while the shard is still served.
    ///
    /// The format is MessagePack with field names, so a new version of the program can drop fields, and add some with
    /// `#[serde(default)]`. State that cannot be decoded is logged and counts as missing.
    ///
    /// The sender decodes the state once itself. If the result differs, it logs the cause and sends nothing. A field with
    /// `#[serde(skip)]` escapes that check and arrives as its default: rebuild it in [`Keeper::open_with`].
    pub fn transfers_state(mut self) -> Self
    where
        K::State: Serialize + DeserializeOwned,
    {
        self.codec = Some(Codec {
            encode: |state, bytes| Box::pin(async { transfer::encode_checked(state, bytes) }),
            decode: |bytes| rmp_serde::from_slice(bytes),
            spare: Mutex::default(),
        });
        self
    }

    /// [`transfers_state`](Self::transfers_state) for a state that is a `tokio::sync::Mutex`, which serde cannot encode.
    ///
    /// The transfer waits for the lock as a handler does, and holds it while it encodes the content. The format is that of the
    /// content, so a new version of the program can change from one type of mutex to the other.
    pub fn transfers_locked_state<T>(mut self) -> Self
    where
        K: Keeper<State = tokio::sync::Mutex<T>>,
        T: Serialize + DeserializeOwned + Send + 'static,
    {
        self.codec = Some(Codec {
            encode: |state, bytes| {
                Box::pin(async { transfer::encode_checked::<T>(&*state.lock().await, bytes) })
            },
            decode: |bytes| rmp_serde::from_slice(bytes).map(tokio::sync::Mutex::new),
            spare: Mutex::default(),
        });
        self
    }

    pub(super) fn prepared(&self) -> MutexGuard<'_, BTreeMap<ShardId, Prepared<K::State>>> {
        lock(&self.prepared)
    }

    pub(super) async fn prepare_shard(&self, incoming: IncomingShard) -> Result<(), AcquireError> {
        let IncomingShard { shard, bulk, .. } = incoming;
        let prepared = Prepared { bulk, state: None };
        self.prepared().insert(shard, prepared);
        if self.keeper.prepares() {
            let state = self.keeper.prepare(shard).await?;
            self.prepared().entry(shard).and_modify(|p| p.state = state);
        }
        Ok(())
    }

    pub(super) async fn cancel_shard(&self, shard: ShardId) {
        let prepared = self.prepared().remove(&shard);
        if let Some(prepared) = prepared.filter(|_| self.keeper.prepares()) {
            self.keeper.cancel_prepare(shard, prepared.state).await;
        }
    }

    pub(super) async fn export_shard(
        &self,
        request: ExportRequest,
    ) -> Result<Option<Exported>, ServiceError> {
        let state = self.state(request.owned.shard, request.owned.epoch);
        let Some((codec, state)) = self.codec.as_ref().zip(state) else {
            return Ok(None);
        };
        let mut bytes = codec.take_buffer();
        (codec.encode)(&state, &mut bytes).await?;
        let whole = || Exported::whole(bytes.clone());
        let exported = if request.is_final {
            let since = request.since;
            let changes = since.and_then(|mark| chunks::difference(&mark, &bytes));
            changes.map_or_else(whole, Exported::changes)
        } else {
            whole().with_mark(chunks::signature(
                &bytes,
                Environment::current().next_seed(),
            ))
        };
        codec.return_buffer(bytes);
        Ok(Some(exported))
    }

    /// The bulk stays, in case the opening fails and is repeated.
    pub(super) async fn arrival(
        &self,
        cluster: &Cluster,
        gained: GainedShard,
    ) -> Arrival<K::State> {
        let shard = gained.owned.shard;
        let (bulk, prepared) = match self.prepared().get_mut(&shard) {
            Some(prepared) => (prepared.bulk.clone(), prepared.state.take()),
            None => (None, None),
        };
        if gained.state != Transferred::Missing {
            // Decoding many shards must not keep this thread from requests.
            tokio::task::yield_now().await;
        }
        let decode = |bytes: &[u8]| {
            let state = (self.codec.as_ref()?.decode)(bytes);
            let failure = state.as_ref().err();
            let failure =
                failure.map(|error| format!("a shard's state cannot be decoded: {error}"));
            let outcome = failure.as_deref().map_or(Ok(()), Err);
            cluster
                .node()
                .report_hook(std::any::type_name::<K>(), "import", outcome);
            let log = |error| tracing::warn!(%shard, %error, "the transferred state of a shard cannot be decoded");
            state.map_err(log).ok()
        };
        let current = match (gained.state, &bulk) {
            (Transferred::Whole(bytes), _) => decode(&bytes),
            (Transferred::Changes(changes), Some(bulk)) => self.codec.as_ref().and_then(|codec| {
                let mut buffer = codec.take_buffer();
                let state = chunks::patch(bulk, &changes, &mut buffer).and_then(decode);
                codec.return_buffer(buffer);
                state
            }),
            _ => None,
        };
        let stale = bulk.filter(|_| current.is_none());
        Arrival {
            current,
            stale: stale.and_then(|bulk| decode(&bulk)),
            prepared,
        }
    }
}
