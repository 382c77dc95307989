//! An application that is slow or large, and members that are behind while much is written.

use super::*;
use crate::raft::rpc::AppendReply;
use crate::types::state::SnapshotWriter;

/// One leader that takes a snapshot every few entries.
async fn leading(seed: u64, bounds: Bounds) -> Cluster {
    let mut cluster = Cluster::new(seed);
    cluster.snapshot_every = 20;
    cluster.bounds = bounds;
    cluster.start(1).await;
    cluster.initialise(1..=1);
    cluster.until("a leader", |c| c.leader().is_some()).await;
    cluster
}

fn snapshot_of(cluster: &Cluster, n: u64) -> Option<u64> {
    let snapshot = cluster.nodes[&n].stores.snapshot();
    snapshot.and_then(|kept| kept.meta.last_log_id.map(|last| last.index))
}

/// The log grows so fast that twenty snapshots are taken while one is sent.
#[test]
fn a_newcomer_needs_one_snapshot_however_many_are_taken_meanwhile() {
    simulate(async {
        let mut cluster = leading(51, Bounds::default()).await;
        // Small enough to be taken every few entries.
        let large = "x".repeat(MAX_APP_ENTRY_BYTES / 12);
        for _ in 0..41 {
            cluster.append(1, &large).await.unwrap();
        }
        cluster.start(2).await;
        cluster.start(3).await;
        cluster.jitter(100 * MS);
        let before = snapshot_of(&cluster, 1).unwrap();
        let members = cluster.members(&[1, 2, 3]);
        let change = |c: &Cluster| MemberChange {
            voters: c.voters(&[1]),
            members: members.clone(),
        };
        cluster.nodes[&1].handle.change_members(change(&cluster));
        while cluster.nodes[&2].installed.is_empty() || cluster.nodes[&3].installed.is_empty() {
            cluster.append(1, "more").await.unwrap();
            cluster.run_for(2 * MS).await;
        }
        let taken = (snapshot_of(&cluster, 1).unwrap() - before) / 20;
        assert!(taken > 10, "{taken} snapshots were taken meanwhile");
        let (last, _) = cluster.append(1, "last").await.unwrap();
        for n in [2, 3] {
            cluster.nodes[&n].handle.wait_applied(last).await.unwrap();
            cluster.drain();
            assert_eq!(cluster.nodes[&n].installed.len(), 1);
        }
        // The entries retained for them are purged once they have caught up.
        let is_short = |c: &Cluster| {
            let (bytes, _) = c.nodes[&1].stores.log_bytes();
            bytes < 40 * (256 + 64)
        };
        cluster.until("a short log", is_short).await;
    });
}

/// Writes as many bytes as it is told; an entry is the new number.
struct Sized(usize);

impl ReplicatedState for Sized {
    fn apply(&mut self, entry: crate::types::state::Applied<'_>) -> Bytes {
        let text = std::str::from_utf8(entry.bytes).unwrap();
        self.0 = text.trim().parse().unwrap();
        Bytes::new()
    }

    fn snapshot(&self) -> Bytes {
        unreachable!("it is begun, and written later")
    }

    fn begin_snapshot(&self) -> SnapshotWriter {
        let bytes = self.0;
        SnapshotWriter::new(move |out| out.write_all(&vec![b'x'; bytes]))
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), crate::types::state::RestoreError> {
        self.0 = snapshot.len();
        Ok(())
    }
}

#[test]
fn r10_a_member_that_is_slower_than_the_writes_does_not_fill_the_log() {
    simulate(async {
        let mut cluster = Cluster::new(56);
        (cluster.snapshot_every, cluster.bounds.log) = (20, 2 << 20);
        for n in [1, 2] {
            cluster.start_with(n, Box::new(Sized(0))).await;
        }
        cluster.initialise(1..=1);
        cluster.until("a leader", |c| c.leader().is_some()).await;
        cluster
            .change(cluster.voters(&[1]), cluster.members(&[1, 2]))
            .await;
        // An entry takes 50 ms, which is within its timeout.
        cluster.hub.script(|request| {
            let Call::Append(append) = &request.call else {
                return None;
            };
            let delay = 50 * MS * append.entries.len() as u32;
            Some((delay, Reply::Append(AppendReply::Success)))
        });
        let padded = " ".repeat(8 << 10) + "0";
        for _ in 0..600 {
            cluster.append(1, &padded).await.unwrap();
            cluster.run_for(2 * MS).await;
        }
        assert!(!cluster.nodes[&2].installed.is_empty());
        cluster.hub.script(|_| None);
        let (last, _) = cluster.append(1, "0").await.unwrap();
        cluster.nodes[&2].handle.wait_applied(last).await.unwrap();
    });
}

#[test]
fn a_state_that_is_too_large_is_refused_when_it_is_made_and_costs_nothing_but_room() {
    simulate(async {
        let mut cluster = Cluster::new(52);
        cluster.snapshot_every = 20;
        cluster.bounds = Bounds {
            state: 1_000,
            log: 100 * (256 + 64),
            ..Bounds::default()
        };
        cluster.start_with(1, Box::new(Sized(0))).await;
        cluster.initialise(1..=1);
        cluster.until("a leader", |c| c.leader().is_some()).await;
        // Each entry takes 64 bytes plus the per-entry overhead.
        let number = |bytes: usize| format!("{bytes:56}");
        for _ in 0..25 {
            cluster.append(1, &number(1_000)).await.unwrap();
        }
        let good = |c: &Cluster| snapshot_of(c, 1).is_some();
        cluster.until("a snapshot", good).await;
        let good = snapshot_of(&cluster, 1);
        let mut refused = None;
        for _ in 0..200 {
            if let Err(error) = cluster.append(1, &number(1_001)).await {
                refused = Some(error);
                break;
            }
            cluster.run_for(MS).await;
        }
        assert_eq!(refused, Some(AppendError::Full));
        assert_eq!(snapshot_of(&cluster, 1), good, "the one before is kept");
        assert_eq!(*cluster.nodes[&1].handle.failure().borrow(), None);
        // The protocol continues, and a node that joins gets everything.
        cluster.start_with(2, Box::new(Sized(0))).await;
        cluster
            .change(cluster.voters(&[1]), cluster.members(&[1, 2]))
            .await;
        let last = cluster.nodes[&1].members.last_index;
        cluster.nodes[&2].handle.wait_applied(last).await.unwrap();
    });
}

#[test]
fn a_state_that_is_made_smaller_in_time_is_in_the_next_snapshot() {
    simulate(async {
        let bounds = Bounds {
            state: 1_000,
            ..Bounds::default()
        };
        let mut cluster = Cluster::new(53);
        (cluster.snapshot_every, cluster.bounds) = (20, bounds);
        cluster.start_with(1, Box::new(Sized(0))).await;
        cluster.initialise(1..=1);
        cluster.until("a leader", |c| c.leader().is_some()).await;
        for bytes in [1_001, 999] {
            for _ in 0..45 {
                cluster.append(1, &bytes.to_string()).await.unwrap();
            }
            cluster.run_for(200 * MS).await;
            assert_eq!(snapshot_of(&cluster, 1).is_some(), bytes < 1_000);
        }
    });
}

#[test]
fn a_large_state_is_written_again_when_the_log_has_grown_by_as_much() {
    simulate(async {
        let mut cluster = Cluster::new(55);
        cluster.snapshot_every = 20;
        cluster.start_with(1, Box::new(Sized(0))).await;
        cluster.initialise(1..=1);
        cluster.until("a leader", |c| c.leader().is_some()).await;
        let size = 8 << 20;
        for _ in 0..25 {
            cluster.append(1, &size.to_string()).await.unwrap();
        }
        let has_one = |c: &Cluster| snapshot_of(c, 1).is_some();
        cluster.until("a snapshot", has_one).await;
        let first = snapshot_of(&cluster, 1);
        for _ in 0..200 {
            cluster.append(1, &size.to_string()).await.unwrap();
        }
        cluster.run_for(200 * MS).await;
        assert_eq!(snapshot_of(&cluster, 1), first, "for so few bytes");
        let padded = " ".repeat(MAX_APP_ENTRY_BYTES / 2) + &size.to_string();
        for _ in 0..60 {
            cluster.append(1, &padded).await.unwrap();
        }
        let has_another = |c: &Cluster| snapshot_of(c, 1) > first;
        cluster.until("another snapshot", has_another).await;
    });
}

/// A follower whose application is busy still votes and follows the protocol, but limits its unapplied entries.
#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn a_member_whose_application_is_far_behind_takes_no_more_entries_until_it_has_caught_up() {
    simulate(async {
        let mut cluster = Cluster::new(54);
        cluster.bounds.unapplied = 10_000;
        for n in 1..=3 {
            cluster.start(n).await;
        }
        cluster.initialise(1..=3);
        cluster.until("a leader", |c| c.leader().is_some()).await;
        let leader = cluster.leader().unwrap();
        let term = cluster.term(leader);
        let slow = (1..=3).find(|n| *n != leader).unwrap();
        let environment = cluster.nodes[&slow].environment.clone();
        environment.pace_state(|| Duration::from_secs(2));
        let large = "x".repeat(1_000);
        for _ in 0..100 {
            cluster.append(leader, &large).await.unwrap();
        }
        let (last, _) = cluster.append(leader, "last").await.unwrap();
        cluster.run_for(500 * MS).await;
        let unapplied = cluster.nodes[&slow].handle.0.application.unapplied();
        assert!((10_000..40_000).contains(&unapplied), "{unapplied}");
        assert_eq!(cluster.term(slow), term, "it follows");
        assert!(cluster.nodes[&slow].leadership.leader.is_some());
        cluster.nodes[&slow]
            .handle
            .wait_applied(last)
            .await
            .unwrap();
        assert_eq!(cluster.nodes[&slow].journal.texts().len(), 101);
    });
}
