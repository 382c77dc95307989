//! Rules P1 to P5, and what I3 asks of the log.

use bytes::Bytes;
use funk::engine::Input;
use funk::engine::map_encoding::encode_assignment;
use funk::engine::replicated::{Change, Replicated, VoidReason};
use funk::engine::shard_map::{Assignment, MapMember};
use funk::ids::{LogIndex, Term, WorkerId};
use funk::log_message::LogMessage;
use funk::{Epoch, ShardId};

use super::harness::{Harness, instance, ms, timing};

pub(super) fn p1_a_leader_does_nothing_before_it_has_applied_its_own_entry() {
    let mut harness = Harness::new(3, 3);
    harness.commits = false;
    harness.elect(0);
    let since = harness.now;
    harness.run(ms(300));
    assert!(
        harness
            .log
            .iter()
            .all(|(_, _, message)| matches!(message, LogMessage::LeaderOpened { .. }))
    );
    assert!(harness.grants(0, 1, since).is_empty());
    assert!(!harness.is_leased(0), "it serves nothing under L3");
    harness.commits = true;
    harness.run(ms(20));
    assert!(harness.is_leased(0) && harness.is_leased(1));
}

pub(super) fn p1_a_commit_decided_in_another_term_is_void() {
    let mut harness = Harness::new(3, 3);
    harness.elect(0);
    harness.seats[1].busy = true;
    harness.run_until(ms(500), |harness| !harness.proposals().is_empty());
    let mut replica = Replicated::default();
    let mut applied = LogIndex(0);
    for (_, term, message) in &harness.log {
        applied = LogIndex(applied.0 + 1);
        if !matches!(message, LogMessage::ShardMapCommitted { .. }) {
            replica.apply(applied, *term, message);
        }
    }
    let commit = LogMessage::ShardMapCommitted {
        map: replica.latest(),
        term: Term(1),
    };
    assert_eq!(
        replica.apply(LogIndex(50), Term(2), &commit),
        Change::Void(VoidReason::OtherTerm)
    );
    assert!(matches!(
        replica.apply(LogIndex(51), Term(1), &commit),
        Change::Committed { .. }
    ));
}

pub(super) fn p2_a_proposal_that_is_not_the_latest_cannot_come_into_force() {
    let mut harness = Harness::settled(3, 3);
    harness.kill(2);
    assert!(harness.run_until(ms(1_000), Harness::pending));
    let replica = &mut harness.seats[0].replica;
    let older = replica.committed.index();
    let term = Term(1);
    let change = replica.apply(
        LogIndex(90),
        term,
        &LogMessage::ShardMapCommitted { map: older, term },
    );
    assert_eq!(change, Change::Void(VoidReason::NotLatest));
}

pub(super) fn p2_new_triggers_wait_while_a_proposal_is_pending() {
    let mut harness = Harness::settled(4, 2);
    harness.seats[1].busy = true;
    harness.group = vec![0, 1, 2];
    harness.tell_group();
    assert!(harness.run_until(ms(1_000), Harness::pending), "n2 came");
    let proposals = harness.proposals().len();
    harness.group = vec![0, 1, 2, 3];
    harness.tell_group();
    harness.run(timing().drain_timeout / 2);
    assert_eq!(harness.proposals().len(), proposals, "n3 waits");
    harness.let_go(1);
    harness.run(ms(1_000));
    assert_eq!(harness.owned(3), 3);
}

pub(super) fn p3_a_snapshot_closes_what_its_pending_proposal_takes() {
    let mut harness = Harness::settled(3, 2);
    harness.seats[1].lags = true;
    harness.seats[0].busy = true;
    harness.group = vec![0, 1, 2];
    harness.tell_group();
    assert!(harness.run_until(ms(1_000), Harness::pending));
    let before = harness.seats[1].open.len();
    let snapshot = Replicated::decode(&harness.seats[0].replica.encode()).unwrap();
    assert_eq!(
        snapshot, harness.seats[0].replica,
        "nothing is lost on the way"
    );
    let pending = snapshot.pending.clone().unwrap();
    harness.input(1, Input::Installed(snapshot));
    let kept = pending.map.owned_by(&harness.seats[1].instance).count();
    assert!(kept < before);
    assert_eq!(harness.seats[1].open.len(), kept);
    assert_eq!(
        harness.ack(1),
        Some(pending.map.index()),
        "it may acknowledge: it has drained"
    );
}

pub(super) fn p4_a_node_that_does_not_drain_delays_only_its_own_shards_and_is_asked_again() {
    let mut harness = Harness::settled(3, 2);
    harness.seats[1].busy = true;
    harness.group = vec![0, 1, 2];
    harness.tell_group();
    assert!(harness.run_until(ms(1_000), Harness::pending));
    let proposed = harness.now;
    assert!(harness.run_until(ms(2_000), |harness| !harness.pending()));
    assert!(harness.now >= proposed + timing().drain_timeout);
    assert_eq!(harness.owned(1), 6, "what it does not let go of stays");
    assert_eq!(
        (harness.owned(0), harness.owned(2)),
        (3, 3),
        "the others share without it"
    );
    // Asked again after the back-off, in vain; then twice as long passes.
    let mut waits = Vec::new();
    for _ in 0..2 {
        let since = harness.now;
        assert!(harness.run_until(ms(5_000), Harness::pending));
        waits.push(harness.now.since(since));
        assert!(harness.run_until(ms(5_000), |harness| !harness.pending()));
    }
    assert!(waits[1] > waits[0].mul_f64(1.5), "{waits:?}");
    harness.let_go(1);
    assert!(harness.run_until(ms(10_000), |harness| harness.owned(1) == 4));
}

pub(super) fn p4_a_pin_ends_when_its_owner_is_gone() {
    let mut harness = Harness::settled(3, 2);
    harness.seats[1].busy = true;
    harness.group = vec![0, 1, 2];
    harness.tell_group();
    for _ in 0..3 {
        assert!(harness.run_until(ms(10_000), Harness::pending));
        assert!(harness.run_until(ms(2_000), |harness| !harness.pending()));
    }
    // The pin holds for some seconds by now; the death of the node ends it.
    harness.kill(1);
    let most = timing().dead_after + timing().starred(timing().lease) + ms(200);
    assert!(harness.run_until(most, |harness| harness.owned(0) == 6
        && harness.owned(2) == 6));
}

pub(super) fn p4_a_node_that_holds_on_to_what_it_lost_long_ago_does_not_hold_up_the_others() {
    let mut harness = Harness::settled(4, 4);
    harness.seats[3].busy = true;
    harness.isolate(3);
    assert!(
        harness.run_until(ms(2_000), |harness| harness.owned(3) == 0),
        "it was excused"
    );
    harness.cut.clear();
    assert!(
        harness.run_until(ms(2_000), Harness::pending),
        "it is to get shards again"
    );
    harness.kill(2);
    assert!(
        harness.run_until(timing().drain_timeout * 3, |harness| harness.owned(0) == 6
            && harness.owned(1) == 6),
        "n2's shards do not wait for n3's old guard: {:?}",
        harness.proposals()
    );
    harness.let_go(3);
    assert!(harness.run_until(ms(10_000), |harness| harness.owned(3) == 4));
}

pub(super) fn p5_a_new_leader_supersedes_what_it_finds_pending() {
    let mut harness = Harness::settled(3, 2);
    harness.group = vec![0, 1, 2];
    harness.seats[0].busy = true;
    harness.tell_group();
    assert!(harness.run_until(ms(1_000), Harness::pending));
    let found = harness.seats[1].engine.pending().unwrap().map.index();
    harness.let_go(0);
    harness.elect(1);
    assert!(harness.run_until(ms(500), |harness| !harness.pending()));
    assert!(
        harness.seats[1].engine.committed().index() > found,
        "what the former leader proposed is void"
    );
}

/// However late it comes.
pub(super) fn i3_an_entry_under_an_older_token_has_no_effect() {
    let mut replica = Replicated::default();
    let first = give_all_to(&mut replica, 0, 1);
    assert!(takes(&mut replica, 3, first), "under the shard's token");
    let second = give_all_to(&mut replica, 1, 4);
    assert!(!takes(&mut replica, 6, first), "under an older one");
    assert!(takes(&mut replica, 7, second), "under the new owner's");
}

/// Puts a map in force that gives every shard to this node. Returns the token of the first.
fn give_all_to(replica: &mut Replicated, at: usize, index: u64) -> Epoch {
    let assignment = Assignment {
        members: vec![MapMember {
            worker: WorkerId(1),
            instance: instance(at, 1),
            capacity: 1,
        }],
        owners: vec![WorkerId(1); 4],
        weights: None,
    };
    let proposed = LogMessage::ProposedShardMap {
        base: replica.committed.index(),
        assignment: encode_assignment(&assignment, Some(&replica.committed)),
        reason: String::new(),
    };
    replica.apply(LogIndex(index), Term(1), &proposed);
    let committed = LogMessage::ShardMapCommitted {
        map: LogIndex(index),
        term: Term(1),
    };
    replica.apply(LogIndex(index + 1), Term(1), &committed);
    replica.committed.epoch(ShardId(0))
}

/// Whether an application's entry for the first shard takes effect.
fn takes(replica: &mut Replicated, index: u64, epoch: Epoch) -> bool {
    let entry = LogMessage::App {
        shard: Some(ShardId(0)),
        epoch,
        bytes: Bytes::new(),
    };
    let change = replica.apply(LogIndex(index), Term(1), &entry);
    matches!(change, Change::App(Ok(())))
}

/// The cluster's version rises by an entry, when all members and owners speak the new one, and not earlier.
pub(super) fn v1_the_version_rises_once_every_member_and_owner_speaks_it() {
    let next = funk::versions::VersionRange {
        oldest: funk::versions::OLDEST,
        newest: funk::versions::NEWEST + 1,
    };
    let raised = |harness: &Harness| {
        let mut log = harness.log.iter();
        let is_next = |message: &LogMessage| matches!(message, LogMessage::VersionRaised { version } if *version == next.newest);
        log.any(|(_, _, message)| is_next(message))
    };
    let mut harness = Harness::settled(3, 3);
    for at in [0, 1] {
        harness.upgrade(at, next);
    }
    harness.elect(0);
    harness.run(ms(2_000));
    assert!(!raised(&harness), "one of them is old");
    assert_eq!(
        harness.seats[0]
            .engine
            .counters()
            .count("versions held back until all members speak them"),
        1
    );
    harness.upgrade(2, next);
    harness.run(ms(2_000));
    assert!(raised(&harness));
    for seat in &harness.seats {
        assert_eq!(seat.engine.cluster_version(), next.newest);
    }
}

/// A leader of many nodes lets pongs wait for its next round of pings, but not the one that ends a hand-over.
pub(super) fn p2_the_last_acknowledgement_is_acted_on_at_once_however_many_came_before() {
    let mut harness = Harness::new(48, 48);
    harness.elect(0);
    harness.run(ms(1_500));
    let owner = (1..48)
        .find(|&at| harness.owned(at) > 0)
        .expect("others have shards");
    harness.seats[owner].busy = true;
    harness.input(owner, Input::Leave);
    assert!(harness.run_until(ms(1_000), Harness::pending));
    let decided = harness.decided().len();
    // All the others say that they have applied the proposal.
    harness.run(ms(2));
    harness.let_go(owner);
    harness.run(ms(2));
    assert_eq!(harness.decided().len(), decided + 1);
}
