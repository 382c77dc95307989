//! Reading the retained messages of the log.

use std::time::Duration;

use funk::ids::LogIndex;
use funk::log::{LogEntry, LogError, LogMessage};
use funk::versions::VersionRange;
use funk::{Cluster, Storage};

use crate::common::{World, add, simulate, three};

/// All entries from this index on, and the number of their pages.
fn read(cluster: &Cluster, mut from: LogIndex) -> (Vec<LogEntry>, usize) {
    let (mut entries, mut pages) = (Vec::new(), 0);
    loop {
        let page = cluster.log_messages(from).unwrap();
        if page.entries.is_empty() {
            assert_eq!(page.next, from);
            return (entries, pages);
        }
        entries.extend(page.entries);
        (from, pages) = (page.next, pages + 1);
    }
}

fn proposed(entries: &[LogEntry]) -> Vec<&[u8]> {
    entries.iter().filter_map(LogEntry::proposed).collect()
}

#[test]
fn every_member_reads_the_same_messages_from_any_index() {
    simulate(async {
        let world = three(1).await;
        let cluster = &world.nodes[&world.followers()[0]].cluster;
        // It begins like an entry of the entities.
        let marked = b"\xf0funk\0entities\x8c\x17\x01";
        cluster.propose("first").await.unwrap();
        cluster.call(add("guarded")).await.unwrap();
        let last = cluster.propose(&marked[..]).await.unwrap().index;

        let (entries, _) = read(cluster, LogIndex(0));
        assert_eq!(proposed(&entries), [&b"first"[..], b"guarded", marked]);
        assert!(matches!(
            entries[0].message,
            LogMessage::LeaderOpened { .. }
        ));
        let (map, term) = (cluster.shard_map().index(), cluster.term());
        let commit = LogMessage::ShardMapCommitted { map, term };
        assert!(entries.iter().any(|entry| entry.message == commit));
        for entry in &entries {
            let decoded = LogMessage::decode(&entry.message.encode(), VersionRange::SPOKEN);
            assert_eq!(decoded.as_ref(), Ok(&entry.message));
        }

        let (tail, _) = read(cluster, last);
        assert_eq!((tail.len(), tail[0].index, tail[0].term), (1, last, term));
        assert_eq!(read(cluster, LogIndex(u64::MAX)), (Vec::new(), 0));
        let leader = &world.nodes[&world.leader()].cluster;
        assert_eq!(read(leader, LogIndex(0)).0, entries);
    });
}

#[test]
fn an_entry_without_a_quorum_is_not_read() {
    simulate(async {
        let world = three(2).await;
        let leader = &world.nodes[&world.leader()].cluster;
        world.network.isolate(leader.local_addr());
        let proposal = tokio::time::timeout(Duration::from_millis(30), leader.propose("lost"));
        assert!(proposal.await.is_err());
        assert!(proposed(&read(leader, LogIndex(0)).0).is_empty());
    });
}

#[test]
fn a_long_log_comes_in_pages_and_says_what_a_snapshot_has_replaced() {
    simulate(async {
        let mut world = World::new(3);
        let alone = |builder: funk::Builder| builder.bootstrap_expect(1).snapshot_every(40);
        world.start_with(1, Storage::memory(), alone).await;
        world.settled().await;
        let cluster = &world.node(1).cluster;
        for _ in 0..5 {
            cluster.propose(vec![b'x'; 400_000]).await.unwrap();
        }
        let (entries, pages) = read(cluster, LogIndex(0));
        assert_eq!((proposed(&entries).len(), pages), (5, 3));
        let first_page = || cluster.log_messages(LogIndex(0)).unwrap();
        assert_eq!(first_page().first_retained, LogIndex(0));

        while first_page().first_retained <= entries.last().unwrap().index {
            cluster.propose("small").await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let page = first_page();
        assert_eq!(page.entries[0].index, page.first_retained);
    });
}

#[test]
fn a_non_member_and_a_stopped_node_have_no_log() {
    simulate(async {
        let mut world = World::new(4);
        let outside = world.start_with(1, Storage::memory(), funk::Builder::non_member);
        let outside = outside.await.cluster.clone();
        let stopped = world.start(2).await.cluster.clone();
        assert_eq!(read(&stopped, LogIndex(0)), (Vec::new(), 0));
        stopped.stop().await;
        for cluster in [outside, stopped] {
            assert_eq!(cluster.log_messages(LogIndex(0)), Err(LogError::NoLog));
        }
    });
}
