//! The nodes that a client knows, and whom it asks first.
//!
//! The client is given a few addresses and learns those of all other nodes from whom it reaches, so that it outlives every
//! node that it began with, and asks the owner of a shard itself where it reaches it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

use crate::types::ids::NodeId;
use crate::types::time::Time;

/// How long a node that failed is passed over while another one is there; doubles up to the longest.
const SHUN: Duration = Duration::from_millis(100);
const SHUN_MAX: Duration = Duration::from_secs(2);
/// How long a node that has answered is taken to be there.
const TRUSTED: Duration = Duration::from_secs(2);
/// How often the cluster is asked for its nodes, while all is well.
const ASK_EVERY: Duration = Duration::from_secs(30);
/// How often at most, when it has a node whose address is not known.
const ASK_AGAIN: Duration = Duration::from_secs(1);
/// Nodes that are remembered besides those that were given.
const MAX_LEARNT: usize = 256;

#[derive(Debug)]
pub(super) struct Servers {
    /// In an order of this client's own: many clients spread over the nodes, and over the others when one goes.
    list: Vec<Server>,
    /// Who is asked first.
    preferred: SocketAddr,
    rng: ChaCha8Rng,
    /// When the cluster is to be asked for its nodes again.
    ask_at: Time,
    /// When it was asked last.
    asked_at: Time,
    /// Addresses of the cluster's nodes, as the cluster knows them.
    nodes: BTreeMap<NodeId, SocketAddr>,
    /// Addresses behind the names that the client follows.
    named: BTreeSet<SocketAddr>,
    /// Somebody looks for a node that answers.
    are_searched: bool,
}

#[derive(Debug)]
struct Server {
    addr: SocketAddr,
    /// The client was given its address: it stays in the list.
    is_given: bool,
    /// It is known to be within reach: it was given, or has answered.
    is_proven: bool,
    answered_at: Option<Time>,
    failures: u32,
    /// Until when others are asked first.
    shunned_until: Time,
    /// When it may be tried again whether it is within reach.
    try_at: Time,
}

/// Whether a shard's owner can be asked itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Reach {
    /// It answers at this address.
    Within(SocketAddr),
    /// Nobody has tried lately. It may be out of reach from here, which must not cost a call any time.
    Untried(SocketAddr),
    /// Not now.
    Out,
}

impl Server {
    fn new(addr: SocketAddr, is_given: bool) -> Self {
        Self {
            addr,
            is_given,
            is_proven: is_given,
            answered_at: None,
            failures: 0,
            shunned_until: Time::default(),
            try_at: Time::default(),
        }
    }
}

impl Servers {
    /// At least one.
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
            ask_at: Time::default(),
            asked_at: Time::default(),
            nodes: BTreeMap::new(),
            named: BTreeSet::new(),
            are_searched: false,
        }
    }

    pub(super) fn count(&self) -> usize {
        self.list.len()
    }

    /// Whom to ask first.
    pub(super) fn first(&self, now: Time) -> SocketAddr {
        self.choose(self.place(self.preferred), now)
    }

    /// How this node of the cluster is reached.
    pub(super) fn reach(&mut self, node: &NodeId, now: Time) -> Reach {
        let Some(&addr) = self.nodes.get(node) else {
            self.ask_at = self.ask_at.min(self.asked_at + ASK_AGAIN);
            return Reach::Out;
        };
        match self.find(addr) {
            Some(server) if server.is_proven && server.shunned_until <= now => Reach::Within(addr),
            Some(server) if !server.is_proven && server.try_at <= now => {
                server.try_at = now + ASK_EVERY;
                Reach::Untried(addr)
            }
            _ => Reach::Out,
        }
    }

    /// Whom to ask after this one, round and round.
    pub(super) fn after(&self, addr: SocketAddr, now: Time) -> SocketAddr {
        self.choose(self.place(addr) + 1, now)
    }

    fn place(&self, addr: SocketAddr) -> usize {
        let place = self.list.iter().position(|server| server.addr == addr);
        place.unwrap_or(0)
    }

    /// From there on: the first that is not shunned, or who comes free first.
    fn choose(&self, from: usize, now: Time) -> SocketAddr {
        let count = self.list.len();
        let in_turn = (0..count).map(|step| &self.list[(from + step) % count]);
        let chosen =
            in_turn.min_by_key(|server| (server.shunned_until.max(now), !server.is_proven));
        chosen.map_or(self.preferred, |server| server.addr)
    }

    fn find(&mut self, addr: SocketAddr) -> Option<&mut Server> {
        self.list.iter_mut().find(|server| server.addr == addr)
    }

    pub(super) fn answered(&mut self, addr: SocketAddr, now: Time) {
        if let Some(server) = self.find(addr) {
            server.is_proven = true;
            server.answered_at = Some(now);
            server.failures = 0;
            server.shunned_until = Time::default();
        }
    }

    pub(super) fn has_answered_lately(&self, addr: SocketAddr, now: Time) -> bool {
        let server = self.list.iter().find(|server| server.addr == addr);
        let answered_at = server.and_then(|server| server.answered_at);
        answered_at.is_some_and(|answered_at| now < answered_at + TRUSTED)
    }

    /// Whether a search for a node that answers may begin: there is one at a time.
    pub(super) fn begin_search(&mut self) -> bool {
        !std::mem::replace(&mut self.are_searched, true)
    }

    pub(super) fn end_search(&mut self) {
        self.are_searched = false;
    }

    /// All others, in the order in which they would be asked.
    pub(super) fn others_than(&self, addr: SocketAddr) -> Vec<SocketAddr> {
        let place = self.place(addr);
        let (before, after) = (&self.list[..place], &self.list[place..]);
        let others = after.iter().chain(before).map(|server| server.addr);
        others.filter(|other| *other != addr).collect()
    }

    /// Others are asked first from now on.
    pub(super) fn pass_over(&mut self, addr: SocketAddr) {
        if self.preferred == addr {
            let next = (self.place(addr) + 1) % self.list.len();
            self.preferred = self.list[next].addr;
        }
    }

    pub(super) fn failed(&mut self, addr: SocketAddr, now: Time) {
        // Who answers next may know of other nodes.
        self.ask_at = now;
        if let Some(server) = self.find(addr) {
            let shun = SHUN.saturating_mul(1 << server.failures.min(10));
            server.shunned_until = now + shun.min(SHUN_MAX);
            server.failures = server.failures.saturating_add(1);
        }
        self.pass_over(addr);
    }

    /// Plans the next question for the cluster's nodes, if one is due now; whether it was.
    pub(super) fn begin_question(&mut self, now: Time) -> bool {
        let is_due = self.ask_at <= now;
        if is_due {
            self.ask_at = now + ASK_EVERY;
            self.asked_at = now;
        }
        is_due
    }

    /// Whether some node did not answer lately.
    pub(super) fn misses_somebody(&self) -> bool {
        self.list.iter().any(|server| server.failures > 0)
    }

    /// These addresses are behind the names that the client follows.
    pub(super) fn are_behind_names(&mut self, addresses: &BTreeSet<SocketAddr>) {
        for &addr in addresses.iter().take(MAX_LEARNT) {
            match self.find(addr) {
                Some(server) => server.is_proven = true,
                None => {
                    let mut server = Server::new(addr, false);
                    server.is_proven = true;
                    let place = self.rng.random_range(0..=self.list.len());
                    self.list.insert(place, server);
                }
            }
        }
        self.named.clone_from(addresses);
    }

    /// These are the nodes of the cluster now.
    pub(super) fn learn(&mut self, nodes: BTreeMap<NodeId, SocketAddr>) {
        let addresses: BTreeSet<SocketAddr> = nodes.values().copied().collect();
        self.nodes = nodes;
        let named = &self.named;
        self.list.retain(|server| {
            server.is_given || named.contains(&server.addr) || addresses.contains(&server.addr)
        });
        for &addr in addresses.iter().take(MAX_LEARNT) {
            if self.find(addr).is_none() {
                let place = self.rng.random_range(0..=self.list.len());
                self.list.insert(place, Server::new(addr, false));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand_chacha::rand_core::SeedableRng;

    use super::*;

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
        assert!(servers.list[0].shunned_until > at(501) + SHUN * 3, "grows");
        servers.answered(first, at(502));
        assert_eq!(servers.after(third, at(502)), first);
    }

    #[test]
    fn who_answers_stays_preferred() {
        let mut servers = servers(2, 1);
        let [first, second] = [0, 1].map(|at| servers.list[at].addr);
        servers.answered(first, at(1));
        assert_eq!(servers.preferred, first);
        servers.pass_over(second);
        assert_eq!(
            servers.preferred, first,
            "another one's trouble changes nothing"
        );
        servers.pass_over(first);
        assert_eq!(servers.preferred, second);
        servers.pass_over(second);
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
        assert!(!servers.misses_somebody());
        servers.failed(addr(1), at(1));
        assert!(servers.misses_somebody());
        servers.are_behind_names(&[addr(2)].into());
        assert_eq!(servers.first(at(2)), addr(2));
        servers.learn(nodes(&[3]));
        assert_eq!(
            servers.count(),
            3,
            "the cluster may know it by another address"
        );
        servers.are_behind_names(&[addr(4)].into());
        servers.learn(nodes(&[3]));
        let known: BTreeSet<_> = servers.list.iter().map(|server| server.addr).collect();
        assert_eq!(known, [1, 3, 4].map(addr).into());
    }

    #[test]
    fn an_owner_is_asked_itself_once_it_is_known_to_be_within_reach() {
        let mut servers = servers(1, 1);
        let [first, second] = [1, 2].map(|n| NodeId::new(&format!("n{n}")).unwrap());
        assert!(servers.begin_question(at(5_000)));
        assert_eq!(servers.reach(&second, at(5_000)), Reach::Out);
        assert!(!servers.begin_question(at(5_999)) && servers.begin_question(at(6_000)));
        servers.learn(nodes(&[1, 2]));
        assert_eq!(servers.reach(&first, at(6_000)), Reach::Within(addr(1)));
        assert_eq!(servers.reach(&second, at(6_000)), Reach::Untried(addr(2)));
        assert_eq!(
            servers.reach(&second, at(6_001)),
            Reach::Out,
            "it is being tried"
        );
        servers.answered(addr(2), at(6_001));
        assert_eq!(servers.reach(&second, at(6_002)), Reach::Within(addr(2)));
        servers.failed(addr(2), at(6_003));
        assert_eq!(servers.reach(&second, at(6_004)), Reach::Out);
    }

    #[test]
    fn the_cluster_s_nodes_are_learnt_and_those_that_were_given_stay() {
        let mut servers = servers(2, 1);
        assert!(servers.begin_question(at(1)) && !servers.begin_question(at(2)));
        servers.learn(nodes(&[2, 3, 4]));
        let known: BTreeSet<_> = servers.list.iter().map(|server| server.addr).collect();
        assert_eq!(known, (1..=4).map(addr).collect());
        // What was only heard of may be out of reach from here.
        assert!(servers.first(at(3)).port() <= 2);
        servers.failed(addr(1), at(3));
        servers.failed(addr(2), at(3));
        let learnt = servers.first(at(3));
        assert!(learnt.port() > 2);
        servers.answered(learnt, at(3));
        assert!(servers.begin_question(at(4)), "asked anew after a failure");
        // All that the client began with are gone.
        servers.learn(nodes(&[learnt.port(), 5]));
        assert_eq!(servers.count(), 4);
        assert_eq!(servers.first(at(5)), learnt);
    }
}
