//! Entries for which no member waits (rule R6), until a barrier does (rule R7).

use super::heartbeats::{requests_to, with_a_non_voter};
use super::*;

async fn defer(cluster: &Cluster, count: usize) {
    for _ in 0..count {
        let leader = &cluster.nodes[&1].handle;
        let append = leader.append_in(None, None, Epoch(0), "deferred".into(), Urgency::Deferred);
        append.await.unwrap();
    }
}

fn applied(cluster: &Cluster) -> [usize; 2] {
    [2, 3].map(|n| cluster.nodes[&n].journal.texts().len())
}

#[test]
fn r6_a_deferred_entry_costs_one_request_to_each_voter() {
    simulate(async {
        let mut cluster = with_a_non_voter(1).await;
        let begun = tokio::time::Instant::now();
        defer(&cluster, 100).await;
        let took = begun.elapsed();
        assert!(took <= 300 * MS, "each waits for one round trip: {took:?}");
        let sent = ["n2", "n3"].map(|node| requests_to(&cluster, node));
        assert!(matches!(sent, [100..=116, 4..=20]), "{sent:?}");
        cluster.run_for(150 * MS).await;
        assert_eq!(applied(&cluster), [100; 2], "heartbeats bring the rest");
    });
}

#[test]
fn r6_an_immediate_entry_takes_the_deferred_ones_with_it() {
    simulate(async {
        let mut cluster = with_a_non_voter(2).await;
        for round in 1..=10 {
            defer(&cluster, 2).await;
            cluster.append(1, "immediate").await.unwrap();
            cluster.run_for(5 * MS).await;
            assert_eq!(applied(&cluster), [3 * round; 2]);
        }
    });
}

#[test]
fn r6_a_held_request_renews_no_lease() {
    simulate(async {
        let mut cluster = with_a_non_voter(3).await;
        for _ in 0..50 {
            defer(&cluster, 1).await;
            cluster.run_for(3 * MS).await;
            let answered = cluster.hub.answered.lock().unwrap()[&(name(1), name(2))];
            assert!(cluster.nodes[&1].quorum.unwrap().1 <= answered);
        }
    });
}

#[test]
fn r6_held_entries_survive_a_lost_link_and_a_promotion() {
    simulate(async {
        let mut cluster = with_a_non_voter(4).await;
        defer(&cluster, 3).await;
        cluster.isolate(3);
        defer(&cluster, 100).await;
        cluster.heal();
        cluster
            .until("all entries", |c| applied(c) == [103; 2])
            .await;
        defer(&cluster, 3).await;
        let (voters, members) = (cluster.voters(&[1, 3]), cluster.members(&[1, 2, 3]));
        cluster.change(voters, members).await;
        let begun = tokio::time::Instant::now();
        defer(&cluster, 10).await;
        assert!(
            begun.elapsed() <= 40 * MS,
            "the new voter gets each at once"
        );
        cluster
            .until("all entries", |c| applied(c) == [116; 2])
            .await;
    });
}

#[test]
fn r7_a_read_index_writes_nothing_and_releases_held_entries() {
    simulate(async {
        let mut cluster = with_a_non_voter(5).await;
        let first = cluster.nodes[&1].handle.read_index().await.unwrap();
        for round in 1..=10 {
            defer(&cluster, 2).await;
            let index = cluster.nodes[&1].handle.read_index().await.unwrap();
            assert_eq!(index.0, first.0 + 2 * round as u64);
            cluster.run_for(5 * MS).await;
            assert_eq!(applied(&cluster), [2 * round; 2]);
        }
    });
}

#[test]
fn r7_a_deposed_leader_gives_no_read_index() {
    simulate(async {
        let mut cluster = Cluster::formed(6, 3).await;
        let former = cluster.leader().unwrap();
        cluster.append(former, "first").await.unwrap();
        assert!(cluster.nodes[&former].handle.read_index().await.is_some());
        cluster.isolate(former);
        cluster.run_for(1_000 * MS).await;
        let mut appended = 0;
        for other in (1..=3).filter(|n| *n != former) {
            appended += usize::from(cluster.append(other, "later").await.is_ok());
        }
        assert_eq!(appended, 1);
        assert_eq!(cluster.nodes[&former].handle.read_index().await, None);
    });
}
