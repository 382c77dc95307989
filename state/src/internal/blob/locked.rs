//! [`Blob`]: what a transaction can read and change.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use funk::transport::BoxFuture;
use xxhash_rust::xxh3::xxh3_128;

use super::handlers::MESSAGE;
use super::{BlobRef, Calling, KindName};
use crate::api::collections::{Readable, Writable};
use crate::api::repeat::Repeat;
use crate::format::record::{BYTES_VERSION, Content, RecordKey, State};
use crate::format::trace::TraceContext;
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::Transaction;
use crate::shell::transaction::access::{self, Reader, Write as _, Writer};
use crate::types::error::{Error, ErrorKind};

/// A locked entity, with changes that are not committed. Dropping it discards them and releases the lock.
pub struct Blob {
    pub(super) entity: BlobRef,
    pub(super) transaction: Transaction,
    pub(super) stored: Content,
    /// The declared indexes whose terms the program has set (rule X4).
    pub(super) derived: BTreeSet<String>,
    /// Whether the value is not the one from which the program has taken its terms (rule W25).
    pub(super) is_merged: bool,
    /// Whether `stored` was not durable when it was read.
    pub(super) is_pending: bool,
    /// Whether the program has set the value, even if that has changed nothing.
    pub(super) is_written: bool,
}

impl Blob {
    pub(super) fn content(&self) -> &Content {
        &self.transaction.draft().content
    }

    pub(super) fn content_mut(&mut self) -> &mut Content {
        &mut self.transaction.draft_mut().content
    }

    pub(super) fn is_changed(&self) -> bool {
        *self.content() != self.stored || !self.transaction.draft().changes.is_empty()
    }

    /// Waits until what was loaded is durable, also after the lock is released. `None` if there is nothing to wait for.
    pub fn pending(&self) -> Option<BoxFuture<'static, Result<(), Error>>> {
        if !self.is_pending || mutated(Mutant::ReadsUncommitted) {
            return None;
        }
        let (durable, shell) = (self.transaction.held.sync(), self.entity.shell.clone());
        Some(Box::pin(async move {
            durable.await.map_err(|_| shell.custody.unavailable())
        }))
    }

    /// Whether the stored expiry has passed since the entity was locked.
    pub fn has_expired(&self) -> bool {
        self.stored.is_expired(self.entity.shell.node.now_ms())
    }

    /// Fails if the entity has expired under this lock, and a snapshot has seen that (rule E15a).
    pub fn check_expiry(&self) -> Result<(), Error> {
        if !self.transaction.held.has_expired() {
            return Ok(());
        }
        let message = "the key's state expired during the transaction, and the changes were discarded; run it again";
        Err(Error::new(ErrorKind::Cancelled, message).discarded())
    }

    /// The value, with this transaction's changes.
    pub fn value(&self) -> Option<Bytes> {
        self.content()
            .state
            .as_ref()
            .map(|state| state.data.clone())
    }

    /// Whether the entity exists, with this transaction's changes.
    pub fn exists(&self) -> bool {
        self.content().exists()
    }

    /// The entity's kind.
    pub fn kind(&self) -> &KindName {
        &self.entity.kind
    }

    /// Shows, until the result is dropped, that the holder of this lock waits for another entity (rule E8).
    pub fn begin_call(&self, kind: &KindName, key: &[u8]) -> Result<Calling, Error> {
        let target = RecordKey::entity(kind.as_str(), key).ok();
        let calling = self.transaction.held.begin_call(target);
        calling.map_err(|_| self.entity.shell.custody.unavailable())
    }

    /// A hash of [`value`](Self::value), to detect a change without keeping a copy.
    pub fn value_hash(&self) -> Option<u128> {
        Some(xxh3_128(&self.content().state.as_ref()?.data))
    }

    /// Replaces the value. After an error the transaction cannot be committed.
    pub fn put(&mut self, value: Vec<u8>) -> Result<(), Error> {
        self.is_written = true;
        self.content_mut().state = Some(State {
            version: BYTES_VERSION,
            // Without the spare capacity, which the memory budget would not see.
            data: value.into_boxed_slice().into(),
        });
        self.content().check_limits()
    }

    /// Deletes the value, timers, collections and expiry.
    pub fn delete(&mut self) {
        self.transaction.draft_mut().delete();
    }

    /// Sends a durable message to another entity. If it `notifies`, this one is told of a rejection.
    pub fn send(
        &mut self,
        kind: &KindName,
        key: &[u8],
        data: Bytes,
        delay: Duration,
        notifies: bool,
        trace: &TraceContext,
    ) {
        let shell = &self.entity.shell;
        self.transaction.draft_mut().writer(&shell.records).send(
            shell.kinds.address(Some(kind.as_str()), MESSAGE, notifies),
            key,
            delay,
            trace,
            || {
                Ok(State {
                    version: BYTES_VERSION,
                    data,
                })
            },
        );
    }

    /// Discards all changes, and keeps the lock.
    pub fn revert(&mut self) {
        self.transaction.draft_mut().revert(self.stored.clone());
        self.derived.clear();
        self.is_merged = false;
        self.is_written = false;
    }

    /// Whether a job of this name has neither ended nor been cancelled.
    pub fn has_job(&self, name: &str) -> bool {
        self.content().head().jobs.contains_key(name)
    }

    /// Whether this transaction has cancelled a job, started it anew, or made it wait.
    pub fn has_changed_job(&self, name: &str) -> bool {
        self.content().head().jobs.get(name) != self.stored.head().jobs.get(name)
    }

    /// When the entity expires, as the time since 1970.
    pub fn expiry(&self) -> Option<Duration> {
        self.content().head().expires_ms.map(Duration::from_millis)
    }

    /// Sets or removes the [`expiry`](Self::expiry).
    pub fn set_expiry(&mut self, at: Option<Duration>) {
        self.content_mut()
            .edit_head(|head| head.expires_ms = at.map(|at| crate::later(0, at)));
    }

    /// Fails if a change of a collection, a message or the expiry has made the transaction impossible to commit.
    pub fn check(&self) -> Result<(), Error> {
        self.entity.shell.gateway.check_rows()?;
        self.transaction
            .draft()
            .changes
            .check()
            .and_then(|()| self.content().check_limits())
    }

    /// When a timer is due, as the time since 1970.
    pub fn timer(&self, name: &str) -> Option<Duration> {
        Some(Duration::from_millis(
            self.content().timers.get(name)?.due_ms,
        ))
    }

    /// Sets a timer for a time since 1970. After an error the transaction cannot be committed.
    pub fn set_timer(
        &mut self,
        name: &str,
        due: Duration,
        trace: &TraceContext,
    ) -> Result<(), Error> {
        self.writer().set_timer(name, crate::later(0, due), trace);
        self.content().check_limits()
    }

    /// Sets a repeating timer. After an error the transaction cannot be committed.
    pub fn set_repeating_timer(&mut self, name: &str, repeat: &Repeat) -> Result<(), Error> {
        self.writer().repeat_timer(name, &repeat.0);
        self.check()
    }

    /// Cancels a timer, if it is set.
    pub fn cancel_timer(&mut self, name: &str) {
        self.writer().cancel_timer(name);
    }
}

impl Readable for Blob {}

impl access::Read for Blob {
    fn reader(&self) -> Reader<'_> {
        self.transaction.draft().reader(&self.entity.shell.records)
    }
}

impl Writable for Blob {}

impl access::Write for Blob {
    fn writer(&mut self) -> Writer<'_> {
        self.transaction
            .draft_mut()
            .writer(&self.entity.shell.records)
    }
}
