//! Entities whose state is any bytes, in transactions that the caller ends: what `funk proxy --state` is built on.
//!
//! Hidden: it may change in any release.

mod admission;
mod handlers;
mod locked;
mod steps;
mod tail;
mod terms;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use funk::{Cluster, OwnedShard, ShardGuard, ShardId};
use funk_http::internal::identity::Buffered;
use funk_http::{Body, Shard};
use http::Response;

use crate::api::collections::Readable;
use crate::api::entities::Entities;
pub use crate::api::runs::{RunRequest, held_by_caller};
pub use crate::engine::jobs::attempt::Due;
pub use crate::engine::jobs::position::{Effects, Verdict};
pub use crate::engine::jobs::record::Failed;
pub use crate::engine::jobs::tries::Plan;
pub use crate::format::json::merge::{Conflict, merge};
use crate::format::record::{
    ARE_KEYS_SECRET, BYTES_VERSION, Content, PROXY_KIND, RecordKey, redact, shown_key,
};
pub use crate::format::runs::RunOutcome;
pub use crate::format::steps::{IfUnread, Source, StoredError};
pub use crate::format::trace::TraceContext;
pub use crate::http::body_hash::BodyHash;
pub use crate::http::fingerprint::{await_fingerprint, hash_body};
pub use crate::http::following::Begun;
use crate::http::following::grant;
pub use crate::http::read_ahead::{Upload, Uploads};
pub use crate::http::{identify, is_success, respond, statuses};
use crate::shell::Shell;
use crate::shell::execution::Execution;
use crate::shell::node::MAX_HOLD;
pub use crate::shell::records::cycles::Calling;
pub use crate::shell::registry::{Background, Pace};
use crate::shell::transaction::access::{self, Reader};
pub use crate::shell::transaction::attempt::{Attempt, digest};
pub use crate::shell::transaction::changes::JobChange;
pub use crate::shell::transaction::steps::origin::{Caller, ChildCall, InTurn, Origin};
pub use crate::shell::transaction::steps::replay::Outcomes;
pub use crate::shell::transaction::steps::results::Step;
pub use crate::shell::transaction::steps::signals::Signal;
pub use crate::shell::transaction::steps::waits::{Awaited, Waited};
pub use crate::shell::transaction::traces::RunningTrace;
use crate::types::error::{Error, ErrorKind};
pub use crate::types::kind_name::KindName;
pub use crate::wire::causes::{Cause, DerivedCall, Provenance};
pub use crate::wire::runs::Invocation;
pub use admission::{Admission, Admitted, IdempotencyKey};
pub use handlers::{OnJob, OnMessage, OnTimer, RejectedBy, Unhandled};
pub use locked::Blob;
pub use steps::{bounds, checked_limit, job_outcome, run};
pub use tail::{LogCursor, LogPage};
pub use terms::OnIndex;

/// The name of the default kind. Part of the stored format.
pub const KIND: &str = PROXY_KIND;

/// A request or response body: `Err` if it is streamed.
pub type Gathered = Result<Buffered, Body>;

/// Makes the logs and errors of this process show a hash in place of a key, whatever its kind.
pub fn redact_keys() {
    ARE_KEYS_SECRET.store(true, Relaxed);
}

/// A key for logs: a hash of it after [`redact_keys`].
pub fn redacted(key: &[u8]) -> String {
    shown_key(key)
}

/// The time since 1970 that timers follow. The node must have started.
pub fn now(entities: &Entities) -> Duration {
    Duration::from_millis(entities.shell.node.now_ms())
}

/// A guard for work without a deadline, if the shard is open. It is held while the lease is out (rule S6b).
pub fn resumable_guard(cluster: &Cluster, shard: ShardId) -> Option<ShardGuard> {
    cluster.resumable_guard(shard, MAX_HOLD)
}

fn check(key: &RecordKey, content: &Content) -> Result<(), Error> {
    match &content.state {
        Some(state) if state.version != BYTES_VERSION => Err(Error::new(
            ErrorKind::Unreadable,
            format!("{key} holds bytes, not JSON; import it as `text` or `base64`"),
        )),
        _ => Ok(()),
    }
}

/// Names an entity under one epoch of its shard. It holds neither a lock nor a guard.
#[derive(Clone)]
pub struct BlobRef {
    shell: Arc<Shell>,
    owned: OwnedShard,
    kind: KindName,
    key: Bytes,
}

impl BlobRef {
    /// What logs and spans show in place of the key, if keys may be secret.
    pub fn key_hash(&self) -> Option<String> {
        let is_secret = self.shell.node.traffic.are_keys_secret();
        is_secret.then(|| redact(&self.key))
    }

    /// The entity of a request's key.
    pub fn new(entities: &Entities, shard: &Shard) -> Self {
        Self {
            shell: entities.shell.clone(),
            owned: OwnedShard {
                shard: shard.shard(),
                epoch: shard.epoch(),
            },
            kind: KindName::default(),
            key: shard.key().clone(),
        }
    }

    /// The entity of a key outside any request. The guard must be that of the key's shard.
    pub fn guarded(entities: &Entities, guard: &ShardGuard, key: Bytes) -> Self {
        Self {
            shell: entities.shell.clone(),
            owned: OwnedShard {
                shard: guard.shard(),
                epoch: guard.epoch(),
            },
            kind: KindName::default(),
            key,
        }
    }

    /// The entity of another kind with this key.
    pub fn with_kind(self, kind: KindName) -> Self {
        Self { kind, ..self }
    }

    /// The entity's kind.
    pub fn kind(&self) -> &KindName {
        &self.kind
    }

    /// Counts a request for the entity. The result is to be kept until the response. A call from another entity `is_nested`.
    pub fn count_request(&self, is_nested: bool) -> Option<impl Send + use<>> {
        let entity = self.record_key().ok()?;
        self.shell
            .records
            .count_request(self.owned.shard, &entity, is_nested)
    }

    /// Counts a request that was shed, and returns the entity's name for the warning.
    pub fn count_shed(&self) -> Option<String> {
        self.count_request(true);
        let entity = self.record_key().ok()?;
        Some(
            self.shell
                .records
                .count_rejection(self.owned.shard, &entity),
        )
    }

    fn record_key(&self) -> Result<RecordKey, Error> {
        RecordKey::entity(self.kind.as_str(), &self.key)
    }

    fn of(execution: &Execution, kind: KindName) -> Self {
        Self {
            kind,
            shell: execution.shell.clone(),
            owned: execution.request.owned,
            key: execution.request.key.clone(),
        }
    }

    /// Reads the last durable content, without the lock (rule E16). The caller holds a guard.
    pub async fn snapshot(&self) -> Result<BlobSnapshot, Error> {
        let key = self.record_key()?;
        let content = self.shell.records.snapshot(self.owned, &key).await?;
        check(&key, &content)?;
        Ok(BlobSnapshot {
            entity: self.clone(),
            key,
            content,
        })
    }

    /// Completes if this entity's lock is that of a caller, or waits for it (rule E8).
    pub async fn find_cycle(&self, kind: &KindName, key: &[u8]) -> Error {
        match (RecordKey::entity(kind.as_str(), key), self.record_key()) {
            (Ok(caller), Ok(target)) => self.shell.records.find_cycle(&[caller], &target).await,
            _ => std::future::pending().await,
        }
    }

    /// Call it before the program gets a request (rule E24).
    pub fn begin(&self) -> Begun {
        Begun::now(&self.shell, self.owned)
    }

    /// Completes a [stamped](Begun::stamp) response after its commit. Returns any other as it is.
    pub async fn grant(&self, response: Response<Body>, is_replay: bool) -> Response<Body> {
        grant(&self.shell, self.owned, &self.key, response, is_replay).await
    }

    /// Fails while no change can be committed because of an operator: the store is suspended, being restored, or not the cluster's.
    pub fn check_writable(&self) -> Result<(), Error> {
        self.shell.custody.check_writable()
    }

    /// The entity's key.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// The key for logs: a hash of it after [`redact_keys`].
    pub fn redacted_key(&self) -> String {
        shown_key(&self.key)
    }

    /// The epoch of the key's shard.
    pub fn epoch(&self) -> funk::Epoch {
        self.owned.epoch
    }

    /// The key's shard.
    pub fn shard(&self) -> ShardId {
        self.owned.shard
    }

    /// A new resumable guard, if the shard is still open under the same epoch.
    pub fn guard(&self) -> Option<ShardGuard> {
        let guard = resumable_guard(&self.shell.node.cluster().ok()?, self.owned.shard)?;
        (guard.epoch() == self.owned.epoch).then_some(guard)
    }
}

/// The result of [`BlobRef::snapshot`].
pub struct BlobSnapshot {
    entity: BlobRef,
    key: RecordKey,
    content: Content,
}

impl BlobSnapshot {
    /// Whether the entity exists.
    pub fn exists(&self) -> bool {
        self.content.exists()
    }

    /// The value.
    pub fn value(&self) -> Option<Bytes> {
        self.content.state.as_ref().map(|state| state.data.clone())
    }
}

impl Readable for BlobSnapshot {}

impl access::Read for BlobSnapshot {
    fn reader(&self) -> Reader<'_> {
        Reader::unlocked(
            &self.entity.shell.records,
            self.entity.owned,
            &self.key,
            &self.content,
        )
    }
}
