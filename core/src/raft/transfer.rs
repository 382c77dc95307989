//! Sends the extension's state to a member, ahead of a snapshot that only refers to it (rule D3).
//!
//! This file has the transfer of protocol version 6, and what [`update`](super::update) shares with it. The leader reads pages from an
//! export, and the member writes them to a new file. After a lost connection the transfer continues from the member's cursor.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::network::RPCTypes;

use super::LocalMember;
use super::checkpoints::{Checkpoints, blocking};
use super::combined_state::NO_EXTENSION;
use super::extension_state::{Export, Import, Page};
use super::network::{Client, unexpected_reply, unreachable};
use super::rpc::{Call, Rejection, Reply, TransferPart, TransferPosition, TransferReply};
use super::snapshot::SNAPSHOT_RESUME_TIMEOUT;
use super::types::{RpcError, Vote};
use super::update::Updates;
use crate::runtime::Environment;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{LogIndex, RaftId, Term};
use crate::types::time::Time;

/// The export for each member, and when it was last used. It keeps the file from reusing blocks, so it must expire.
type Exports = BTreeMap<RaftId, (Arc<dyn Export>, Time)>;

/// The transfers of one raft member, in both directions. Clones share them.
#[derive(Clone)]
pub(super) struct Transfers {
    pub(super) checkpoints: Checkpoints,
    exports: Arc<Mutex<Exports>>,
    pub(super) updates: Updates,
    /// Locked only by blocking jobs, or without waiting.
    incoming: Arc<Mutex<Option<Incoming>>>,
}

struct Incoming {
    import: Box<dyn Import>,
    position: TransferPosition,
    /// When the latest page arrived.
    since: Time,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Transfers {
    pub(super) fn new(checkpoints: Checkpoints) -> Self {
        Self {
            checkpoints,
            exports: Arc::default(),
            updates: Updates::default(),
            incoming: Arc::default(),
        }
    }

    /// Drops the transfers that have made no progress for a while.
    pub(super) fn expire(&self, now: Time) {
        self.updates.expire(now);
        lock(&self.exports).retain(|_, (_, used)| now < *used + SNAPSHOT_RESUME_TIMEOUT);
        if let Ok(mut incoming) = self.incoming.try_lock() {
            incoming.take_if(|incoming| now >= incoming.since + SNAPSHOT_RESUME_TIMEOUT);
        }
    }

    /// Returns once the member has durably stored a state that includes the entries before `snapshot_end`.
    pub(super) async fn send(
        &self,
        client: &Client,
        vote: &Vote,
        snapshot_end: LogIndex,
        ttl: Duration,
    ) -> Result<(), RpcError> {
        let state = &self.checkpoints.state;
        if state.stored_bytes().is_none() {
            return Ok(());
        }
        let (needed, to) = (state.end().min(snapshot_end), client.target());
        let send = async |page| {
            let call = Call::Transfer(TransferPart {
                vote: vote.clone(),
                needed,
                page,
            });
            match client.call(call, RPCTypes::InstallSnapshot, ttl).await? {
                Reply::Transfer(reply) => Ok(reply),
                _ => Err(unexpected_reply()),
            }
        };
        // Ask first, so that a member that is down holds no export.
        let TransferReply::Continue(received) = send(None).await? else {
            return Ok(());
        };
        let earlier = lock(&self.exports).remove(to).map(|(export, _)| export);
        let export = earlier.filter(|export| export.end() >= needed);
        let export = export.or_else(|| state.export());
        let export = export.ok_or_else(|| unreachable("the state was replaced"))?;
        let end = export.end();
        let resumed = received.filter(|received| received.end == end);
        let mut cursor = resumed.map_or_else(Bytes::new, |resumed| resumed.cursor);
        tracing::info!(%to, resumes = !cursor.is_empty(), "sending the entities to a member");
        let mut page = self.read(&export, Some(cursor.clone())).await?;
        while let Some(current) = page {
            if self
                .checkpoints
                .stores
                .purged()
                .is_some_and(|purged| purged.index >= snapshot_end.0)
            {
                return Err(unreachable("the log no longer continues from the snapshot"));
            }
            let now = Environment::current().now();
            lock(&self.exports).insert(to.clone(), (export.clone(), now));
            let next = current.next.clone();
            let sent = send(Some((TransferPosition { end, cursor }, current)));
            let (reply, following) = tokio::join!(biased; sent, self.read(&export, next.clone()));
            match reply? {
                TransferReply::Complete => {
                    lock(&self.exports).remove(to);
                    return Ok(());
                }
                TransferReply::Continue(Some(at)) if Some(&at.cursor) == next.as_ref() => {
                    (cursor, page) = (at.cursor, following?);
                }
                TransferReply::Continue(_) => break,
            }
        }
        Err(unreachable("the member has lost its part of the entities"))
    }

    /// An error stops this node, so that nothing corrupt is sent (rule D5).
    async fn read(
        &self,
        export: &Arc<dyn Export>,
        cursor: Option<Bytes>,
    ) -> Result<Option<Page>, RpcError> {
        let Some(cursor) = cursor else {
            return Ok(None);
        };
        let export = export.clone();
        let page = blocking(move || export.page(&cursor)).await;
        let page = page.inspect_err(|error| self.checkpoints.volume.fail(error));
        if let Some(page) = page.map_err(unreachable)? {
            return Ok(Some(page));
        }
        let reason = "a transfer of the entities was abandoned, because it makes their file grow and the disk is nearly full";
        tracing::warn!("{reason}; free some space, or reduce the writes");
        lock(&self.exports).clear();
        Err(unreachable(reason))
    }

    /// Stores the page if it is the next one. Returns the position that follows, or `None` for a malformed page. Blocks.
    fn store(
        &self,
        page: Option<(TransferPosition, Page)>,
        now: Time,
    ) -> io::Result<Option<TransferReply>> {
        let mut slot = lock(&self.incoming);
        if let Some((position, page)) = page {
            let is_next = slot.as_ref().is_some_and(|own| own.position == position);
            if !is_next && position.cursor.is_empty() {
                *slot = None;
                *slot = Some(Incoming {
                    import: self.checkpoints.state.import()?,
                    position: position.clone(),
                    since: now,
                });
            }
            if let Some(mut incoming) = slot.take_if(|own| own.position == position) {
                if !incoming.import.push(&page)? {
                    return Ok(None);
                }
                if let Some(next) = page.next {
                    (incoming.position.cursor, incoming.since) = (next, now);
                    *slot = Some(incoming);
                }
            }
        }
        let position = slot.as_ref().map(|own| own.position.clone());
        Ok(Some(TransferReply::Continue(position)))
    }

    /// Returns `None` for a malformed page.
    pub(super) async fn receive(&self, part: TransferPart) -> io::Result<Option<Reply>> {
        let Checkpoints { state, volume, .. } = &self.checkpoints;
        if state.end() < part.needed {
            let (environment, delay) = (Environment::current(), volume.delay());
            if !delay.is_zero() {
                environment.sleep(delay).await;
            }
            let (transfers, now) = (self.clone(), environment.now());
            let stored = blocking(move || transfers.store(part.page, now)).await;
            let reply = stored.inspect_err(|error| volume.fail(error))?;
            if state.end() < part.needed {
                return Ok(reply.map(Reply::Transfer));
            }
        }
        self.complete().await.map(Some)
    }

    /// Returns the reply of a member whose state has reached the needed end.
    pub(super) async fn complete(&self) -> io::Result<Reply> {
        // The snapshot will replace the entries, so having applied them is not enough.
        if !mutated(Mutant::TransferAcknowledgedFromMemory) {
            self.checkpoints.write(true).await?;
        }
        Ok(Reply::Transfer(TransferReply::Complete))
    }
}

impl LocalMember {
    /// Admits a part of a transfer from the leader with this vote. The state is committed, so it is valid whoever has sent it.
    pub(super) fn transfers_for(&self, vote: &Vote) -> Result<&Transfers, Rejection> {
        let term = vote.leader_id.term;
        // Otherwise two leaders could restart each other's transfers.
        if term < self.raft.metrics().borrow_watched().vote.leader_id.term {
            return Err(Rejection::OutOfOrder);
        }
        let Some(transfers) = &self.transfers else {
            self.record_failure(NO_EXTENSION.to_owned());
            return Err(Rejection::Stopped);
        };
        self.record_leader_contact(Term(term));
        Ok(transfers)
    }
}

pub(super) fn into_reply(received: io::Result<Option<Reply>>) -> Result<Reply, Rejection> {
    received
        .map_err(|_| Rejection::Stopped)?
        .ok_or(Rejection::Malformed)
}
