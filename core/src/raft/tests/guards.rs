//! Provokes the cases of [`openraft_faults`](crate::raft::openraft_faults), including those that openraft handles itself.

use std::collections::BTreeSet;

use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};
use openraft::{EntryPayload, Membership};

use super::overtaken::{FLUSH, Follower, id};
use super::*;
use crate::raft::rpc::AppendReply::{Conflict, Success};
use crate::raft::rpc::LogStatus;
use crate::raft::types::{LogEntry, LogId, Vote};
use crate::wal::sim_disk::{SimDisk, Unsynced};

/// Longer than any timeout of a request.
const NEVER: Duration = Duration::from_secs(3_600);

fn heartbeat(prev_log_id: Option<LogId>, leader_commit: Option<LogId>) -> Call {
    Call::Append(AppendEntriesRequest {
        vote: Follower::vote(),
        prev_log_id,
        entries: Vec::new(),
        leader_commit,
    })
}

async fn follower_on(disk: &SimDisk) -> Follower {
    Follower::new(durable::open(disk, 2).unwrap().1).await
}

/// Sends the request, and gives up on it after `timeout`.
async fn ask_within(follower: &Follower, timeout: Duration, call: Call) -> Option<Reply> {
    tokio::time::timeout(timeout, follower.ask(call)).await.ok()
}

/// The leader, then the two followers, once all have the same log.
async fn three(cluster: &mut Cluster) -> [u64; 3] {
    cluster.run_for(200 * MS).await;
    let leader = cluster.leader().unwrap();
    [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
}

/// Appends an entry without waiting for the outcome.
fn append_in_background(cluster: &Cluster, n: u64) {
    let handle = cluster.nodes[&n].handle.clone();
    let append = async move { handle.append(None, Epoch(0), "pending".into()).await };
    cluster.nodes[&n].environment.spawn(append);
}

/// Node 2 with one committed entry, which names these voters. The test plays all of them but node 2.
async fn member_of(stores: Stores, voters: &[[u64; 3]]) -> Follower {
    let members = voters.iter().flatten();
    let members = members.map(|&n| (RaftId::from(n), MemberAddr(addr(n))));
    let members: BTreeMap<_, _> = members.collect();
    let voters = voters.iter().map(|set| set.map(RaftId::from).into());
    let voters: Vec<BTreeSet<_>> = voters.collect();
    let entry = LogEntry {
        log_id: id(0),
        payload: EntryPayload::Membership(Membership::new(voters, members).unwrap()),
    };
    let follower = Follower::new(stores).await;
    let append = Call::Append(AppendEntriesRequest {
        vote: Follower::vote(),
        prev_log_id: None,
        entries: vec![entry],
        leader_commit: Some(id(0)),
    });
    assert_eq!(follower.ask(append).await, Reply::Append(Success));
    follower
}

/// The reply of a member that grants every vote and takes every entry.
fn agree(call: &Call) -> Reply {
    match call {
        Call::Vote(request) | Call::PreVote(request) => {
            Reply::Vote(VoteResponse::new(&request.vote, None, true))
        }
        _ => Reply::Append(Success),
    }
}

#[test]
fn r1_a_leader_keeps_its_quorum_while_the_disks_of_its_followers_stall() {
    simulate(async {
        let mut cluster = Cluster::new(51);
        let disks = [(); 3].map(|()| SimDisk::new());
        for (n, disk) in (1..).zip(&disks) {
            let (store, stores) = durable::open(disk, n).unwrap();
            cluster.start_on(n, store, stores, 1).await;
        }
        cluster.initialise(1..=3);
        cluster.until("a leader", |c| c.leader().is_some()).await;
        let [leader, followers @ ..] = three(&mut cluster).await;
        for n in followers {
            disks[n as usize - 1].slow_down(1_000 * MS);
        }
        append_in_background(&cluster, leader);
        for _ in 0..900 {
            cluster.run_for(MS).await;
            let leader = &cluster.nodes[&leader];
            let age = leader.environment.now().since(leader.quorum.unwrap().1);
            assert!(age < Timing::lan().leader_bound, "{age:?}");
            assert!(leader.journal.texts().is_empty(), "committed too early");
        }
        let committed = |c: &Cluster| c.nodes[&leader].journal.texts() == ["pending"];
        cluster.until("the commit", committed).await;
    });
}

#[test]
fn r1_a_heartbeat_is_answered_while_a_snapshot_is_saved() {
    simulate(async {
        let disk = SimDisk::new();
        let follower = follower_on(&disk).await;
        follower.ask(Follower::entries(2, None)).await;
        disk.slow_down(FLUSH);
        let snapshot = Follower::snapshot(5, Follower::vote()).await;
        let meanwhile = async {
            tokio::time::sleep(MS).await;
            ask_within(&follower, MS, heartbeat(Some(id(1)), None)).await
        };
        let (_, reply) = tokio::join!(follower.ask(snapshot), meanwhile);
        assert_eq!(reply, Some(Reply::Append(Success)));
    });
}

#[test]
fn r1_a_heartbeat_is_not_answered_before_its_previous_entry_is_durable() {
    simulate(async {
        let disk = SimDisk::new();
        let follower = follower_on(&disk).await;
        follower.ask(Follower::entries(2, None)).await;
        disk.slow_down(FLUSH);
        assert_eq!(
            ask_within(&follower, MS, Follower::entries(4, None)).await,
            None
        );
        let durable = ask_within(&follower, MS, heartbeat(Some(id(1)), None)).await;
        assert_eq!(durable, Some(Reply::Append(Success)));

        let reply = follower.ask(heartbeat(Some(id(3)), None)).await;
        assert_eq!(reply, Reply::Append(Success));
        disk.cut_power(Unsynced::Lost);
        assert!(durable::open(&disk, 3).unwrap().1.holds_entry(&id(3)));
    });
}

#[test]
fn r2_a_reply_from_before_a_conflict_is_not_counted() {
    simulate(async {
        let mut cluster = Cluster::formed(52, 3).await;
        let [leader, reverted, _] = three(&mut cluster).await;
        // The member misses entries, installs a snapshot, and is restored from a backup while that reply is in flight.
        let installed = Arc::new(AtomicBool::new(false));
        let has_installed = installed.clone();
        cluster.hub.script(move |request| {
            let reply = match &request.call {
                _ if request.to.node != name(reverted) => return None,
                Call::Snapshot(chunk) if !has_installed.swap(true, Ordering::Relaxed) => {
                    let (vote, held) = (chunk.vote.clone(), chunk.total);
                    return Some((100 * MS, Reply::Snapshot { vote, held }));
                }
                Call::Append(_) if has_installed.load(Ordering::Relaxed) => Reply::Append(Conflict),
                _ => Reply::Rejected(Rejection::Stopped),
            };
            Some((MS, reply))
        });
        cluster.isolate(reverted);
        let (last, _) = cluster.append(leader, "missed").await.unwrap();
        let raft = cluster.nodes[&leader].handle.0.raft.clone();
        raft.trigger().snapshot().await.unwrap();
        cluster.run_for(50 * MS).await;
        raft.trigger().purge_log(last.0).await.unwrap();
        let sent = |_: &Cluster| installed.load(Ordering::Relaxed);
        cluster.until("the snapshot", sent).await;

        let member = &cluster.nodes[&reverted].id;
        let mut metrics = raft.metrics();
        let watch = async {
            while metrics.changed().await.is_ok() {
                let seen = metrics.borrow_and_update();
                let matched = seen.replication.as_ref().unwrap()[member];
                assert!(matched.is_none_or(|matched| matched.index < last.0));
            }
        };
        tokio::time::timeout(300 * MS, watch).await.unwrap_err();
    });
}

#[test]
fn r2_a_reply_from_before_a_restart_is_not_counted() {
    simulate(async {
        let mut cluster = Cluster::formed(53, 3).await;
        let [leader, restarted, other] = three(&mut cluster).await;
        cluster.isolate(other);
        let mut has_acknowledged = false;
        cluster.hub.script(move |request| match &request.call {
            Call::Append(append) if request.to.node == name(restarted) => {
                let is_first = !append.entries.is_empty() && !has_acknowledged;
                has_acknowledged |= is_first;
                let delay = if is_first { 50 * MS } else { NEVER };
                Some((delay, Reply::Append(Success)))
            }
            _ => None,
        });
        append_in_background(&cluster, leader);
        cluster.run_for(10 * MS).await;

        // It starts on a copy without the entry, and is not told that it has acknowledged it.
        let (from, to) = (&cluster.nodes[&restarted], &cluster.nodes[&leader]);
        let recall = Request {
            cluster: CLUSTER,
            from: from.id.clone(),
            to: to.id.clone(),
            call: Call::RollbackCheck(from.handle.0.log_status(&to.id)),
        };
        let peer = super::trust::peer(restarted);
        let reply = to.handle.handle_rpc(&peer, recall.encode());
        let reply = Reply::decode(&to.environment.scope(reply).await).unwrap();
        let Reply::RollbackCheck(LogStatus { acknowledged, .. }) = reply else {
            panic!("{reply:?}");
        };
        assert!(acknowledged < to.stores.last());

        cluster.run_for(100 * MS).await;
        assert_eq!(cluster.nodes[&leader].journal.texts(), [""; 0]);
    });
}

#[test]
fn r3_a_repeated_snapshot_is_acknowledged_once_it_is_durable() {
    simulate(async {
        let disk = SimDisk::new();
        let follower = follower_on(&disk).await;
        follower.ask(Follower::entries(2, None)).await;
        disk.slow_down(FLUSH);
        let snapshot = Follower::snapshot(5, Follower::vote()).await;
        assert_eq!(ask_within(&follower, MS, snapshot.clone()).await, None);
        // Openraft has a newer one by now, and has nothing to do for this one.
        let older = Follower::snapshot(4, Follower::vote()).await;
        assert_eq!(ask_within(&follower, MS, older).await, None);
        let reply = follower.ask(snapshot).await;
        assert!(matches!(reply, Reply::Snapshot { .. }), "{reply:?}");
        disk.cut_power(Unsynced::Lost);
        let found = durable::open(&disk, 3).unwrap().1.snapshot();
        assert_eq!(found.and_then(|kept| kept.meta.last_log_id), Some(id(5)));
    });
}

#[test]
fn r3_a_snapshot_is_not_installed_under_entries_that_wait_for_a_vote_to_be_saved() {
    simulate(async {
        let disk = SimDisk::new();
        let mut follower = follower_on(&disk).await;
        disk.slow_down(FLUSH);
        assert_eq!(
            ask_within(&follower, MS, Follower::entries(6, None)).await,
            None
        );
        let snapshot = Follower::snapshot(3, Follower::vote()).await;
        let reply = follower.ask(snapshot).await;
        assert!(matches!(reply, Reply::Snapshot { .. }), "{reply:?}");
        assert_eq!(follower.snapshots_installed(), 0);
    });
}

#[test]
fn r4_a_new_leader_changes_no_voters_before_it_has_committed_an_entry() {
    simulate(async {
        let joint = [[1, 2, 3], [2, 4, 5]];
        let mut cluster = member_of(Stores::in_memory(), &joint).await.cluster;
        // Nodes 1 and 3 vote, but get no entries: a leader before may have left the joint configuration for their half.
        cluster.hub.script(|request| match &request.call {
            Call::Append(append) if !append.entries.is_empty() && request.to.store.0 < 4 => {
                Some((NEVER, Reply::Append(Success)))
            }
            call => Some((MS, agree(call))),
        });
        cluster.until("a leader", |c| c.leader().is_some()).await;
        cluster.run_for(1_000 * MS).await;
        assert_eq!(cluster.nodes[&2].members.voters.len(), 2);

        let agrees = |request: &Request| Some((MS, agree(&request.call)));
        cluster.hub.script(agrees);
        let is_uniform = |c: &Cluster| c.nodes[&2].members.voters.len() == 1;
        cluster.until("one set of voters", is_uniform).await;
    });
}

#[test]
fn r5_a_commit_of_a_later_term_than_the_leaders_is_rejected() {
    simulate(async {
        let mut follower = Follower::new(Stores::in_memory()).await;
        follower.ask(Follower::entries(3, None)).await;
        // The next leader has overwritten entries 1 and 2.
        let later = LogId::new_term_index(id(0).leader_id.term + 1, 2);
        let reply = follower.ask(heartbeat(Some(id(2)), Some(later))).await;
        follower.cluster.run_for(10 * MS).await;
        assert_eq!(follower.journal(), [""; 0]);
        assert_eq!(reply, Reply::Rejected(Rejection::Malformed));
    });
}

#[test]
fn l6_a_deaf_leader_that_retries_entries_is_replaced_as_soon_as_an_idle_one() {
    for seed in 0..5 {
        simulate(async move {
            let mut cluster = Cluster::formed(seed, 3).await;
            let [deaf, followers @ ..] = three(&mut cluster).await;
            for n in followers {
                cluster.cut_one_way(n, deaf);
            }
            append_in_background(&cluster, deaf);
            cluster.run_for(1_000 * MS).await;
            let leader = cluster.leader();
            assert!(leader.is_some_and(|n| n != deaf), "seed {seed}: {leader:?}");
        });
    }
}

#[test]
fn a_denial_that_names_the_last_leader_does_not_end_a_pre_vote() {
    simulate(async {
        let follower = member_of(Stores::in_memory(), &[[1, 2, 3]]).await;
        let mut cluster = follower.cluster;
        // Node 2 missed the election of node 1 in this term. Node 1 denies at once, node 3 grants later.
        let last_leader = Vote::new_committed(9, RaftId::from(1));
        cluster.hub.script(move |request| {
            Some(match request.to.node == name(1) {
                true => (
                    MS,
                    Reply::Vote(VoteResponse::new(&last_leader, None, false)),
                ),
                false => (5 * MS, agree(&request.call)),
            })
        });
        cluster.until("a leader", |c| c.leader() == Some(2)).await;
    });
}

#[test]
fn ticks_do_not_fill_the_queue_of_a_member_whose_disk_stalls_on_a_vote() {
    simulate(async {
        let mut cluster = Cluster::new(54);
        cluster.bounds.notifications = 64;
        let disk = SimDisk::new();
        let (store, stores) = durable::open(&disk, 2).unwrap();
        cluster.start(1).await;
        cluster.start_on(2, store, stores, 1).await;
        cluster.initialise([1, 2]);
        cluster.until("a leader", |c| c.leader() == Some(1)).await;
        cluster.run_for(100 * MS).await;
        // Node 2 loses its leader, campaigns, and saves its own vote.
        cluster.stop(1).await;
        disk.slow_down(2_000 * MS);
        cluster
            .hub
            .script(|request| Some((MS, agree(&request.call))));
        cluster.run_for(1_000 * MS).await;
        disk.slow_down(Duration::ZERO);
        cluster.until("a leader", |c| c.leader() == Some(2)).await;
    });
}

#[test]
fn two_voters_elect_a_leader_after_a_transfer_was_lost() {
    simulate(async {
        let mut cluster = Cluster::formed(55, 2).await;
        cluster.run_for(200 * MS).await;
        let old = cluster.leader().unwrap();
        let (to, term) = (3 - old, cluster.term(old));
        cluster.isolate(to);
        append_in_background(&cluster, old);
        cluster.run_for(MS).await;
        let id = cluster.nodes[&to].id.clone();
        cluster.nodes[&old].handle.transfer_leadership(id);
        cluster.run_for(1_000 * MS).await;
        cluster.heal();
        let elected = |c: &Cluster| c.leader().is_some_and(|n| c.term(n) > term);
        cluster.until("a leader of a later term", elected).await;
    });
}

#[test]
fn m1_one_of_two_voters_cannot_remove_the_other_alone() {
    simulate(async {
        let mut cluster = Cluster::formed(56, 2).await;
        cluster.run_for(200 * MS).await;
        let leader = cluster.leader().unwrap();
        cluster.isolate(3 - leader);
        let (voters, members) = (cluster.voters(&[leader]), cluster.members(&[leader]));
        let handle = &cluster.nodes[&leader].handle;
        handle.change_members(MemberChange { voters, members });
        cluster.run_for(1_000 * MS).await;
        let joint = [cluster.voters(&[1, 2]), cluster.voters(&[leader])];
        assert_eq!(cluster.nodes[&leader].members.voters, joint);
    });
}

#[test]
fn p6_a_lost_vote_is_restored_although_the_last_leader_has_a_lease() {
    simulate(async {
        let stores = Stores::in_memory();
        let mut cluster = member_of(stores.clone(), &[[1, 2, 3]]).await.cluster;
        cluster.stop(2).await;
        let lost = Vote::new(9, RaftId::from(3));
        let status = Reply::RollbackCheck(LogStatus {
            vote: lost.clone(),
            committed: None,
            last: None,
            acknowledged: None,
        });
        cluster.hub.script(move |_| Some((MS, status.clone())));
        cluster.start_on(2, StoreId(2), stores.clone(), 2).await;
        cluster.run_for(20 * MS).await;
        assert_eq!(stores.vote_and_committed().0, Some(lost));
    });
}

/// The candidate's request may overtake the leader's announcement of the transfer.
#[test]
fn only_a_vote_after_a_transfer_overrides_the_lease() {
    simulate(async {
        let cluster = member_of(Stores::in_memory(), &[[1, 2, 3]]).await.cluster;
        let (node, peer) = (&cluster.nodes[&2], super::trust::peer(3));
        for is_transfer in [false, true] {
            let call = Call::Vote(VoteRequest {
                vote: Vote::new(id(0).leader_id.term + 1, RaftId::from(3)),
                last_log_id: Some(id(0)),
                leadership_transfer_from: is_transfer.then(Follower::vote),
            });
            let request = Request {
                cluster: CLUSTER,
                from: RaftId::from(3),
                to: node.id.clone(),
                call,
            };
            let reply = node.handle.handle_rpc(&peer, request.encode());
            let reply = Reply::decode(&node.environment.scope(reply).await).unwrap();
            let is_granted = matches!(reply, Reply::Vote(vote) if vote.vote_granted);
            assert_eq!(is_granted, is_transfer);
        }
    });
}

#[test]
fn a_stop_that_the_node_did_not_request_is_a_failure() {
    simulate(async {
        let mut cluster = Cluster::formed(57, 1).await;
        let handle = cluster.nodes[&1].handle.clone();
        handle.0.raft.try_shutdown().await.unwrap();
        cluster.run_for(MS).await;
        assert!(handle.failure().borrow().is_some());
    });
}

#[test]
fn b3_a_restarted_member_knows_its_log_before_openraft_has_run() {
    simulate(async {
        let mut cluster = Cluster::formed(1, 3).await;
        cluster.run_for(Duration::from_secs(1)).await;
        let stores = cluster.stop(1).await;
        cluster
            .start_on(1, crate::types::ids::StoreId(1), stores, 2)
            .await;
        let handle = &cluster.nodes[&1].handle;
        let metrics = handle.0.raft.metrics();
        let reported =
            openraft::async_runtime::watch::WatchReceiver::borrow_watched(&metrics).last_log_index;
        assert_eq!(reported, None, "openraft has not run yet");
        assert!(matches!(
            handle.found(),
            Some(crate::engine::Input::Initialised {
                only_own: false,
                ..
            })
        ));
    });
}
