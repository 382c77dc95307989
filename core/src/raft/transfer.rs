//! Brings a member's extension state up to date in place, ahead of a snapshot that only refers to it (rules D3 and D13).
//!
//! The extension decides what is sent. This file carries its requests, and keeps the log for the member during the last round.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::network::RPCTypes;

use super::LocalMember;
use super::checkpoints::{Checkpoints, blocking};
use super::combined_state::NO_EXTENSION;
use super::compaction::{Receivers, Sending};
use super::extension_state::{Received, Step, Update};
use super::network::{Client, unexpected_reply, unreachable};
use super::rpc::{Call, Rejection, Reply, TransferQuery, TransferReply, UpdatePart};
use super::snapshot::SNAPSHOT_RESUME_TIMEOUT;
use super::types::{RpcError, Vote};
use crate::runtime::Environment;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{LogIndex, RaftId, Term};
use crate::types::sync::lock;
use crate::types::time::Time;

/// The transfers of one raft member, in both directions. Clones share them.
#[derive(Clone)]
pub(super) struct Transfers {
    pub(super) checkpoints: Checkpoints,
    /// The updates that a lost connection has interrupted, each with the time of that.
    interrupted: Arc<Mutex<BTreeMap<RaftId, (Session, Time)>>>,
}

struct Session {
    update: Box<dyn Update>,
    /// Keeps the log for the member, from the last round on.
    kept_log: Option<Sending>,
}

impl Transfers {
    pub(super) fn new(checkpoints: Checkpoints) -> Self {
        Self {
            checkpoints,
            interrupted: Arc::default(),
        }
    }

    /// Drops the updates that have made no progress for a while.
    pub(super) fn expire(&self, now: Time) {
        lock(&self.interrupted).retain(|_, (_, since)| now < *since + SNAPSHOT_RESUME_TIMEOUT);
    }

    /// Whether the state has a file. Otherwise the snapshot holds all of it.
    pub(super) fn are_needed(&self) -> bool {
        self.checkpoints.state.stored_bytes().is_some()
    }

    /// Returns once the member has durably stored a state that includes the entries before `snapshot_end`.
    pub(super) async fn update(
        &self,
        client: &Client,
        receivers: &Receivers,
        vote: &Vote,
        snapshot_end: LogIndex,
        ttl: Duration,
    ) -> Result<(), RpcError> {
        let Checkpoints {
            state,
            volume,
            stores,
            ..
        } = &self.checkpoints;
        let needed = state.end().min(snapshot_end);
        let member = client.target();
        // Ask first, so that no changes are recorded for a member that is down.
        let query = Call::Transfer(TransferQuery {
            vote: vote.clone(),
            needed,
            page: None,
        });
        let reply = client.call(query, RPCTypes::InstallSnapshot, ttl).await?;
        let interrupted = lock(&self.interrupted).remove(member);
        let mut session = match (reply, interrupted) {
            (Reply::Transfer(TransferReply::Complete), _) => return Ok(()),
            (_, Some((session, _))) => session,
            (_, None) => Session {
                update: state
                    .begin_update(&member.node)
                    .ok_or_else(|| unreachable("the leader's entities are incomplete"))?,
                kept_log: None,
            },
        };
        let mut reply: Option<bytes::Bytes> = None;
        loop {
            // Read before the step, so that the snapshot is not newer than the state that the member will get.
            let snapshot = stores.snapshot();
            let (mut update, taken) = (session.update, reply.take());
            let stepped = blocking(move || Ok((update.next(taken.as_deref())?, update))).await;
            let step;
            // An error stops this node, so that nothing corrupt is sent (rule D5).
            (step, session.update) = stepped
                .inspect_err(|error| volume.fail(error))
                .map_err(unreachable)?;
            let request = match step {
                Step::Send(request) => request,
                Step::KeepLog => {
                    session.kept_log = snapshot.map(|snapshot| receivers.begin(member, snapshot));
                    continue;
                }
                Step::Abandon => {
                    return Err(unreachable("the update of the entities begins again"));
                }
            };
            let call = Call::Update(UpdatePart {
                vote: vote.clone(),
                needed,
                request,
            });
            match client.call(call, RPCTypes::InstallSnapshot, ttl).await {
                Ok(Reply::Update(bytes)) => reply = Some(bytes),
                Ok(Reply::Transfer(TransferReply::Complete)) => return Ok(()),
                Ok(_) => return Err(unexpected_reply()),
                Err(error) => {
                    let now = Environment::current().now();
                    lock(&self.interrupted).insert(member.clone(), (session, now));
                    return Err(error);
                }
            }
        }
    }

    /// Returns `None` for a malformed request.
    pub(super) async fn receive_update(&self, part: UpdatePart) -> io::Result<Option<Reply>> {
        let Checkpoints { state, volume, .. } = &self.checkpoints;
        if !volume.delay().is_zero() {
            Environment::current().sleep(volume.delay()).await;
        }
        while state.end() < part.needed {
            let (receiver, request) = (state.clone(), part.request.clone());
            let received = blocking(move || receiver.receive_update(&request)).await;
            match received.inspect_err(|error| volume.fail(error))? {
                Received::Reply(reply) if state.end() < part.needed => {
                    return Ok(Some(Reply::Update(reply)));
                }
                Received::Reply(_) => {}
                Received::NeedsCheckpoint => self.checkpoints.write(true).await?,
                Received::Malformed => return Ok(None),
            }
        }
        self.complete().await.map(Some)
    }

    /// Replies whether this member needs an update.
    pub(super) async fn receive_query(&self, query: TransferQuery) -> io::Result<Option<Reply>> {
        match self.checkpoints.state.end() < query.needed {
            true => Ok(Some(Reply::Transfer(TransferReply::Continue(None)))),
            false => self.complete().await.map(Some),
        }
    }

    /// Returns the reply of a member whose state has reached the needed end.
    async fn complete(&self) -> io::Result<Reply> {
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
