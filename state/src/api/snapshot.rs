//! [`Snapshot`], the last durable state of an entity.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use funk::OwnedShard;

use crate::api::collections::Readable;
use crate::api::job::is_in_step;
use crate::api::kind::EntityState;
use crate::format::record::{Content, RecordKey};
use crate::shell::Shell;
use crate::shell::execution::{Execution, Request};
use crate::shell::transaction::access::{Read, ReadObserver, Reader};
use crate::shell::transaction::attempt::Attempt;
use crate::types::error::Error;

/// The last durable state of the request's key, read without its lock. It dereferences to `T`.
///
/// It has every change that was acknowledged before the request began. It waits neither for a running handler nor for due timers. An
/// entity that has expired is not served.
///
/// Logs end where they did when the snapshot was taken. The rows of a map are read on demand, so they may be newer than the state.
pub struct Snapshot<T> {
    value: T,
    content: Content,
    shell: Arc<Shell>,
    owned: OwnedShard,
    key: Bytes,
    record: RecordKey,
    /// The request or the attempt of a job that has taken the snapshot.
    pub(super) observer: Option<Arc<dyn ReadObserver>>,
    job: Option<Arc<Attempt>>,
}

impl<T: fmt::Debug> fmt::Debug for Snapshot<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Snapshot")
            .field(&self.key)
            .field(&self.value)
            .finish()
    }
}

impl<T: EntityState> Snapshot<T> {
    /// Reads the entity of the request that the calling task handles. With axum, take a `Snapshot` as an argument instead. Cancel safe.
    ///
    /// # Errors
    ///
    /// If the entity is unavailable or unreadable, as for [`Entity::current`](crate::Entity::current).
    pub async fn current() -> Result<Self, Error> {
        let execution = Execution::required()?;
        let snapshot = Self::of(&execution.shell, &execution.request, None)
            .await
            .map_err(|error| execution.fail(error))?;
        execution.note_existence(snapshot.content.exists());
        Ok(Self {
            observer: Some(execution),
            ..snapshot
        })
    }

    pub(crate) async fn of(
        shell: &Arc<Shell>,
        request: &Request,
        job: Option<Arc<Attempt>>,
    ) -> Result<Self, Error> {
        let schema = shell.kinds.schema::<T>()?;
        let record = RecordKey::entity(&schema.name, &request.key)?;
        if let Some(execution) = Execution::current() {
            execution.count_for(&record);
        }
        let mut content = shell.records.snapshot(request.owned, &record).await?;
        if let Some(job) = job.as_ref().filter(|_| !is_in_step()) {
            content.state = job.observe_state(content.state.as_ref());
        }
        let value = content
            .state
            .as_ref()
            .map(|state| schema.decode(&record, state));
        Ok(Self {
            value: value.transpose()?.unwrap_or_default(),
            content,
            shell: shell.clone(),
            owned: request.owned,
            key: request.key.clone(),
            record,
            observer: None,
            job,
        })
    }

    /// The entity's key.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// A shared value, as from [`Entity::dependency`](crate::Entity::dependency).
    ///
    /// # Panics
    ///
    /// If there is none of this type.
    #[track_caller]
    pub fn dependency<D: Clone + 'static>(&self) -> D {
        self.shell.kinds.dependency()
    }

    /// Whether the entity has a state.
    pub fn exists(&self) -> bool {
        self.content.state.is_some()
    }

    /// Whether a job of this name was started, and has neither ended nor been cancelled.
    pub fn has_job(&self, name: &str) -> bool {
        self.observed(("job", name), self.content.head().jobs.contains_key(name))
    }

    /// The state.
    pub fn into_inner(self) -> T {
        self.value
    }
}

impl<T> Deref for Snapshot<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> Readable for Snapshot<T> {}

impl<T> Read for Snapshot<T> {
    fn reader(&self) -> Reader<'_> {
        Reader {
            observer: self.observer.as_deref(),
            ..Reader::unlocked(&self.shell.records, self.owned, &self.record, &self.content)
        }
    }

    fn job(&self) -> Option<&Attempt> {
        self.job.as_deref().filter(|_| !is_in_step())
    }
}
