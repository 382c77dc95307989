//! Brings a member's extension state up to date in place, ahead of a snapshot that only refers to it (rules D3 and D13).
//!
//! The extension decides what is sent. This file carries its requests, and keeps the log for the member during the last round.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::network::RPCTypes;

use super::checkpoints::{Checkpoints, blocking};
use super::compaction::{Receivers, Sending};
use super::extension_state::{Received, Step, Update};
use super::network::{Client, unexpected_reply, unreachable};
use super::rpc::{Call, Reply, TransferPart, TransferReply, UpdatePart};
use super::snapshot::SNAPSHOT_RESUME_TIMEOUT;
use super::transfer::{Transfers, lock};
use super::types::{RpcError, Vote};
use crate::runtime::Environment;
use crate::types::ids::{LogIndex, RaftId};
use crate::types::time::Time;
use crate::types::versions::since;

/// The updates that a lost connection has interrupted, each with the time of that. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Updates(Arc<Mutex<BTreeMap<RaftId, (Session, Time)>>>);

struct Session {
    update: Box<dyn Update>,
    /// Keeps the log for the member, from the last round on.
    kept_log: Option<Sending>,
}

impl Updates {
    pub(super) fn expire(&self, now: Time) {
        lock(&self.0).retain(|_, (_, since)| now < *since + SNAPSHOT_RESUME_TIMEOUT);
    }
}

impl Transfers {
    /// Whether members get an update instead of a new file.
    pub(super) fn are_in_place(&self) -> bool {
        let Checkpoints { state, volume, .. } = &self.checkpoints;
        volume.version() >= since::UPDATES_IN_PLACE && state.stored_bytes().is_some()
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
        let query = Call::Transfer(TransferPart {
            vote: vote.clone(),
            needed,
            page: None,
        });
        let reply = client.call(query, RPCTypes::InstallSnapshot, ttl).await?;
        let interrupted = lock(&self.updates.0).remove(member);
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
                    lock(&self.updates.0).insert(member.clone(), (session, now));
                    return Err(error);
                }
            }
        }
    }

    /// Returns `None` for a malformed request.
    pub(super) async fn receive_update(&self, part: UpdatePart) -> io::Result<Option<Reply>> {
        let Checkpoints { state, volume, .. } = &self.checkpoints;
        // Only a cluster with this version sends updates, and the member may lack the entry that says so.
        volume.raise_version(since::UPDATES_IN_PLACE);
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
}
