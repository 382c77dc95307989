//! Every scenario, played with one seed over the simulator's TCP; the most important ones over QUIC as well.
//! `sim` plays them with other seeds.

use funk_sim_tests::scenarios::{self, Scenario};
use funk_sim_tests::stack::plan::Transport;

/// Played over QUIC as well.
const OVER_QUIC: &[&str] = &[
    "partition-symmetric",
    "all-nodes-restart",
    "paused-leader",
    "clock-skew-at-the-bound",
    "start-of-five",
    "minority-restart",
    "lagging-voter-and-leader-lost",
    "gateway-through-recovery",
];

fn play(scenario: &Scenario, transport: Transport) -> Result<(), String> {
    match scenario.run(1, transport) {
        Ok(_) => Ok(()),
        Err(failure) => Err(format!("{} over {transport:?}: {failure}", scenario.name)),
    }
}

/// Plays this half of them; all failures are told.
fn play_all(scenarios: impl Iterator<Item = &'static Scenario>, transport: Transport) {
    let failed: Vec<String> = scenarios
        .filter_map(|scenario| play(scenario, transport).err())
        .collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn every_other_scenario_holds() {
    play_all(scenarios::ALL.iter().step_by(2), Transport::Tcp);
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn and_so_do_the_others() {
    play_all(scenarios::ALL.iter().skip(1).step_by(2), Transport::Tcp);
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn some_hold_over_quic() {
    let named = OVER_QUIC.iter().filter_map(|name| scenarios::find(name));
    let named: Vec<_> = named.collect();
    assert_eq!(named.len(), OVER_QUIC.len(), "a scenario was renamed");
    play_all(named.into_iter(), Transport::Quic);
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn r9_bulk_data_does_not_starve_heartbeats() {
    let scenario = scenarios::find("heartbeats-beside-bulk").unwrap();
    play(scenario, Transport::Quic).unwrap();
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn r12_elections_do_not_keep_a_voter_from_catching_up() {
    let scenario = scenarios::find("lagging-voter-and-followers-lost").unwrap();
    play(scenario, Transport::Quic).unwrap();
}

/// In these seeds a client has a spare connection to a node that has left, and would use it after the restart.
#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn a_client_learns_that_a_node_has_closed_its_connections() {
    let restart = scenarios::find("rolling-restart").unwrap();
    for seed in [7, 9, 10] {
        restart.run(seed, Transport::Tcp).unwrap();
    }
}

/// In this seed the leader's leave notice overtakes its response to a proposal.
#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn c7_proposals_to_a_leader_that_leaves_are_not_ambiguous() {
    let restart = scenarios::find("rolling-restart").unwrap();
    restart.run(19, Transport::Tcp).unwrap();
}

/// `sim run --scenario rollouts` plays more seeds.
#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn rollouts_transfer_state_and_meet_bad_hooks() {
    let rollouts = scenarios::find("rollouts").unwrap();
    let mut tally = funk_sim_tests::tally::Tally::default();
    for seed in 2..=10 {
        let outcome = rollouts.run(seed, Transport::Tcp);
        tally.merge(
            &outcome
                .unwrap_or_else(|failure| panic!("seed {seed}: {failure}"))
                .tally,
        );
    }
    for situation in [
        "states that arrived whole",
        "states that arrived as changes",
        "states that were missing",
        "hooks for moves that hung",
        "preparations called off",
    ] {
        assert!(tally.count(situation) > 0, "{situation}");
    }
}
