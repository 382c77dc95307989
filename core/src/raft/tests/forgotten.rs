//! Stores that were rolled back to an older copy: the other members report what was lost (rule P6).

use std::collections::BTreeMap;

use super::*;
use crate::raft::rpc::LogStatus;
use crate::raft::types::Vote;
use crate::wal::sim_disk::{SimDisk, Unsynced};

/// Nodes with a disk each.
struct World {
    cluster: Cluster,
    disks: BTreeMap<u64, SimDisk>,
    runs: u64,
}

impl World {
    async fn formed(seed: u64, count: u64) -> Self {
        let mut world = Self {
            cluster: Cluster::new(seed),
            disks: (1..=count).map(|n| (n, SimDisk::new())).collect(),
            runs: 1,
        };
        for n in 1..=count {
            world.start(n).await;
        }
        world.cluster.initialise(1..=count);
        let formed = |c: &Cluster| {
            let leader = c.leader();
            leader.is_some_and(|leader| c.nodes[&leader].members.matched.len() as u64 == count)
        };
        world.cluster.until("a leader of all", formed).await;
        world
    }

    async fn start(&mut self, n: u64) {
        let (store, stores) = durable::open(&self.disks[&n], n).unwrap();
        self.cluster.start_on(n, store, stores, self.runs).await;
        self.runs += 1;
    }

    async fn stop(&mut self, n: u64) {
        self.cluster.stop(n).await.close();
        self.disks[&n].cut_power(Unsynced::Lost);
    }

    /// Commits an entry, and waits for it to reach the reachable members.
    async fn write(&mut self, text: &str) {
        let leader = self.cluster.leader().unwrap();
        self.cluster.append(leader, text).await.unwrap();
        self.cluster.run_for(100 * MS).await;
    }

    fn texts(&self, n: u64) -> Vec<String> {
        self.cluster.nodes[&n].journal.texts()
    }

    fn followers(&self) -> Vec<u64> {
        let leader = self.cluster.leader();
        let nodes = self.cluster.nodes.keys().copied();
        nodes.filter(|n| Some(*n) != leader).collect()
    }
}

#[test]
fn p6_a_follower_gets_again_what_it_has_lost_and_says_so() {
    simulate(async {
        let mut world = World::formed(41, 3).await;
        let (leader, follower) = (world.cluster.leader().unwrap(), world.followers()[0]);
        world.write("before").await;
        let backup = world.disks[&follower].copy();
        world.write("after").await;
        let held = world.cluster.nodes[&follower].stores.last().unwrap();
        world.stop(follower).await;
        world.disks[&follower].restore(&backup);
        world.start(follower).await;
        let told = |input: &Input| {
            matches!(input, Input::StoreIsOlder { acknowledged, found }
                if acknowledged.0 == held.index && *found < *acknowledged)
        };
        let caught_up = |c: &Cluster| c.nodes[&follower].journal.texts() == ["before", "after"];
        world.cluster.until("all entries", caught_up).await;
        assert!(world.cluster.nodes[&follower].told.iter().any(told));
        world.write("later").await;
        assert_eq!(world.texts(follower), ["before", "after", "later"]);
        assert_eq!(world.cluster.leader(), Some(leader), "it leads on");
    });
}

/// A cluster of one grows, and its founder gets a copy of its store from before that.
#[test]
fn p6a_the_only_voter_of_an_old_copy_does_not_lead_beside_its_cluster() {
    for seed in 0..20 {
        simulate(async move {
            let mut world = World::formed(seed, 1).await;
            world.write("first").await;
            let backup = world.disks[&1].copy();
            for n in 2..=3 {
                world.disks.insert(n, SimDisk::new());
                world.start(n).await;
            }
            let (voters, members) = (
                world.cluster.voters(&[1, 2, 3]),
                world.cluster.members(&[1, 2, 3]),
            );
            world.cluster.change(voters, members).await;
            world.write("kept").await;
            world.stop(1).await;
            let elected = |c: &Cluster| c.leader().is_some_and(|next| next != 1);
            world.cluster.until("another leader", elected).await;
            world.write("later").await;
            world.disks[&1].restore(&backup);
            world.start(1).await;
            let is_done = |c: &Cluster| {
                let founder = &c.nodes[&1];
                founder.leadership.is_leader || founder.journal.texts().len() == 3
            };
            world.cluster.until("all entries", is_done).await;
            for n in 1..=3 {
                assert_eq!(
                    world.texts(n),
                    ["first", "kept", "later"],
                    "seed {seed}, node {n}"
                );
            }
        });
    }
}

/// Three of five hold an entry. One of them is rolled back to before it, and another is gone. With the two that
/// never had the entry, the rolled-back member would form a quorum.
#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn p6_a_store_that_was_set_back_elects_nobody_who_lacks_what_it_had_acknowledged() {
    for seed in 0..20 {
        simulate(async move {
            let mut world = World::formed(seed, 5).await;
            let leader = world.cluster.leader().unwrap();
            let [forgetful, witness, b, c] = world.followers()[..] else {
                panic!("five nodes");
            };
            for apart in [b, c] {
                for other in [leader, forgetful, witness] {
                    world.cluster.cut_one_way(apart, other);
                    world.cluster.cut_one_way(other, apart);
                }
            }
            let backup = world.disks[&forgetful].copy();
            world.write("kept").await;
            world.stop(leader).await;
            world.stop(forgetful).await;
            world.disks[&forgetful].restore(&backup);
            world.cluster.heal();
            world.start(forgetful).await;
            let elected = |c: &Cluster| c.leader().is_some_and(|next| next != leader);
            world.cluster.until("another leader", elected).await;
            world.write("more").await;
            for n in [forgetful, witness, b, c] {
                assert_eq!(world.texts(n), ["kept", "more"], "seed {seed}, node {n}");
            }
        });
    }
}

/// All lose their power, and the one that led does not come back.
#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn p6_what_is_known_outlives_a_loss_of_power_of_all() {
    for seed in 0..20 {
        simulate(async move {
            let mut world = World::formed(seed, 5).await;
            let [forgetful, witness, b, c] = world.followers()[..] else {
                panic!("five nodes");
            };
            let backup = world.disks[&forgetful].copy();
            for apart in [b, c] {
                world.cluster.isolate(apart);
            }
            world.write("kept").await;
            for n in 1..=5 {
                world.stop(n).await;
            }
            world.disks[&forgetful].restore(&backup);
            world.cluster.heal();
            for n in [b, c, forgetful, witness] {
                world.start(n).await;
            }
            world
                .cluster
                .until("a leader", |c| c.leader().is_some())
                .await;
            world.write("more").await;
            for n in [forgetful, witness, b, c] {
                assert_eq!(world.texts(n), ["kept", "more"], "seed {seed}, node {n}");
            }
        });
    }
}

#[test]
fn p6_a_forgotten_vote_is_not_given_again() {
    simulate(async {
        let mut world = World::formed(42, 3).await;
        let n = world.followers()[0];
        let [other, rival] = [name(8), name(9)].map(|node| RaftId {
            node,
            store: StoreId(1),
        });
        let handle = world.cluster.nodes[&n].handle.clone();
        world.cluster.isolate(n);
        world.cluster.run_for(1_000 * MS).await;
        let last = world.cluster.nodes[&n].stores.last();
        handle.0.rollback.record(LogStatus {
            vote: Vote::new(50, other.clone()),
            committed: None,
            last: None,
            acknowledged: None,
        });
        let environment = world.cluster.nodes[&n].environment.clone();
        let recalls = handle.clone();
        let recalled = async move { recalls.0.apply_reports().await };
        environment.scope(recalled).await;
        for (candidate, term, granted) in
            [(&rival, 50, false), (&other, 50, true), (&rival, 51, true)]
        {
            let vote = Vote::new(term, candidate.clone());
            let request = openraft::raft::VoteRequest::new(vote, last);
            let answer = handle.0.raft.vote(request).await.unwrap();
            assert_eq!(answer.vote_granted, granted, "{candidate} in term {term}");
        }
    });
}
