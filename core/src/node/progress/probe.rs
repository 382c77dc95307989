//! Probes: small operations that show whether a node works. A stalled node has its peers run one, and a slow node probes itself (rule M26).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};

use super::verdict::{Cause, WINDOW};
use super::{STALL_TIMEOUT, link_timeout};
use crate::node::Node;
use crate::node::rpc::proposals::{barrier, propose};
use crate::node::rpc::send::query;
use crate::raft::Urgency;
use crate::types::call::ProposeError;
use crate::types::ids::{Epoch, NodeId};
use crate::types::register;
use crate::types::sync::lock;
use crate::types::unfinished::Work;
use crate::wire::{StreamKind, decode, encode};

/// How many peers are asked. It is enough for a majority of them to outvote one other slow node.
const MAX_ASKED: usize = 4;
/// A peer's probe must be this many times as fast as a stall, so that nodes near the limit do not replace each other.
const MARGIN: u32 = 2;
/// How long a response may take beyond its probe. The asking node may have a slow link, or be paused.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// What a probe does. It is the request on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Probe {
    /// Syncs the log, and applies the entries that the node knows to be committed. It needs no other node.
    Local,
    /// Commits an entry without an effect, and applies all that is committed.
    Log,
    /// Writes and reads the external store.
    Store,
}

impl Probe {
    /// The probe that fails on a peer if it shares this cause.
    pub(super) fn of(cause: Cause) -> Self {
        match cause {
            Cause::Disk | Cause::Processor => Self::Local,
            Cause::Link => Self::Log,
            Cause::Store => Self::Store,
        }
    }

    async fn run(self, node: &Arc<Node>) -> bool {
        match self {
            Self::Local => match node.raft.load_full() {
                Some(raft) => raft.sync_and_apply().await,
                None => false,
            },
            Self::Log => {
                // Rule P8: no revision is 0, so this only reads the register.
                let guard = Some((register::SHARD, Epoch(0)));
                let read = propose(node, guard, Bytes::new(), Urgency::Immediate).await;
                matches!(read, Err(ProposeError::Stale(_))) && barrier(node).await.is_ok()
            }
            Self::Store => match node.progress.store_probe.get() {
                Some(probe) => probe().await,
                None => false,
            },
        }
    }

    /// Whether the probe succeeds in time. One of each kind runs at a time, and is never cancelled: that could cost a connection.
    pub(super) async fn passes(self, node: &Arc<Node>, timeout: Duration) -> bool {
        let run = async {
            let turn = node.progress.probing[self as usize].clone();
            let (turn, own) = (turn.lock_owned().await, node.clone());
            let probe = node.environment.spawn(async move {
                let _turn = turn;
                self.run(&own).await
            });
            probe.await.unwrap_or(false)
        };
        node.environment.timeout(timeout, run).await == Some(true)
    }
}

/// Whether a slow node has got over this cause, as far as it can tell without shards.
pub(super) async fn has_recovered(node: &Arc<Node>, cause: Cause) -> bool {
    if cause == Cause::Store {
        return Probe::Store.passes(node, STALL_TIMEOUT).await;
    }
    // Not `Probe::Log`: a log that is slow for all nodes must not keep this one out.
    let is_current = node.environment.timeout(link_timeout(node), barrier(node));
    matches!(is_current.await, Some(Ok(()))) && Probe::Local.passes(node, STALL_TIMEOUT).await
}

/// Whether more than half of a few other members pass the probe. The leader is always among them, because it counts who asks (rule M27).
pub(super) async fn most_peers_pass(node: &Node, probe: Probe) -> bool {
    let status = node.status.load_full();
    let me = &node.instance.node;
    let is_present = |name: &&NodeId| status.members.get(*name).is_some_and(|it| it.is_present());
    let others = status.raft_members.iter().filter(|name| *name != me);
    let mut peers: Vec<&NodeId> = others.filter(is_present).collect();
    // The nodes that follow this one by name, so that an outage of a large cluster sends no node all requests.
    peers.sort_by_key(|name| (status.leader.as_ref() != Some(*name), *name < me));
    peers.truncate(MAX_ASKED);
    enough_pass(node, &peers, probe, peers.len() / 2 + 1).await
}

/// Whether the other voters that pass the local probe are a quorum.
pub(super) async fn quorum_passes_without_leader(node: &Node) -> bool {
    let status = node.status.load_full();
    let voters = status.voters.iter();
    let others: Vec<&NodeId> = voters.filter(|name| **name != node.instance.node).collect();
    enough_pass(node, &others, Probe::Local, status.voters.len() / 2 + 1).await
}

async fn enough_pass(node: &Node, peers: &[&NodeId], probe: Probe, needed: usize) -> bool {
    let routes = node.routes.load_full();
    let timeout = link_timeout(node) + RESPONSE_TIMEOUT;
    let addresses = peers.iter().filter_map(|peer| routes.addrs.get(*peer));
    let mut responses: FuturesUnordered<_> = addresses
        .map(|peer| query::<bool>(&node.rpc, peer, StreamKind::Probe, &probe, timeout))
        .collect();
    let mut passed = 0;
    while passed < needed && passed + responses.len() >= needed {
        passed += usize::from(matches!(responses.next().await, Some(Ok(true))));
    }
    passed >= needed
}

/// The peer's side. Returns `None` if the request is malformed.
pub(crate) async fn serve(node: &Arc<Node>, from: &NodeId, request: &[u8]) -> Option<Bytes> {
    let probe: Probe = decode(request)?;
    let (progress, now) = (&node.progress, node.environment.now());
    if probe == Probe::Log && node.status.load().voters.contains(from) {
        lock(&progress.complaints).insert(from.clone(), now);
    }
    let is_stalled = |work| progress.tracker.delay(work) >= STALL_TIMEOUT;
    let shares_trouble = match probe {
        Probe::Local => is_stalled(Work::DiskRead),
        Probe::Log => is_stalled(Work::Proposal) || is_stalled(Work::Apply),
        // After an outage, the asking node may still wait for a connection that has to time out.
        Probe::Store => lock(&progress.store_stalled_at).is_some_and(|at| now < at + WINDOW),
    };
    let was_paused = lock(&progress.paused_at).is_some_and(|at| now < at + WINDOW);
    let timeout = match probe {
        Probe::Log => link_timeout(node),
        Probe::Local | Probe::Store => STALL_TIMEOUT,
    };
    let works = node.slow_cause().is_none()
        && !was_paused
        && !shares_trouble
        && probe.passes(node, timeout / MARGIN).await;
    Some(encode(&works))
}
