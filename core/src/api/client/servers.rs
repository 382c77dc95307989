//! The nodes that a client knows, and the order in which it tries them.
//!
//! The client starts with a few addresses and learns the others from the nodes that it reaches. So it outlives its initial
//! nodes, and can call the owner of a shard directly.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

use crate::types::backoff::Backoff;
use crate::types::ids::NodeId;
use crate::types::shard_map::ShardMap;
use crate::types::time::Time;

/// How long other nodes are preferred to one that failed; doubles up to the maximum.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// How long a node counts as alive after a response.
const RESPONSE_TTL: Duration = Duration::from_secs(2);
/// Interval at which the node list is refreshed while nothing fails.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum interval between refreshes while the address of an owner is unknown.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of learnt addresses, besides the configured ones.
const MAX_LEARNT: usize = 256;
/// How many addresses are remembered after they were dropped.
const MAX_DROPPED: usize = 16;

#[derive(Debug)]
pub(super) struct Servers {
    /// Shuffled for each client, so that clients spread over the nodes, also when one fails.
    list: Vec<Server>,
    /// The node to try first.
    preferred: SocketAddr,
    rng: ChaCha8Rng,
    /// When the next refresh of the node list is due.
    refresh_at: Time,
    /// When the last refresh began.
    refreshed_at: Time,
    /// Addresses of the cluster's nodes, as the cluster knows them.
    nodes: BTreeMap<NodeId, SocketAddr>,
    /// Addresses that the client's hostnames resolve to.
    resolved: BTreeSet<SocketAddr>,
    /// Learnt addresses that a later status left out, oldest first. The node may only have been suspected at that moment.
    dropped: Vec<SocketAddr>,
    /// Whether a search for a responsive node is in progress.
    is_searching: bool,
}

#[derive(Debug)]
struct Server {
    addr: SocketAddr,
    /// A configured address, which is never removed from the list.
    is_configured: bool,
    /// Assumed to be reachable: it was configured or resolved, or has responded.
    is_proven: bool,
    /// It has lost all its shards, so it is probably about to exit, however promptly it still responds.
    is_leaving: bool,
    responded_at: Option<Time>,
    failures: u32,
    /// Until when other nodes are preferred.
    backoff_until: Time,
    /// When its reachability may be probed again.
    probe_at: Time,
}

/// Whether a shard's owner can be called directly.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Reach {
    /// It is reachable at this address.
    Direct(SocketAddr),
    /// Not probed recently. It may be unreachable from here, which must not delay a call.
    Untried(SocketAddr),
    /// Its address is unknown, or it cannot be used at present.
    Unavailable,
}

impl Server {
    fn new(addr: SocketAddr, is_configured: bool) -> Self {
        Self {
            addr,
            is_configured,
            is_proven: is_configured,
            is_leaving: false,
            responded_at: None,
            failures: 0,
            backoff_until: Time::default(),
            probe_at: Time::default(),
        }
    }
}

impl Servers {
    /// `addresses` must not be empty.
    pub(super) fn new(
        addresses: impl IntoIterator<Item = SocketAddr>,
        mut rng: ChaCha8Rng,
    ) -> Self {
        let addresses: BTreeSet<SocketAddr> = addresses.into_iter().collect();
        let given = addresses.into_iter().map(|addr| Server::new(addr, true));
        let mut list: Vec<Server> = given.collect();
        list.shuffle(&mut rng);
        Self {
            preferred: list[0].addr,
            list,
            rng,
            refresh_at: Time::default(),
            refreshed_at: Time::default(),
            nodes: BTreeMap::new(),
            resolved: BTreeSet::new(),
            dropped: Vec::new(),
            is_searching: false,
        }
    }

    pub(super) fn count(&self) -> usize {
        self.list.len()
    }

    /// The node to try first.
    pub(super) fn first(&self, now: Time) -> SocketAddr {
        self.choose(self.index(self.preferred), now)
    }

    /// Whether and where this node can be called directly.
    pub(super) fn reach(&mut self, node: &NodeId, now: Time) -> Reach {
        let Some(&addr) = self.nodes.get(node) else {
            self.refresh_at = self
                .refresh_at
                .min(self.refreshed_at + MIN_REFRESH_INTERVAL);
            return Reach::Unavailable;
        };
        match self.find(addr) {
            Some(server) if server.is_proven && server.backoff_until <= now => Reach::Direct(addr),
            Some(server) if !server.is_proven && server.probe_at <= now => {
                server.probe_at = now + REFRESH_INTERVAL;
                Reach::Untried(addr)
            }
            _ => Reach::Unavailable,
        }
    }

    /// The node to try after `addr`, in round-robin order.
    pub(super) fn after(&self, addr: SocketAddr, now: Time) -> SocketAddr {
        self.choose(self.index(addr) + 1, now)
    }

    fn index(&self, addr: SocketAddr) -> usize {
        let index = self.list.iter().position(|server| server.addr == addr);
        index.unwrap_or(0)
    }

    /// The first node from index `from` on that is not in backoff, or else the one whose backoff ends first.
    fn choose(&self, from: usize, now: Time) -> SocketAddr {
        let count = self.list.len();
        let in_turn = (0..count).map(|step| &self.list[(from + step) % count]);
        let chosen = in_turn.min_by_key(|server| {
            (
                server.backoff_until.max(now),
                server.is_leaving,
                !server.is_proven,
            )
        });
        chosen.map_or(self.preferred, |server| server.addr)
    }

    fn find(&mut self, addr: SocketAddr) -> Option<&mut Server> {
        self.list.iter_mut().find(|server| server.addr == addr)
    }

    pub(super) fn responded(&mut self, addr: SocketAddr, now: Time) {
        if let Some(server) = self.find(addr) {
            server.is_proven = true;
            server.responded_at = Some(now);
            server.failures = 0;
            server.backoff_until = Time::default();
        }
    }

    pub(super) fn has_responded_recently(&self, addr: SocketAddr, now: Time) -> bool {
        let server = self.list.iter().find(|server| server.addr == addr);
        let responded_at = server
            .filter(|server| !server.is_leaving)
            .and_then(|server| server.responded_at);
        responded_at.is_some_and(|responded_at| now < responded_at + RESPONSE_TTL)
    }

    /// Notes the nodes that a new shard map drops, and those that it takes back. A node that has restarted is probed before it gets
    /// calls: a connection attempt from while it was down may still wait for its retransmission.
    pub(super) fn follow_map(&mut self, old: &ShardMap, new: &ShardMap) {
        for member in old.members().iter().chain(new.members()) {
            let node = &member.instance.node;
            let addr = self.nodes.get(node).copied();
            if let Some(server) = addr.and_then(|addr| self.find(addr)) {
                let (before, now) = (old.member(node), new.member(node));
                let is_back = now.is_some_and(|now| {
                    before.map_or(server.is_leaving, |before| before.instance != now.instance)
                });
                if is_back {
                    (server.is_proven, server.responded_at) = (false, None);
                    server.probe_at = Time::default();
                }
                server.is_leaving = now.is_none();
            }
        }
    }

    /// Returns whether a search for a responsive node may begin: only one runs at a time.
    pub(super) fn begin_search(&mut self) -> bool {
        !std::mem::replace(&mut self.is_searching, true)
    }

    pub(super) fn end_search(&mut self) {
        self.is_searching = false;
    }

    /// All other nodes, in the order in which they would be tried.
    pub(super) fn others_than(&self, addr: SocketAddr) -> Vec<SocketAddr> {
        let index = self.index(addr);
        let (before, after) = (&self.list[..index], &self.list[index..]);
        let others = after.iter().chain(before).map(|server| server.addr);
        others.filter(|other| *other != addr).collect()
    }

    /// Stops preferring this node.
    pub(super) fn demote(&mut self, addr: SocketAddr) {
        if self.preferred == addr {
            let next = (self.index(addr) + 1) % self.list.len();
            self.preferred = self.list[next].addr;
        }
    }

    pub(super) fn failed(&mut self, addr: SocketAddr, now: Time) {
        // The next node that responds may know of new nodes.
        self.refresh_at = now;
        if let Some(server) = self.find(addr) {
            server.backoff_until = now + BACKOFF.doubled(server.failures);
            server.failures = server.failures.saturating_add(1);
        }
        // No node is left that could name the others, so those that were once known are the only way back.
        if self.list.iter().all(|server| server.failures > 0) {
            for addr in std::mem::take(&mut self.dropped) {
                if self.find(addr).is_none() {
                    self.list.push(Server::new(addr, false));
                }
            }
        }
        self.demote(addr);
    }

    /// Returns whether a refresh of the node list is due, and if so schedules the next one.
    pub(super) fn begin_refresh(&mut self, now: Time) -> bool {
        let is_due = self.refresh_at <= now;
        if is_due {
            self.refresh_at = now + REFRESH_INTERVAL;
            self.refreshed_at = now;
        }
        is_due
    }

    /// Whether the last attempt through some node failed.
    pub(super) fn has_failed_node(&self) -> bool {
        self.list.iter().any(|server| server.failures > 0)
    }

    /// Records the addresses that the client's hostnames resolve to.
    pub(super) fn set_resolved(&mut self, addresses: &BTreeSet<SocketAddr>) {
        for &addr in addresses.iter().take(MAX_LEARNT) {
            match self.find(addr) {
                Some(server) => server.is_proven = true,
                None => {
                    let mut server = Server::new(addr, false);
                    server.is_proven = true;
                    let index = self.rng.random_range(0..=self.list.len());
                    self.list.insert(index, server);
                }
            }
        }
        self.resolved.clone_from(addresses);
    }

    /// Replaces the learnt nodes with the cluster's current ones.
    pub(super) fn learn(&mut self, nodes: BTreeMap<NodeId, SocketAddr>) {
        let addresses: BTreeSet<SocketAddr> = nodes.values().copied().collect();
        self.nodes = nodes;
        let resolved = &self.resolved;
        let is_obsolete = |server: &mut Server| {
            !server.is_configured
                && !resolved.contains(&server.addr)
                && !addresses.contains(&server.addr)
        };
        self.dropped.retain(|addr| !addresses.contains(addr));
        self.dropped.extend(
            self.list
                .extract_if(.., is_obsolete)
                .map(|server| server.addr),
        );
        self.dropped
            .drain(..self.dropped.len().saturating_sub(MAX_DROPPED));
        for &addr in addresses.iter().take(MAX_LEARNT) {
            if self.find(addr).is_none() {
                let index = self.rng.random_range(0..=self.list.len());
                self.list.insert(index, Server::new(addr, false));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand_chacha::rand_core::SeedableRng;

    use super::*;
    use crate::types::ids::LogIndex;
    use crate::types::shard_map::tests::{assignment, member};

    fn addr(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    fn servers(count: u16, seed: u64) -> Servers {
        Servers::new((1..=count).map(addr), ChaCha8Rng::seed_from_u64(seed))
    }

    fn nodes(ports: &[u16]) -> BTreeMap<NodeId, SocketAddr> {
        let node = |port| (NodeId::new(&format!("n{port}")).unwrap(), addr(port));
        ports.iter().copied().map(node).collect()
    }

    fn at(ms: u64) -> Time {
        Time::default() + Duration::from_millis(ms)
    }

    #[test]
    fn a_node_that_failed_is_asked_last_and_tried_again_in_time() {
        let mut servers = servers(3, 1);
        let [first, second, third] = [0, 1, 2].map(|at| servers.list[at].addr);
        assert_eq!(servers.first(at(1)), first);
        servers.failed(first, at(1));
        assert_eq!(servers.first(at(1)), second, "the others first");
        assert_eq!(servers.after(third, at(1)), second);
        servers.failed(second, at(1));
        servers.failed(third, at(2));
        let next = servers.after(second, at(3));
        assert_eq!(next, first, "all failed: whose time is up first");
        assert_eq!(servers.after(third, at(500)), first, "forgiven");
        servers.failed(first, at(500));
        servers.failed(first, at(501));
        assert!(
            servers.list[0].backoff_until > at(501) + BACKOFF.first * 3,
            "grows"
        );
        servers.responded(first, at(502));
        assert_eq!(servers.after(third, at(502)), first);
    }

    #[test]
    fn who_answers_stays_preferred() {
        let mut servers = servers(2, 1);
        let [first, second] = [0, 1].map(|at| servers.list[at].addr);
        servers.responded(first, at(1));
        assert_eq!(servers.preferred, first);
        servers.demote(second);
        assert_eq!(
            servers.preferred, first,
            "another one's trouble changes nothing"
        );
        servers.demote(first);
        assert_eq!(servers.preferred, second);
        servers.demote(second);
        assert_eq!(servers.preferred, first, "round and round");
    }

    #[test]
    fn clients_spread_over_the_nodes_and_over_the_others_when_one_goes() {
        let mut firsts = BTreeMap::new();
        for seed in 0..300 {
            let mut servers = servers(3, seed);
            *firsts.entry(servers.first(at(1))).or_insert(0) += 1;
            servers.failed(addr(1), at(1));
            *firsts.entry(servers.first(at(1))).or_insert(0) += 1;
        }
        let counts: Vec<i32> = firsts.into_values().collect();
        // A third of the first choices, and half of the second ones.
        assert!((80..120).contains(&counts[0]), "{counts:?}");
        assert!(
            counts[1..].iter().all(|n| (220..280).contains(n)),
            "{counts:?}"
        );
    }

    #[test]
    fn who_is_behind_a_name_is_asked_like_those_that_were_given() {
        let mut servers = servers(1, 1);
        assert!(!servers.has_failed_node());
        servers.failed(addr(1), at(1));
        assert!(servers.has_failed_node());
        servers.set_resolved(&[addr(2)].into());
        assert_eq!(servers.first(at(2)), addr(2));
        servers.learn(nodes(&[3]));
        assert_eq!(
            servers.count(),
            3,
            "the cluster may know it by another address"
        );
        servers.set_resolved(&[addr(4)].into());
        servers.learn(nodes(&[3]));
        let known: BTreeSet<_> = servers.list.iter().map(|server| server.addr).collect();
        assert_eq!(known, [1, 3, 4].map(addr).into());
    }

    #[test]
    fn an_owner_is_asked_itself_once_it_is_known_to_be_within_reach() {
        let mut servers = servers(1, 1);
        let [first, second] = [1, 2].map(|n| NodeId::new(&format!("n{n}")).unwrap());
        assert!(servers.begin_refresh(at(5_000)));
        assert_eq!(servers.reach(&second, at(5_000)), Reach::Unavailable);
        assert!(!servers.begin_refresh(at(5_999)) && servers.begin_refresh(at(6_000)));
        servers.learn(nodes(&[1, 2]));
        assert_eq!(servers.reach(&first, at(6_000)), Reach::Direct(addr(1)));
        assert_eq!(servers.reach(&second, at(6_000)), Reach::Untried(addr(2)));
        assert_eq!(
            servers.reach(&second, at(6_001)),
            Reach::Unavailable,
            "it is being tried"
        );
        servers.responded(addr(2), at(6_001));
        assert_eq!(servers.reach(&second, at(6_002)), Reach::Direct(addr(2)));
        servers.failed(addr(2), at(6_003));
        assert_eq!(servers.reach(&second, at(6_004)), Reach::Unavailable);
    }

    #[test]
    fn an_owner_that_has_restarted_is_probed_before_it_gets_calls() {
        let map = |boot| {
            let assignment = assignment(&[member("n1", boot, 1)], &[1]);
            let map = ShardMap::empty().apply_assignment(LogIndex(boot), &assignment);
            map.unwrap()
        };
        let node = NodeId::new("n1").unwrap();
        // The client may or may not have seen the map without the node.
        for maps in [
            vec![map(1), map(2)],
            vec![map(1), ShardMap::empty(), map(2)],
        ] {
            let mut servers = servers(2, 1);
            servers.learn(nodes(&[1, 2]));
            servers.responded(addr(1), at(1));
            servers.follow_map(&ShardMap::empty(), &maps[0]);
            assert_eq!(servers.reach(&node, at(1)), Reach::Direct(addr(1)));
            for [old, new] in maps.array_windows() {
                servers.follow_map(old, new);
            }
            assert_eq!(servers.reach(&node, at(2)), Reach::Untried(addr(1)));
            assert_eq!(servers.first(at(2)), addr(2));
            servers.responded(addr(1), at(3));
            assert_eq!(servers.reach(&node, at(3)), Reach::Direct(addr(1)));
        }
    }

    #[test]
    fn the_cluster_s_nodes_are_learnt_and_those_that_were_given_stay() {
        let mut servers = servers(2, 1);
        assert!(servers.begin_refresh(at(1)) && !servers.begin_refresh(at(2)));
        servers.learn(nodes(&[2, 3, 4]));
        let known: BTreeSet<_> = servers.list.iter().map(|server| server.addr).collect();
        assert_eq!(known, (1..=4).map(addr).collect());
        // What was only heard of may be out of reach from here.
        assert!(servers.first(at(3)).port() <= 2);
        servers.failed(addr(1), at(3));
        servers.failed(addr(2), at(3));
        let learnt = servers.first(at(3));
        assert!(learnt.port() > 2);
        servers.responded(learnt, at(3));
        assert!(servers.begin_refresh(at(4)), "asked anew after a failure");
        // All that the client began with are gone.
        servers.learn(nodes(&[learnt.port(), 5]));
        assert_eq!(servers.count(), 4);
        assert_eq!(servers.first(at(5)), learnt);
    }

    #[test]
    fn dropped_nodes_are_tried_again_once_all_others_have_failed() {
        let (mut servers, given, learnt) = (servers(1, 1), addr(1), addr(2));
        servers.learn([(NodeId::new("n2").unwrap(), learnt)].into());
        servers.learn(BTreeMap::new());
        assert_eq!(servers.count(), 1);
        servers.failed(given, Time::default());
        assert_eq!(servers.first(Time::default()), learnt);
    }
}
