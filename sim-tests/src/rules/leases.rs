//! Rules L0 to L7.

use funk::engine::message::{Grant, Ping};
use funk::engine::{Input, Leadership, Message, NodeState};
use funk::ids::{BootId, LogIndex, Term};
use funk::log_message::LogMessage;
use funk::time::Time;
use funk::transport::{Peer, PeerKind};

use super::harness::{Harness, Options, ms, timing};

pub(super) fn l0_a_clock_jump_ends_every_lease() {
    let mut harness = Harness::settled(3, 3);
    let generation = harness.seats[1].lease.generation;
    harness.input(1, Input::ClockJumped);
    assert!(!harness.is_leased(1));
    harness.run(ms(50));
    assert!(harness.is_leased(1));
    assert_ne!(
        harness.seats[1].lease.generation, generation,
        "guards from before are void"
    );
    let asleep = harness.now;
    harness.run(ms(1));
    harness.input(1, Input::ClockJumped);
    let (term, map) = (
        harness.seats[0].engine.term(),
        harness.seats[0].engine.committed().index(),
    );
    ping(&mut harness, term, 1, asleep, map);
    assert!(
        !harness.is_leased(1),
        "nor does a grant count that was on its way when the machine slept"
    );
    harness.input(0, Input::ClockJumped);
    assert!(
        !harness.is_leased(0),
        "a leader too, until a fresh quorum answers"
    );
    let since = harness.now;
    harness.quorum = false;
    harness.run(ms(100));
    assert!(harness.grants(0, 1, since).is_empty());
}

fn ping(harness: &mut Harness, term: Term, boot: u64, stamp: Time, map: LogIndex) {
    let from = Peer {
        version: funk::versions::NEWEST,
        kind: PeerKind::Node,
        instance: harness.seats[0].instance.clone(),
        addr: "10.0.0.1:7000".parse().unwrap(),
    };
    let lease = timing().lease;
    let grant = Some(Grant { stamp, map, lease });
    let ping = Ping {
        cluster: super::harness::CLUSTER,
        term,
        boot: BootId(boot),
        grant,
        dismissed: false,
    };
    let message = Message::Ping(ping, std::time::Duration::ZERO);
    harness.input(1, Input::Message { from, message });
}

pub(super) fn l1_a_grant_is_refused_from_an_older_term_for_another_run_and_for_a_stamp_not_taken_yet()
 {
    let mut harness = Harness::settled(3, 3);
    harness.elect(2);
    harness.isolate(1);
    harness.run(timing().lease + ms(10));
    let (now, none) = (harness.now, LogIndex(0));
    ping(&mut harness, Term(1), 1, now, none);
    assert!(!harness.is_leased(1), "the term is old");
    ping(&mut harness, Term(2), 9, now, none);
    assert!(!harness.is_leased(1), "another run is meant");
    ping(&mut harness, Term(2), 1, now + ms(1), none);
    assert!(!harness.is_leased(1), "it has never taken this stamp");
    ping(&mut harness, Term(2), 1, now - ms(5), none);
    assert_eq!(harness.seats[1].lease.until, now - ms(5) + timing().lease);
}

pub(super) fn l1_a_grant_counts_once_its_map_is_applied() {
    let mut harness = Harness::settled(3, 3);
    harness.isolate(1);
    harness.run(timing().lease + ms(10));
    let now = harness.now;
    let map = harness.seats[1].engine.committed().index();
    ping(&mut harness, Term(1), 1, now, LogIndex(map.0 + 1));
    assert!(
        !harness.is_leased(1),
        "under a map that is not known here, nothing is served"
    );
    ping(&mut harness, Term(1), 1, now, map);
    assert!(harness.is_leased(1));
}

pub(super) fn l1_a_new_leader_keeps_what_it_was_granted_for_b_at_most() {
    let mut harness = Harness::settled(3, 3);
    harness.commits = false;
    let generation = harness.seats[1].lease.generation;
    harness.elect(1);
    let elected = harness.now;
    assert!(
        harness.is_leased(1),
        "its own shards do not pause while it becomes ready"
    );
    assert_eq!(
        harness.seats[1].lease.until,
        elected + timing().leader_bound
    );
    assert_eq!(harness.seats[1].lease.generation, generation);
    harness.run(timing().leader_bound);
    assert!(!harness.is_leased(1));
}

/// It was granted under a map that the node had not applied when it was elected.
pub(super) fn l1_a_grant_that_waits_for_its_map_does_not_outlast_an_election() {
    let mut harness = Harness::settled(4, 4);
    harness.seats[1].lags = true;
    let decided = harness.decided().len();
    harness.kill(3);
    assert!(harness.run_until(ms(2_000), |harness| harness.decided().len() > decided));
    let in_force = harness.now;
    let is_granted = |harness: &Harness| !harness.grants(0, 1, in_force).is_empty();
    assert!(harness.run_until(ms(500), is_granted));
    harness.run(ms(5));
    assert!(!harness.is_leased(1), "its map is not applied");
    harness.elect(1);
    harness.seats[1].lags = false;
    harness.run(ms(1));
    assert!(harness.seats[1].lease.until <= harness.now + timing().leader_bound);
}

pub(super) fn l1_a_new_ready_leader_pings_at_once() {
    let mut harness = Harness::settled(3, 3);
    harness.elect(1);
    let elected = harness.now;
    harness.run(ms(8));
    assert!(!harness.grants(1, 0, elected).is_empty() && !harness.grants(1, 2, elected).is_empty());
}

pub(super) fn l2_a_silent_node_is_excused_once_its_lease_has_lapsed_on_any_clock() {
    let mut harness = Harness::settled(3, 3);
    let decided = harness.decided().len();
    harness.kill(2);
    let killed = harness.now;
    assert!(harness.run_until(ms(2_000), |harness| harness.decided().len() > decided));
    // The newest stamp it sent was received within the last ping.
    let received = killed - timing().ping - ms(2);
    let span = timing().starred(timing().lease);
    assert!(span > timing().lease);
    assert!(
        harness.now >= received + span,
        "{:?} after its death",
        harness.now.since(killed)
    );
    assert!(
        harness.now <= killed + span + ms(30),
        "and no later than needed"
    );
}

pub(super) fn l3_without_a_quorum_nothing_is_granted_and_the_leader_serves_nothing() {
    let mut harness = Harness::settled(3, 3);
    harness.quorum = false;
    let since = harness.now;
    harness.run(timing().leader_bound + ms(1));
    let last = since + timing().leader_bound;
    assert!(!harness.is_leased(0));
    harness.run(ms(500));
    assert!(harness.grants(0, 1, last).is_empty());
    assert!(!harness.is_leased(1), "its grants run out");
    harness.quorum = true;
    harness.run(ms(60));
    assert!(harness.is_leased(0) && harness.is_leased(1));
}

pub(super) fn l3_q_is_what_raft_says_of_this_term_only() {
    let mut harness = Harness::settled(3, 3);
    harness.quorum = false;
    harness.run(ms(200));
    let now = harness.now;
    harness.input(
        0,
        Input::QuorumAck {
            term: Term(9),
            sent_at: now,
        },
    );
    assert!(!harness.is_leased(0));
    harness.input(
        0,
        Input::QuorumAck {
            term: Term(1),
            sent_at: now - ms(30),
        },
    );
    assert_eq!(
        harness.seats[0].lease.until,
        now - ms(30) + timing().leader_bound
    );
}

pub(super) fn l4_a_new_leader_takes_every_node_for_leased_and_its_predecessor_for_serving_itself() {
    let timing = timing();
    let long = timing.starred(timing.leader_bound + timing.lease);
    let short = timing.starred(timing.leader_bound);
    for (dead, wait) in [(0, short), (2, long)] {
        let mut harness = Harness::settled(4, 4);
        let decided = harness.decided().len();
        harness.kill(dead);
        harness.elect(1);
        let elected = harness.now;
        assert!(harness.run_until(ms(2_000), |harness| harness.decided().len() > decided));
        let waited = harness.now.since(elected);
        // Its predecessor is found dead later than it lapses, so that it waits for the detection.
        let detection = timing.dead_after + timing.settle_deaths;
        assert!(waited >= wait, "n{dead}: {waited:?} < {wait:?}");
        assert!(
            waited <= wait.max(detection) + ms(40),
            "n{dead}: {waited:?}"
        );
    }
}

/// The node at this seat is configured with leases of a second, the others with a third of that.
fn long_leases_at(at: usize) -> Harness {
    let mut timings = vec![timing(); 4];
    timings[at].lease = ms(1_000);
    let options = Options {
        timings,
        ..Options::default()
    };
    Harness::settled_with(4, 4, options)
}

pub(super) fn l1_a_lease_is_as_long_as_the_leader_says() {
    let mut harness = long_leases_at(2);
    assert!(harness.seats[2].lease.until <= harness.now + timing().lease);
    let decided = harness.decided().len();
    harness.isolate(2);
    assert!(harness.run_until(ms(2_000), |harness| harness.decided().len() > decided));
    assert!(!harness.is_leased(2), "its shards are another's now");
}

pub(super) fn l4_a_new_leader_waits_for_the_longer_leases_of_its_predecessors() {
    let mut harness = long_leases_at(0);
    let decided = harness.decided().len();
    harness.isolate(2);
    harness.elect(1);
    // The long leases were granted two leaders ago.
    harness.run(ms(100));
    harness.elect(3);
    assert!(harness.run_until(ms(3_000), |harness| harness.decided().len() > decided));
    assert!(!harness.is_leased(2), "its shards are another's now");
}

pub(super) fn l4_once_longer_leases_have_lapsed_later_leaders_do_not_wait_for_them() {
    let mut harness = long_leases_at(0);
    assert_eq!(harness.seats[3].replica.spans.lease, ms(1_000));
    let own = timing().lease_spans();
    harness.elect(1);
    let elected = harness.now;
    assert!(harness.run_until(ms(3_000), |harness| harness.seats[3].replica.spans == own));
    let longest = timing().leader_bound + ms(1_000);
    assert!(harness.now >= elected + timing().starred(longest));
    let (before, decided) = (harness.log.len(), harness.decided().len());
    harness.run(ms(1_000));
    assert_eq!(harness.log.len(), before, "it is said once");
    harness.kill(2);
    harness.elect(3);
    assert!(harness.run_until(ms(600), |harness| harness.decided().len() > decided));
}

/// What was true when it was decided is written two terms later: another leader has granted long leases since.
pub(super) fn l4_leases_are_outlived_only_by_the_word_of_the_term_in_which_it_is_written() {
    let mut harness = long_leases_at(0);
    harness.elect(1);
    let (spans, term) = (timing().lease_spans(), harness.term);
    harness.run(ms(50));
    harness.elect(0);
    harness.run(ms(100));
    harness.elect(1);
    let late = LogMessage::EarlierLeasesLapsed { spans, term };
    harness.log.push((harness.now, harness.term, late));
    harness.isolate(2);
    harness.run(ms(20));
    let decided = harness.decided().len();
    harness.elect(3);
    assert!(harness.run_until(ms(3_000), |harness| harness.decided().len() > decided));
    assert!(!harness.is_leased(2), "its shards are another's now");
}

/// However patient the leader is with nodes that are silent.
pub(super) fn l5_a_run_is_gone_when_a_newer_one_of_its_node_answers() {
    let mut patient = timing();
    (patient.dead_after, patient.ack_timeout) = (ms(10_000), ms(10_000));
    let options = Options {
        timings: vec![patient; 3],
        ..Options::default()
    };
    let mut harness = Harness::settled_with(3, 3, options);
    harness.restart(2);
    assert!(harness.run_until(ms(2_000), |harness| harness.owned(2) == 4));
}

pub(super) fn l5_a_node_that_lags_is_excused_and_gets_no_grant_before_the_map_without_it_is_in_force()
 {
    let mut harness = Harness::settled(4, 4);
    harness.seats[2].lags = true;
    harness.kill(3);
    assert!(harness.run_until(ms(1_000), Harness::pending));
    let before = harness.decided().len();
    harness.run(timing().ack_timeout + ms(10));
    assert!(
        harness.pending(),
        "it answers pings: its lease must run out first"
    );
    let since = harness.now;
    assert!(harness.run_until(ms(1_000), |harness| harness.decided().len() > before));
    assert!(harness.grants(0, 2, since).is_empty());
    assert!(!harness.is_leased(2));
    harness.run(ms(5));
    assert_eq!(
        harness.owned(2),
        0,
        "the map that was committed leaves it out"
    );
    harness.seats[2].lags = false;
    assert!(harness.run_until(ms(2_000), |harness| harness.owned(2) == 4
        && harness.is_leased(2)));
}

pub(super) fn l5_a_node_that_answers_again_before_it_is_excused_keeps_its_lease() {
    let mut harness = Harness::settled(4, 3);
    harness.seats[2].busy = true;
    let generation = harness.seats[2].lease.generation;
    harness.group.push(3);
    harness.tell_group();
    assert!(harness.run_until(ms(1_000), Harness::pending));
    harness.isolate(2);
    harness.run(timing().dead_after + ms(20));
    harness.cut.clear();
    harness.run(ms(400));
    assert!(harness.is_leased(2));
    assert_eq!(harness.seats[2].lease.generation, generation);
}

pub(super) fn l6_a_leader_without_a_quorum_stops_acting() {
    let mut harness = Harness::settled(3, 3);
    harness.quorum = false;
    harness.run(timing().leader_bound + ms(1));
    let entries = harness.log.len();
    harness.kill(2);
    harness.run(ms(1_000));
    assert_eq!(harness.log.len(), entries, "it proposes nothing");
    assert_eq!(harness.seats[0].engine.state(), NodeState::Resharding);
    let due = harness.seats[0].engine.poll_timeout();
    assert!(due.is_none_or(|due| due > harness.now), "and does not spin");
}

/// Raft has removed the candidate, so no other node learns its term from raft.
pub(super) fn l6a_a_leader_continues_when_a_failed_candidate_responds() {
    let mut harness = Harness::settled(3, 3);
    let candidacy = Leadership {
        term: Term(harness.term.0 + 1),
        leader: None,
        is_leader: false,
    };
    harness.input(2, Input::Leadership(candidacy));
    harness.run(timing().lease * 2);
    assert!(harness.is_leased(0) && harness.is_leased(1));
    assert!(!harness.is_leased(2), "it rejects grants of an older term");
    harness.elect(0);
    harness.run(timing().lease);
    assert!((0..3).all(|at| harness.is_leased(at)));
}

pub(super) fn l5a_an_owner_that_responds_before_its_lease_expires_keeps_its_shards() {
    let mut harness = Harness::settled(3, 3);
    let proposals = harness.proposals().len();
    harness.isolate(2);
    harness.run(timing().lease - timing().ping * 2);
    harness.cut.clear();
    harness.run(ms(1_000));
    assert_eq!(harness.proposals().len(), proposals);

    harness.kill(2);
    let failover = timing().starred(timing().lease) + ms(10);
    assert!(
        harness.run_until(failover, |harness| harness.owned(2) == 0),
        "a dead owner is replaced when its lease has expired"
    );
}
