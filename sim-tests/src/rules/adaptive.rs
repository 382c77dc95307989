//! Adaptive timing (rules L7 and L7a).

use std::time::Duration;

use funk::Timing;
use funk::engine::{Input, Message};
use funk::time::Time;
use funk::timeout_scale::TimeoutScale;

use super::harness::{Harness, Options, ms, timing};

fn adaptive() -> Options {
    let auto = Timing {
        drain_timeout: timing().drain_timeout,
        ..Timing::auto()
    };
    Options {
        timings: vec![auto; 3],
        ..Options::default()
    }
}

/// Sets the latency of both followers' disks.
fn set_disks(harness: &mut Harness, latency: Duration) {
    for at in [1, 2] {
        harness.input(at, Input::DiskLatency(latency));
    }
}

fn scale(harness: &Harness) -> TimeoutScale {
    let leader = harness.leader.expect("a node leads");
    harness.seats[leader].engine.timeout_scale()
}

/// The longest lease that n0 has granted to n1 since then.
fn longest_grant(harness: &Harness, since: Time) -> Duration {
    let grants = harness.seats[0]
        .sent
        .iter()
        .filter_map(|(at, _, message)| match message {
            Message::Ping(ping, _) if *at >= since => ping.grant.as_ref().map(|grant| grant.lease),
            _ => None,
        });
    grants.max().unwrap_or_default()
}

pub(super) fn l7_longer_leases_stand_in_the_log_before_they_are_granted() {
    let mut harness = Harness::settled_with(3, 3, adaptive());
    harness.commits = false;
    set_disks(&mut harness, ms(100));
    let since = harness.now;
    harness.run(ms(800));
    assert_eq!(
        longest_grant(&harness, since),
        timing().lease,
        "the log does not say more"
    );
    harness.commits = true;
    harness.run(ms(1_500));
    assert!(longest_grant(&harness, since) > timing().lease * 4);
    let said = harness.seats[2].replica.spans.lease;
    assert!(
        longest_grant(&harness, since) <= said,
        "a later leader waits for as long"
    );
}

pub(super) fn l7_once_long_leases_have_lapsed_the_log_says_less() {
    let mut harness = Harness::settled_with(3, 3, adaptive());
    set_disks(&mut harness, ms(100));
    harness.run(ms(2_000));
    let long = harness.seats[2].replica.spans;
    assert!(long.lease > timing().lease * 4);
    set_disks(&mut harness, ms(5));
    let is_faster =
        |harness: &Harness| harness.seats[0].engine.timeout_scale() == TimeoutScale::GIVEN;
    assert!(harness.run_until(ms(200_000), is_faster));
    let since = harness.now;
    let says_less = |harness: &Harness| harness.seats[2].replica.spans.lease == timing().lease;
    assert!(harness.run_until(ms(60_000), says_less));
    let lapsed = since + timing().starred(long.lease + long.leader_bound);
    assert!(
        harness.now >= lapsed,
        "the last long lease stood until then"
    );
    assert_eq!(longest_grant(&harness, since), timing().lease);
    // Longer ones can be promised again.
    set_disks(&mut harness, ms(100));
    harness.run(ms(2_000));
    assert!(harness.seats[2].replica.spans.lease >= longest_grant(&harness, since));
    assert!(longest_grant(&harness, since) > timing().lease * 4);
}

pub(super) fn l7_a_leader_with_very_short_leases_can_slow_down() {
    let short = Timing {
        heartbeat: ms(4),
        ping: ms(4),
        election_min: ms(8),
        election_max: ms(12),
        leader_bound: ms(24),
        lease: ms(48),
        ..Timing::auto()
    };
    assert_eq!(short.check(), Ok(()));
    let options = Options {
        timings: vec![short; 3],
        ..Options::default()
    };
    let mut harness = Harness::settled_with(3, 3, options);
    harness.input(0, Input::DiskLatency(ms(5)));
    let is_slower =
        |harness: &Harness| harness.seats[0].engine.timeout_scale() > TimeoutScale::GIVEN;
    assert!(harness.run_until(ms(2_000), is_slower));
}

pub(super) fn l7_all_follow_the_leader_and_become_faster_again() {
    let mut harness = Harness::settled_with(3, 3, adaptive());
    set_disks(&mut harness, ms(60));
    harness.run(ms(2_000));
    let paces = |harness: &Harness| [0, 1, 2].map(|at| harness.seats[at].engine.timeout_scale());
    let slower = paces(&harness);
    assert!(
        slower[0] > TimeoutScale::GIVEN && slower == [slower[0]; 3],
        "{slower:?}"
    );
    set_disks(&mut harness, ms(5));
    harness.run(ms(4_500));
    assert_eq!(paces(&harness), slower, "five quiet seconds are waited for");
    assert!(harness.run_until(ms(2_000), |harness| paces(harness) != slower));
    assert!(
        paces(&harness)[0] > TimeoutScale::GIVEN,
        "times are halved at most"
    );
    harness.run(ms(2_000));
    assert_eq!(paces(&harness), [TimeoutScale::GIVEN; 3]);

    set_disks(&mut harness, ms(60));
    harness.run(ms(3_000));
    set_disks(&mut harness, ms(5));
    harness.run(ms(50_000));
    assert_eq!(paces(&harness), slower, "the second time it is a minute");
    harness.run(ms(15_000));
    assert_eq!(paces(&harness), [TimeoutScale::GIVEN; 3]);
}

pub(super) fn l7_a_slow_disk_counts_only_if_a_majority_needs_it() {
    let mut harness = Harness::settled_with(3, 3, adaptive());
    harness.input(2, Input::DiskLatency(ms(100)));
    harness.run(ms(3_000));
    assert_eq!(scale(&harness), TimeoutScale::GIVEN);
    harness.kill(1);
    harness.run(ms(600));
    assert!(scale(&harness) > TimeoutScale::GIVEN);
    assert_eq!(harness.owned(1), 0, "the dead node got no longer lease");
    let quorum = harness.seats[0].engine.quorum().expect("it has voters");
    assert_eq!(
        quorum.fault_tolerance, 0,
        "nor does it count as a live voter"
    );
}

pub(super) fn l7_a_node_with_a_slow_disk_has_longer_to_apply_a_proposal() {
    let options = Options {
        timings: vec![Timing::auto(); 4],
        ..Options::default()
    };
    let mut harness = Harness::settled_with(4, 3, options);
    // In this harness n3 has acknowledged the first map from outside the group. Its silence since then must not look like a pause.
    harness.run(ms(3_000));
    harness.group.push(3);
    harness.tell_group();
    harness.run(ms(50));
    harness.input(2, Input::DiskLatency(ms(700)));
    harness.run(ms(50));
    harness.seats[2].lags = true;
    assert!(harness.run_until(ms(1_000), Harness::pending));
    harness.run(ms(1_400));
    harness.seats[2].lags = false;
    harness.run(ms(20));
    assert_eq!(scale(&harness), TimeoutScale::GIVEN);
    assert_eq!(
        [2, 3].map(|at| harness.owned(at)),
        [3, 3],
        "n2 was not excused"
    );
}

/// The node handles nothing for a while.
fn pause(harness: &mut Harness, at: usize, length: Duration) {
    harness.seats[at].alive = false;
    harness.run(length);
    harness.seats[at].alive = true;
    harness.run(ms(3_000));
}

pub(super) fn l7a_after_one_pause_the_next_ones_expire_no_lease() {
    for paused in [0, 1] {
        let mut harness = Harness::settled_with(3, 3, adaptive());
        // While a follower is cut off it applies nothing, as in a pause.
        harness.cut.extend((paused != 0).then_some((0, paused)));
        harness.seats[paused].alive = false;
        harness.run(ms(500));
        harness.cut.clear();
        pause(&mut harness, paused, ms(1));
        let seen = |harness: &Harness| {
            let leases = harness.seats.iter().map(|seat| seat.lease.generation);
            (leases.collect::<Vec<_>>(), harness.proposals().len())
        };
        let (before, learnt) = (seen(&harness), scale(&harness));
        for at in [0, 1, 2, 0] {
            pause(&mut harness, at, ms(500));
        }
        assert_eq!(seen(&harness), before, "n{paused} paused first");
        assert_eq!(scale(&harness), learnt, "the scale does not creep up");
    }
}

pub(super) fn l7a_a_successor_learns_from_the_pause_of_its_predecessor() {
    let mut harness = Harness::settled_with(3, 3, adaptive());
    harness.isolate(0);
    harness.run(ms(200));
    harness.elect(1);
    harness.run(ms(300));
    assert_eq!(scale(&harness), TimeoutScale::GIVEN);
    harness.cut.clear();
    harness.run(ms(1_000));
    assert!(scale(&harness).stretch(timing().leader_bound) > ms(500));
}

pub(super) fn l7a_the_scale_returns_slowly_and_ignores_an_outage() {
    let mut harness = Harness::settled_with(3, 3, adaptive());
    pause(&mut harness, 1, ms(150));
    let learnt = scale(&harness);
    assert!(learnt > TimeoutScale::GIVEN);
    harness.run(ms(50_000));
    assert_eq!(scale(&harness), learnt);
    assert!(harness.run_until(ms(30_000), |harness| scale(harness) == TimeoutScale::GIVEN));
    harness.isolate(1);
    harness.run(ms(5_000));
    harness.cut.clear();
    harness.run(ms(1_000));
    assert_eq!(scale(&harness), TimeoutScale::GIVEN);
}
