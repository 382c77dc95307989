//! What the leader would change, in many worlds.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use super::*;
use crate::types::events::MemberState;
use crate::types::ids::{BootId, LogIndex, StoreId};
use crate::types::tags::Tags;
use crate::types::time::Time;

const ME: &str = "n0";

fn id(node: &str, store: u64) -> RaftId {
    let node = NodeId::new(node).unwrap();
    let store = StoreId(store);
    RaftId { node, store }
}

fn addr() -> SocketAddr {
    "10.0.0.1:7000".parse().unwrap()
}

/// What a leader might know. Every node in gossip responds, except the silent ones.
struct World {
    raft: RaftMembers,
    members: BTreeMap<NodeId, Member>,
    silent: BTreeMap<NodeId, Duration>,
    owners: BTreeSet<NodeId>,
    voters: usize,
    /// The only ones that may join; `None`: all.
    admitted: Option<Vec<NodeId>>,
    removed: Vec<NodeId>,
    timing: Timing,
}

impl World {
    /// Voters and gossip: each node with store 1.
    fn new(voters: &[&str]) -> Self {
        let ids: BTreeSet<RaftId> = voters.iter().map(|node| id(node, 1)).collect();
        let raft = RaftMembers {
            voters: vec![ids.clone()],
            members: ids.iter().map(|id| (id.clone(), addr())).collect(),
            matched: ids.iter().map(|id| (id.clone(), LogIndex(1_000))).collect(),
            last_index: LogIndex(1_000),
        };
        let mut world = Self {
            raft,
            members: BTreeMap::new(),
            silent: BTreeMap::new(),
            owners: BTreeSet::new(),
            voters: 5,
            admitted: None,
            removed: Vec::new(),
            timing: Timing::lan(),
        };
        voters.iter().for_each(|node| world.gossip(node, 1));
        world
    }

    fn gossip(&mut self, node: &str, store: u64) {
        let node = NodeId::new(node).unwrap();
        let boot = BootId(store);
        let member = Member {
            instance: Instance {
                node: node.clone(),
                boot,
            },
            addr: addr(),
            store: StoreId(store),
            kind: MemberKind::Voter,
            expect: 0,
            versions: crate::types::versions::VersionRange::SPOKEN,
            capacity: 1,
            ready: true,
            state: MemberState::Alive,
            tag_version: 0,
            tags: Arc::new(Tags::default()),
            since: Time(0),
        };
        self.members.insert(node, member);
    }

    fn zone(&mut self, node: &str, zone: &str) {
        let mut tags = Tags::default();
        tags.insert(ZONE_TAG, zone).unwrap();
        let member = self.members.get_mut(&NodeId::new(node).unwrap());
        member.unwrap().tags = Arc::new(tags);
    }

    /// Of all these members only the first vote.
    fn demote(&mut self, from: usize) {
        let voters = std::mem::take(&mut self.raft.voters[0]);
        self.raft.voters[0] = voters.into_iter().take(from).collect();
    }

    /// Carries out one change after the other until none is wanted; how many that were.
    fn settle(&mut self) -> usize {
        for count in 0..20 {
            let Some(next) = self.next() else {
                return count;
            };
            (self.raft.voters, self.raft.members) = (vec![next.voters], next.members);
        }
        panic!("it does not end")
    }

    fn voters(&self) -> Vec<&str> {
        let voters = self.raft.voters[0].iter();
        voters.map(|id| id.node.as_str()).collect()
    }

    fn silence(&mut self, node: &str, span: Duration) {
        self.silent.insert(NodeId::new(node).unwrap(), span);
    }

    fn is_lost(&mut self, node: &str) {
        let node = NodeId::new(node).unwrap();
        self.members.get_mut(&node).unwrap().state = MemberState::Failed;
    }

    /// A while ago.
    fn says_goodbye(&mut self, node: &str) {
        self.says_goodbye_at(node, Time::default());
    }

    fn says_goodbye_at(&mut self, node: &str, since: Time) {
        let member = self.members.get_mut(&NodeId::new(node).unwrap()).unwrap();
        (member.state, member.since) = (MemberState::Leaving, since);
    }

    fn next(&self) -> Option<MemberChange> {
        self.decide(next_change)
    }

    fn may_exit(&self) -> Vec<String> {
        let nodes = self.decide(may_exit_as_voters);
        nodes.iter().map(ToString::to_string).collect()
    }

    fn decide<T>(&self, decide: fn(&Situation<'_>) -> T) -> T {
        let silent = |node: &NodeId| self.silent.get(node).copied().unwrap_or_default();
        let timing = &self.timing;
        decide(&Situation {
            now: Time::default() + LONG,
            me: &NodeId::new(ME).unwrap(),
            raft: &self.raft,
            members: &self.members,
            timing,
            voters: self.voters,
            silent_for: &silent,
            answers: &|instance| silent(&instance.node) < timing.dead_after,
            owns: &|node| self.owners.contains(node),
            admits: &|node| {
                let admitted = self.admitted.as_ref();
                admitted.is_none_or(|admitted| admitted.contains(node))
            },
            is_removed: &|node| self.removed.contains(node),
        })
    }
}

const LONG: Duration = Duration::from_secs(20);

#[test]
fn a_group_that_is_right_is_left_alone() {
    assert_eq!(World::new(&["n0", "n1", "n2"]).next(), None);
}

#[test]
fn m0_a_name_with_a_new_store_comes_back_as_a_non_voter() {
    let mut world = World::new(&["n0", "n1", "n2"]);
    world.gossip("n2", 2);
    let next = world.next().unwrap();
    let members: Vec<RaftId> = next.members.into_keys().collect();
    assert_eq!(members, [id("n0", 1), id("n1", 1), id("n2", 2)]);
    assert_eq!(next.voters, BTreeSet::from([id("n0", 1), id("n1", 1)]));
}

#[test]
fn m0_an_old_store_never_stays_beside_a_new_one_of_its_name() {
    // Left behind by a joint change whose leader died.
    let mut world = World::new(&["n0", "n1", "n2"]);
    world.raft.members.insert(id("n2", 2), addr());
    world.gossip("n2", 2);
    let next = world.next().unwrap();
    assert!(!next.members.contains_key(&id("n2", 1)));
}

#[test]
fn m0_a_lost_store_is_no_live_voter_though_its_name_answers() {
    let mut world = World::new(&["n0", "n1", "n2"]);
    world.gossip("n3", 1);
    world.gossip("n1", 2);
    world.silence("n2", LONG);
    // n1 answers, but with a store that does not vote: n0 alone is no quorum of what would be left.
    assert_eq!(world.next(), None);
}

#[test]
fn m1_a_joint_change_left_behind_is_ended_before_anything_else() {
    let mut world = World::new(&["n0", "n1", "n2", "n3"]);
    let (before, wanted) = (world.raft.voters[0].clone(), [id("n0", 1), id("n1", 1)]);
    let wanted = BTreeSet::from(wanted);
    world.raft.voters = vec![before.clone(), wanted.clone()];
    assert_eq!(world.next().unwrap().voters, wanted);
    world.silence("n1", LONG);
    assert_eq!(
        world.next().unwrap().voters,
        before,
        "back, where forwards is not safe"
    );
    world.silence("n2", LONG);
    assert_eq!(world.next(), None, "and nowhere without a quorum");
}

#[test]
fn m2_a_dead_voter_is_replaced_later_and_forgotten_last() {
    let timing = Timing::lan();
    let mut world = World::new(&["n0", "n1", "n2", "n3"]);
    world.voters = 3;
    let spare = id("n3", 1);
    world.raft.voters[0].remove(&spare);
    world.silence("n1", timing.replace_after - Duration::from_millis(1));
    assert_eq!(world.next(), None);
    world.silence("n1", timing.replace_after);
    let next = world.next().unwrap();
    assert!(next.voters.contains(&spare) && !next.voters.contains(&id("n1", 1)));
    assert!(
        next.members.contains_key(&id("n1", 1)),
        "it is a member still"
    );
    world.silence("n1", timing.stale_after);
    world.is_lost("n1");
    assert!(!world.next().unwrap().members.contains_key(&id("n1", 1)));
    world.owners.insert(NodeId::new("n1").unwrap());
    assert!(
        world.next().unwrap().members.contains_key(&id("n1", 1)),
        "while a map names it"
    );
}

#[test]
fn m2_a_voter_is_not_replaced_before_it_counts_as_dead() {
    let mut world = World::new(&["n0", "n1", "n2", "n3"]);
    world.voters = 3;
    world.demote(3);
    // As with a large timeout scale, which stretches `dead_after` but not `replace_after`.
    world.timing.dead_after = world.timing.replace_after * 2;
    for node in ["n1", "n3"] {
        world.silence(node, world.timing.replace_after);
    }
    assert_eq!(world.next(), None);
    world.silence("n1", world.timing.dead_after);
    assert_eq!(world.settle(), 1);
    assert_eq!(world.voters(), ["n0", "n2", "n3"]);
}

#[test]
fn m2_one_that_was_forgotten_or_never_heard_is_admitted_when_gossip_sees_it() {
    let mut world = World::new(&["n0", "n1", "n2"]);
    // It has not been pinged yet, so by the leader's clock it has been silent since the election.
    world.gossip("n3", 1);
    world.silence("n3", Timing::lan().stale_after * 2);
    let next = world.next().unwrap();
    assert!(next.members.contains_key(&id("n3", 1)));
    world.raft.members = next.members;
    assert_eq!(world.next(), None, "and it stays");
    world.is_lost("n3");
    assert!(!world.next().unwrap().members.contains_key(&id("n3", 1)));
}

#[test]
fn m15_who_waits_for_an_operators_word_joins_with_it() {
    let mut world = World::new(&["n0", "n1", "n2"]);
    let name = |node| NodeId::new(node).unwrap();
    world.admitted = Some(["n0", "n1", "n2"].map(name).to_vec());
    world.gossip("n3", 1);
    assert_eq!(world.next(), None);
    world.admitted.as_mut().unwrap().push(name("n3"));
    assert!(world.next().unwrap().members.contains_key(&id("n3", 1)));
}

#[test]
fn m15_a_dead_node_that_is_removed_goes_at_once_and_never_below_a_quorum() {
    let mut world = World::new(&["n0", "n1", "n2", "n3"]);
    world.removed = vec![NodeId::new("n3").unwrap(), NodeId::new("n2").unwrap()];
    assert_eq!(world.next(), None, "nobody who answers");
    world.silence("n3", Duration::from_secs(1));
    assert_eq!(world.next(), None, "gossip may still hear it");
    world.is_lost("n3");
    assert_eq!(world.next().unwrap().members.len(), 3);
    world.silence("n1", Duration::from_secs(1));
    world.silence("n2", Duration::from_secs(1));
    world.is_lost("n2");
    assert_eq!(world.next(), None, "n0 alone is no quorum of n0 and n1");
}

#[test]
fn m2_never_fewer_live_voters_than_a_quorum() {
    let mut world = World::new(&["n0", "n1", "n2"]);
    world.says_goodbye("n2");
    world.removed = vec![NodeId::new("n2").unwrap()];
    world.silence("n1", Duration::from_secs(1));
    assert_eq!(world.next(), None, "without n2, n0 would need n1");
    world.silence("n1", Duration::ZERO);
    assert_eq!(world.next().unwrap().voters.len(), 2);
}

#[test]
fn m2_one_that_must_stay_keeps_no_newcomer_out() {
    let mut world = World::new(&["n0", "n1", "n2"]);
    world.silence("n1", Duration::from_secs(1));
    world.says_goodbye("n2");
    world.gossip("n3", 1);
    let next = world.next().unwrap();
    assert!(next.members.contains_key(&id("n3", 1)));
    assert_eq!(next.voters, world.raft.voters[0], "n2 must stay for now");
    world.raft.members = next.members;
    assert_eq!(world.next(), None, "n3 has not caught up");
    world.raft.matched.insert(id("n3", 1), LogIndex(1_000));
    let next = world.next().unwrap();
    let with_it = ["n0", "n2", "n3"].map(|node| id(node, 1));
    assert_eq!(next.voters, BTreeSet::from(with_it));
}

#[test]
fn m3_a_node_that_has_acknowledged_nothing_gets_no_vote_however_short_the_log() {
    let mut world = World::new(&["n0"]);
    world.raft.last_index = LogIndex(10);
    world.gossip("n1", 1);
    world.settle();
    assert_eq!((world.voters(), world.raft.members.len()), (vec!["n0"], 2));
    world.raft.matched.insert(id("n1", 1), LogIndex(8));
    world.settle();
    assert_eq!(world.voters(), ["n0", "n1"]);
}

#[test]
fn m5_a_group_of_which_all_leave_stays_as_it_is() {
    let now = Time::default() + LONG;
    let mut world = World::new(&["n0", "n1", "n2", "n3", "n4"]);
    world.says_goodbye("n2");
    world.says_goodbye_at("n1", now);
    assert_eq!(world.next(), None, "others may be told to go with it");
    assert_eq!(world.may_exit(), [""; 0], "their votes are about to go");
    world.says_goodbye("n1");
    assert_eq!(world.next().unwrap().voters.len(), 3);
    for node in ["n0", "n2", "n3", "n4"] {
        world.says_goodbye(node);
    }
    assert_eq!(world.next(), None);
    // One that comes keeps the cluster going, once it can vote.
    world.gossip("n5", 1);
    let next = world.next().unwrap();
    assert_eq!((next.voters.len(), next.members.len()), (5, 6));
    world.raft.members = next.members;
    world.raft.matched.insert(id("n5", 1), LogIndex(1_000));
    let next = world.next().unwrap();
    assert_eq!(next.voters, ["n0", "n4", "n5"].map(|n| id(n, 1)).into());
}

/// Its old store no longer votes, whichever nodes leave: it is readmitted, and the others may exit.
#[test]
fn m5_one_that_comes_back_without_its_store_keeps_a_cluster_going_that_all_others_leave() {
    let mut world = World::new(&["n0", "n1", "n2", "n3", "n4"]);
    for node in ["n0", "n1", "n2", "n3"] {
        world.says_goodbye(node);
    }
    world.gossip("n4", 2);
    let next = world.next().unwrap();
    assert!(next.members.contains_key(&id("n4", 2)));
    assert_eq!(next.voters.len(), 4);
}

#[test]
fn m5_a_voter_keeps_its_vote_until_a_timeout_a_removal_or_a_further_departure() {
    let left = || {
        let mut world = World::new(&["n0", "n1", "n2"]);
        world.says_goodbye("n2");
        world
    };
    let mut world = left();
    assert_eq!(
        (world.next(), world.may_exit()),
        (None, vec!["n2".to_owned()])
    );
    world.silence("n2", LONG);
    assert_eq!(world.next(), None);
    world.silence("n2", world.timing.stale_after);
    world.settle();
    assert_eq!(world.voters(), ["n0", "n1"]);

    let mut world = left();
    world.removed = vec![NodeId::new("n2").unwrap()];
    assert_eq!(world.may_exit(), [""; 0]);
    world.settle();
    assert_eq!(world.voters(), ["n0", "n1"]);

    let mut world = left();
    world.silence("n2", LONG);
    world.says_goodbye("n1");
    assert_eq!(world.may_exit(), [""; 0], "the change needs its vote");
    world.settle();
    assert_eq!((world.voters(), world.raft.members.len()), (vec!["n0"], 1));
}

#[test]
fn m3_a_newcomer_replaces_a_silent_voter_before_it_fills_a_free_place() {
    let mut world = World::new(&["n0", "n1", "n2", "n3"]);
    world.demote(3);
    world.silence("n1", world.timing.dead_after);
    world.settle();
    assert_eq!(world.voters(), ["n0", "n2", "n3"]);
    world.silence("n1", Duration::ZERO);
    world.settle();
    assert_eq!(world.voters(), ["n0", "n1", "n2", "n3"]);
}

#[test]
fn m3a_the_voters_tolerate_as_many_failures_as_the_live_nodes_allow() {
    // Each of six other nodes is live, dead or has left, whichever of them vote at first.
    for (code, voting) in (0..3_usize.pow(6)).flat_map(|code| (1..=5).map(move |n| (code, n))) {
        let state = |at: usize| {
            if at == 0 {
                0
            } else {
                code / 3_usize.pow(at as u32 - 1) % 3
            }
        };
        let mut world = World::new(&NINE[..7]);
        world.demote(voting);
        let live: Vec<&str> = (0..7)
            .filter(|&at| state(at) == 0)
            .map(|at| NINE[at])
            .collect();
        let live_voters =
            |world: &World| world.voters().iter().filter(|n| live.contains(n)).count();
        if live_voters(&world) * 2 <= voting {
            continue;
        }
        for at in (0..7).filter(|&at| state(at) > 0) {
            world.silence(NINE[at], LONG);
            match state(at) {
                1 => world.is_lost(NINE[at]),
                _ => world.says_goodbye(NINE[at]),
            }
        }
        world.settle();
        let tolerance = live_voters(&world) - (world.voters().len() / 2 + 1);
        let voters = world.voters();
        assert_eq!(
            tolerance,
            (live.len().min(5) - 1) / 2,
            "{live:?} live, {voters:?} vote"
        );
    }
}

#[test]
fn m5_a_voter_that_leaves_is_replaced_at_once_where_there_is_another_node() {
    let mut world = World::new(&["n0", "n1", "n2", "n3"]);
    world.voters = 3;
    world.demote(3);
    world.says_goodbye_at("n1", Time::default() + LONG);
    let next = world.next().unwrap();
    assert_eq!(next.voters, ["n0", "n2", "n3"].map(|n| id(n, 1)).into());
}

#[test]
fn m3_places_for_voters_are_filled_by_those_that_have_caught_up() {
    let mut world = World::new(&["n0", "n1", "n2", "n3", "n4", "n5"]);
    let learners = [id("n3", 1), id("n4", 1), id("n5", 1)];
    world.raft.voters[0].retain(|voter| !learners.contains(voter));
    world.raft.matched.insert(learners[0].clone(), LogIndex(1));
    let next = world.next().unwrap();
    let five = ["n0", "n1", "n2", "n4", "n5"].map(|node| id(node, 1));
    assert_eq!(next.voters, BTreeSet::from(five));
    world.voters = 4;
    assert_eq!(world.next().unwrap().voters.len(), 4);
}

const NINE: [&str; 9] = ["n0", "n1", "n2", "n3", "n4", "n5", "n6", "n7", "n8"];

/// Nine nodes, of which the first `voting` vote, in zones as given.
fn zoned(voting: usize, voters: usize, zones: &str) -> World {
    let mut world = World::new(&NINE[..zones.len()]);
    world.demote(voting);
    world.voters = voters;
    for (node, zone) in NINE.iter().zip(zones.chars()) {
        if zone != '-' {
            world.zone(node, &zone.to_string());
        }
    }
    world
}

#[test]
fn m3_free_places_go_to_zones_with_the_fewest_voters() {
    let mut world = zoned(1, 5, "aaaabbbcc");
    world.settle();
    assert_eq!(world.voters(), ["n0", "n1", "n4", "n5", "n7"]);
}

#[test]
fn m3_a_dead_voter_is_replaced_from_its_own_zone_if_that_has_the_fewest_then() {
    let mut world = zoned(5, 5, "abcabcabc");
    world.silence("n2", LONG);
    world.settle();
    assert_eq!(world.voters(), ["n0", "n1", "n3", "n4", "n5"]);
}

#[test]
fn m3_voters_move_to_a_zone_that_comes_later_and_the_leader_stays() {
    let mut world = zoned(5, 5, "aaabbccc");
    assert_eq!(world.voters(), ["n0", "n1", "n2", "n3", "n4"]);
    world.settle();
    assert_eq!(world.voters(), ["n0", "n1", "n3", "n4", "n5"], "2, 2 and 1");
    assert_eq!(world.settle(), 0, "and there it rests");
    let mut world = zoned(3, 3, "aaabc");
    world.settle();
    assert_eq!(world.voters(), ["n0", "n3", "n4"]);
}

#[test]
fn m3_a_silent_voter_of_a_crowded_zone_goes_first() {
    let mut world = zoned(5, 5, "aaabbc");
    world.silence("n1", Duration::from_secs(1));
    world.settle();
    assert_eq!(world.voters(), ["n0", "n2", "n3", "n4", "n5"]);
}

#[test]
fn m3_while_a_voter_does_not_say_its_zone_no_healthy_one_is_replaced() {
    let mut world = zoned(5, 5, "aaa-bccc");
    assert_eq!(world.settle(), 0);
    let mut world = zoned(5, 5, "aaabb---");
    assert_eq!(world.settle(), 0, "and no node without a zone replaces one");
    let mut world = zoned(5, 5, "aaabb-c");
    world.settle();
    assert_eq!(
        world.voters(),
        ["n0", "n1", "n3", "n4", "n6"],
        "but another does"
    );
}

#[test]
fn m3_with_three_zones_no_loss_of_one_takes_a_quorum() {
    // All ways to put seven nodes into three non-empty zones, regardless of the initial voters.
    for code in 0..3_usize.pow(7) {
        let zones: String = (0..7)
            .map(|at| ['a', 'b', 'c'][code / 3_usize.pow(at) % 3])
            .collect();
        let size = |zone: char| zones.chars().filter(|&z| z == zone).count();
        for (voting, voters) in [(1, 3), (3, 3), (5, 5), (2, 5)] {
            let mut world = zoned(voting, voters, &zones);
            world.settle();
            let in_zone = |zone: char| {
                let of = |node: &&&str| {
                    zones
                        .chars()
                        .nth(NINE.iter().position(|n| **n == ***node).unwrap())
                };
                world
                    .voters()
                    .iter()
                    .filter(|node| of(node) == Some(zone))
                    .count()
            };
            let counts = ['a', 'b', 'c'].map(in_zone);
            assert_eq!(counts.iter().sum::<usize>(), voters, "{zones}");
            let most = *counts.iter().max().unwrap();
            // A zone has more than another only if that one has no more nodes.
            for (zone, count) in ['a', 'b', 'c'].into_iter().zip(counts) {
                assert!(
                    count + 1 >= most || count == size(zone),
                    "{zones}: {counts:?}"
                );
            }
        }
    }
}

fn zone_risk(world: &World) -> Option<String> {
    let voters = world.raft.voters[0].iter().map(|id| id.node.clone());
    zones::zone_risk(&world.members, &voters.collect())
}

#[test]
fn m3b_four_nodes_in_three_zones_have_one_voter_in_each() {
    for zones in ["aabc", "abac", "abca", "abbc", "abcb", "abcc"] {
        for voting in 1..=4 {
            let mut world = zoned(voting, 5, zones);
            assert!(world.settle() <= 1, "{zones}");
            assert_eq!(
                (world.voters().len(), world.voters()[0]),
                (3, ME),
                "{zones}"
            );
            assert_eq!(zone_risk(&world), None);
        }
    }
    for zones in ["aabb", "abcd", "aab-"] {
        assert_eq!(zoned(4, 5, zones).settle(), 0, "{zones}");
    }
}

#[test]
fn m3b_the_fourth_node_votes_while_another_is_away() {
    let mut world = zoned(3, 5, "abca");
    world.silence("n1", world.timing.dead_after);
    world.settle();
    assert_eq!(world.voters(), ["n0", "n2", "n3"]);
    world.silent.clear();
    world.settle();
    assert_eq!(world.voters(), ["n0", "n1", "n2"]);
}

#[test]
fn m3b_other_layouts_that_depend_on_one_of_three_zones_get_a_warning() {
    let mut world = zoned(5, 5, "aaabc");
    assert_eq!(world.settle(), 0);
    assert!(
        zone_risk(&world)
            .unwrap()
            .contains(r#""a" is lost, which has 3 of 5"#)
    );
    for zones in ["aabbc", "aaabb", "-----"] {
        assert_eq!(zone_risk(&zoned(5, 5, zones)), None, "{zones}");
    }
}
