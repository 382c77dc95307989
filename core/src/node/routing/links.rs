//! Detects peers that cannot be reached directly, and chooses a relay for each (rule C8).
//!
//! A request that fails or gets no response starts a check of its link. The check runs as a separate task, at most one per
//! peer, so no call waits for it. It repeats until the peer responds directly or gossip declares it gone.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_ok;

use super::query_clock;
use super::relay::{self, Purpose, SETUP_TIMEOUT};
use crate::engine::membership::Member;
use crate::node::Node;
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::TransportError;
use crate::types::events::MemberState;
use crate::types::ids::{NodeId, PeerAddr};
use crate::wire::{NotSent, RpcError};

/// How long a request may wait for a response before its link is checked. Shorter than a client's timeout for one attempt.
pub(super) const CHECK_AFTER: Duration = Duration::from_millis(200);
/// Head start of the direct probe over the first relay, and of each relay over the next.
const HEAD_START: Duration = Duration::from_millis(200);
/// How long the direct probe may still take after a relay has succeeded. A peer that was only suspended responds to both at
/// once.
const GRACE: Duration = Duration::from_millis(100);
/// Backoff after a direct probe that failed.
const PROBE_BACKOFF: Duration = Duration::from_millis(50);
/// Time between two rounds of a check.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Time after a check before the next one may begin, so that many slow calls do not cause many probes.
const CHECK_COOLDOWN: Duration = Duration::from_millis(200);
/// Number of relays tried in one round. The next round tries others.
const RELAYS_PER_ROUND: usize = 3;
/// Rounds without a direct response before the operator is warned. A restarting peer can miss one.
const WARN_AFTER_ROUNDS: usize = 2;

/// Starts a check of the link to the peer, unless one is running.
pub(super) fn check(node: &Arc<Node>, peer: &NodeId) {
    if !node.calls.detours().begin_check(peer) {
        return;
    }
    let (node, peer) = (node.clone(), peer.clone());
    node.environment.clone().spawn(async move {
        let mut changes = node.changes.subscribe();
        tokio::select! {
            biased;
            _ = changes.wait_for(|_| node.is_stopped()) => {}
            () = check_until_healed(&node, &peer) => {}
        }
    });
}

/// The peer has reached this node through a relay, so streams back to it take that route until a check finds a better one.
pub(super) fn adopt(node: &Arc<Node>, peer: &NodeId, relay: &NodeId) {
    let detours = node.calls.detours();
    if detours.relay(peer).is_none() {
        detours.set_relay(peer, node.routes.load().addrs.get(relay).cloned());
    }
    check(node, peer);
}

/// Resolves when the route to the peer is no longer `via`. Once `after` has passed, keeps the link under check.
pub(super) async fn rerouted(
    node: &Arc<Node>,
    peer: &NodeId,
    via: Option<&PeerAddr>,
    after: Duration,
) {
    node.environment.sleep(after).await;
    // Boxed to keep the future of every call small.
    Box::pin(async {
        loop {
            check(node, peer);
            let changed = node.calls.detours().changed(peer, via);
            let changed = node.environment.timeout(ROUND_INTERVAL, changed);
            if changed.await.is_some() {
                return;
            }
        }
    })
    .await;
}

/// Whether the peer responds to a probe by its current route. Only the transport's timeouts apply.
pub(super) async fn responds(node: &Node, to: &PeerAddr) -> bool {
    let detours = node.calls.detours();
    match to.node.as_ref().and_then(|peer| detours.relay(peer)) {
        Some(via) => relay::connect(node, to, &via, Purpose::Probe).await.is_ok(),
        None => probe(node, to).await.is_ok(),
    }
}

/// One round trip over the direct link.
pub(crate) async fn probe(node: &Node, to: &PeerAddr) -> Result<(), RpcError> {
    let (peer, stream) = node.rpc.connect(to).await?;
    query_clock(stream, &peer).await.map(drop)
}

async fn check_until_healed(node: &Node, peer: &NodeId) {
    let detours = node.calls.detours();
    loop {
        run_check(node, peer).await;
        if detours.clear(peer) {
            tracing::info!(node = %node.instance, %peer, "cleared the warning about the link to the peer");
        }
        node.environment.sleep(CHECK_COOLDOWN).await;
        // `adopt` may have set a relay meanwhile, which needs another check.
        if detours.end_check(peer) {
            return;
        }
    }
}

async fn run_check(node: &Node, name: &NodeId) {
    let detours = node.calls.detours();
    for round in 0.. {
        let members = node.status.load().members.clone();
        // A node that is leaving still serves its shards.
        let is_running = |peer: &&Member| peer.is_present() || peer.state == MemberState::Leaving;
        let Some(peer) = members.get(name).filter(is_running) else {
            return;
        };
        let (to, relays) = (addr_of(peer), candidates(node, peer, round));
        let relay = tokio::select! {
            biased;
            () = no_relay_needed(node, &to) => return,
            relay = find_relay(node, &to, &relays) => relay,
        };
        if let Some(relay) = relay {
            detours.set_relay(name, Some(relay.clone()));
        }
        if round + 1 >= WARN_AFTER_ROUNDS && peer.state == MemberState::Alive {
            let warning = warning(peer, relay);
            if detours.warn(name, warning.clone(), node.environment.now()) {
                tracing::warn!(node = %node.instance, "{warning}");
            }
        }
        node.environment.sleep(ROUND_INTERVAL).await;
    }
}

/// Resolves when the peer responds directly, or when one side refuses the connection: a relay must not bypass a refusal.
async fn no_relay_needed(node: &Node, to: &PeerAddr) {
    loop {
        match probe(node, to).await {
            Ok(()) | Err(RpcError::NotSent(NotSent::Transport(TransportError::Refused { .. }))) => {
                return;
            }
            Err(_) => node.environment.sleep(PROBE_BACKOFF).await,
        }
    }
}

/// The first relay through which the peer responds. Takes [`SETUP_TIMEOUT`] if there is none.
async fn find_relay<'a>(
    node: &Node,
    to: &PeerAddr,
    relays: &'a [PeerAddr],
) -> Option<&'a PeerAddr> {
    let probes = relays.iter().zip(1..).map(|(via, turn)| {
        Box::pin(async move {
            node.environment.sleep(HEAD_START * turn).await;
            let confirmed = relay::connect(node, to, via, Purpose::Probe).await;
            confirmed.map(|_| via)
        })
    });
    let probes: Vec<_> = probes.collect();
    let first = async {
        if !probes.is_empty()
            && let Ok((relay, _)) = select_ok(probes).await
        {
            return relay;
        }
        pending().await
    };
    let relay = node.environment.timeout(SETUP_TIMEOUT, first).await?;
    node.environment.sleep(GRACE).await;
    Some(relay)
}

/// The relays to try in this round, the current one first.
fn candidates(node: &Node, peer: &Member, round: usize) -> Vec<PeerAddr> {
    let (own, target) = (&node.instance.node, &peer.instance.node);
    if mutated(Mutant::NeverRelays) {
        return Vec::new();
    }
    let members = node.status.load().members.clone();
    // Each node begins with its successor by name, which spreads the load.
    let ring = members.range(own..).chain(members.range(..own));
    let others = ring.filter(|(name, _)| *name != own && *name != target);
    let mut relays: Vec<_> = others
        .filter(|(_, member)| member.is_present())
        .map(|(_, member)| addr_of(member))
        .collect();
    let current = node.calls.detours().relay(target);
    relays.retain(|relay| Some(relay) != current.as_ref());
    let skipped = (round * (RELAYS_PER_ROUND - 1)).checked_rem(relays.len());
    relays.rotate_left(skipped.unwrap_or(0));
    let relays = current.into_iter().chain(relays);
    relays.take(RELAYS_PER_ROUND).collect()
}

fn addr_of(member: &Member) -> PeerAddr {
    PeerAddr {
        node: Some(member.instance.node.clone()),
        addr: member.addr,
    }
}

fn warning(peer: &Member, relay: Option<&PeerAddr>) -> String {
    let consequence = match relay.and_then(|relay| relay.node.as_ref()) {
        Some(relay) => format!("calls to it are relayed through {relay}"),
        None => "calls to it fail, because no other node can relay them".to_owned(),
    };
    format!(
        "cannot reach {} at {}, although it is alive: {consequence}; check firewalls and routes between the two nodes, in \
         both directions",
        peer.instance.node, peer.addr
    )
}
