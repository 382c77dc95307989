//! What an idle group does (rules L8 and L9).

use super::*;
use crate::types::timeout_scale::TimeoutScale;

/// Node 1 leads, node 2 votes, and node 3 does not.
pub(super) async fn with_a_non_voter(seed: u64) -> Cluster {
    let mut cluster = Cluster::formed(seed, 1).await;
    for n in [2, 3] {
        cluster.start(n).await;
    }
    let (voters, members) = (cluster.voters(&[1, 2]), cluster.members(&[1, 2, 3]));
    cluster.change(voters, members).await;
    cluster.run_for(500 * MS).await;
    cluster.hub.trace.lock().unwrap().clear();
    cluster
}

pub(super) fn requests_to(cluster: &Cluster, node: &str) -> usize {
    let trace = cluster.hub.trace.lock().unwrap();
    trace.iter().filter(|(_, _, to, _)| to == node).count()
}

#[test]
fn l8_a_non_voter_gets_few_heartbeats_and_keeps_its_leader() {
    simulate(async {
        let mut cluster = with_a_non_voter(1).await;
        let told = cluster.nodes[&3].told.len();
        cluster.run_for(2_000 * MS).await;
        let sent = ["n2", "n3"].map(|node| requests_to(&cluster, node));
        assert!(matches!(sent, [99..=101, 17..=21]), "{sent:?}");
        assert!(cluster.nodes[&3].leadership.leader.is_some());
        assert_eq!(cluster.nodes[&3].told.len(), told);

        cluster.isolate(3);
        cluster.run_for(400 * MS).await;
        assert_eq!(cluster.nodes[&3].leadership.leader, None);
    });
}

#[test]
fn l8_a_non_voter_hears_of_a_commit_without_a_heartbeat() {
    simulate(async {
        let mut cluster = with_a_non_voter(2).await;
        cluster
            .until("a heartbeat", |c| requests_to(c, "n3") > 0)
            .await;
        cluster.append(1, "a").await.unwrap();
        cluster.run_for(15 * MS).await;
        assert_eq!(cluster.nodes[&3].journal.texts(), ["a"]);
    });
}

#[test]
fn l8_a_new_voter_gets_every_heartbeat_at_once() {
    for into_the_pause in [4, 60, 95] {
        simulate(async {
            let mut cluster = with_a_non_voter(3).await;
            cluster
                .until("a heartbeat", |c| requests_to(c, "n3") > 0)
                .await;
            cluster.run_for(into_the_pause * MS).await;
            let told = cluster.nodes[&1].told.len();
            let (voters, members) = (cluster.voters(&[1, 3]), cluster.members(&[1, 2, 3]));
            cluster.change(voters, members).await;
            for _ in 0..100 {
                cluster.run_for(MS).await;
                let leader = &cluster.nodes[&1];
                let age = leader.environment.now().since(leader.quorum.unwrap().1);
                assert!(age < 40 * MS, "no quorum has answered for {age:?}");
            }
            let mut told = cluster.nodes[&1].told[told..].iter();
            assert!(!told.any(|input| matches!(input, Input::Leadership(_))));
        });
    }
}

#[test]
fn l8_a_non_voter_that_does_not_follow_the_pace_keeps_its_leader() {
    simulate(async {
        let mut cluster = with_a_non_voter(5).await;
        let pace = TimeoutScale::from_hundredths(400);
        for n in [1, 2] {
            cluster.nodes[&n]
                .environment
                .set_raft_time(pace, Duration::ZERO);
        }
        let told = cluster.nodes[&3].told.len();
        cluster.run_for(2_000 * MS).await;
        assert_eq!(cluster.nodes[&3].told.len(), told);
    });
}

#[test]
fn l9_an_idle_leader_sends_five_heartbeats_a_second() {
    simulate(async {
        let mut cluster = with_a_non_voter(7).await;
        for node in cluster.nodes.values() {
            let environment = &node.environment;
            environment.set_interval_scale(TimeoutScale::IDLE_INTERVALS);
            environment.set_raft_time(TimeoutScale::IDLE, Duration::ZERO);
        }
        let told = cluster.nodes[&2].told.len();
        cluster.run_for(4_000 * MS).await;
        let sent = requests_to(&cluster, "n2");
        assert!(matches!(sent, 20..=22), "{sent}");
        assert_eq!(cluster.nodes[&2].told.len(), told);
    });
}

#[test]
fn l8_after_a_failed_hand_over_voters_campaign_at_their_own_times() {
    let waited = |seed| {
        simulate(async move {
            let mut cluster = Cluster::formed(seed, 5).await;
            cluster.run_for(200 * MS).await;
            let leader = cluster.leader().unwrap();
            let (to, term) = (leader % 5 + 1, cluster.term(leader));
            let id = cluster.nodes[&to].id.clone();
            cluster.nodes[&leader].handle.transfer_leadership(id);
            cluster.isolate(to);
            let begun = tokio::time::Instant::now();
            cluster
                .until("an election", |c| c.term(to % 5 + 1) > term)
                .await;
            begun.elapsed()
        })
    };
    let waits: Vec<_> = (0..5).map(waited).collect();
    assert!(waits.iter().any(|wait| *wait < 100 * MS), "{waits:?}");
}

#[test]
fn l8_an_election_follows_a_timeout_scale_that_falls_after_the_last_heartbeat() {
    simulate(async {
        let mut cluster = Cluster::formed(8, 3).await;
        let rescale = |cluster: &Cluster, scale| {
            for node in cluster.nodes.values() {
                node.environment.set_raft_time(scale, Duration::ZERO);
            }
        };
        rescale(&cluster, TimeoutScale::IDLE);
        cluster.run_for(2_000 * MS).await;
        let old = cluster.leader().unwrap();
        cluster.stop(old).await;
        cluster.run_for(10 * MS).await;
        rescale(&cluster, TimeoutScale::GIVEN);
        cluster.run_for(600 * MS).await;
        assert!(cluster.leader().is_some_and(|new| new != old));
    });
}

#[test]
fn l8_raft_on_a_follower_wakes_only_for_heartbeats() {
    simulate(async {
        let cluster = with_a_non_voter(4).await;
        let mut metrics = cluster.nodes[&2].handle.0.raft.metrics();
        // It reports each time that it was woken.
        for _ in 0..100 {
            metrics.changed().await.unwrap();
        }
        let heartbeats = requests_to(&cluster, "n2");
        assert!(heartbeats >= 95, "{heartbeats}");
    });
}

#[test]
fn l3_answers_that_take_longer_than_a_heartbeat_keep_the_leader_acting() {
    simulate(async {
        let mut cluster = with_a_non_voter(6).await;
        cluster.jitter(16 * MS);
        for _ in 0..3_000 {
            cluster.run_for(MS).await;
            let leader = &cluster.nodes[&1];
            let age = leader.environment.now().since(leader.quorum.unwrap().1);
            assert!(age < Timing::lan().leader_bound, "{age:?}");
        }
    });
}
