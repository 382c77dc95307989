//! All nodes are killed, and come back each at the address of another one.

use std::time::Instant;

use crate::load::{Load, judge};
use crate::scene::{GOING_ON, LOAD, NODES, fleet, host, network, site};
use crate::settings::number;
use crate::test_dir::TestDir;

/// How often, unless `FUNK_EXCHANGES` says otherwise.
const TIMES: usize = 3;

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn all_back_at_the_addresses_of_others_go_on() {
    let times = number("FUNK_EXCHANGES", TIMES);
    let mut test_dir = TestDir::new("addresses-exchanged");
    let Some(network) = network(&mut test_dir) else {
        return;
    };
    let (mut fleet, tls) = fleet(&test_dir, &network, NODES);
    fleet.start_all();
    let id = fleet.wait_whole();
    let load = Load::shaped(&fleet.addresses(), &test_dir, Some(&tls), LOAD);
    load.wait_answers(GOING_ON, "before the first exchange");
    let all: Vec<usize> = (0..NODES).collect();
    for time in 1..=times {
        fleet.kill(&all);
        for node in 0..NODES {
            let address = host((node + time) % NODES);
            network.set_address(node, address);
            fleet.move_to(node, site(&network, node, address));
        }
        let begin = Instant::now();
        fleet.start_all();
        load.wait_answers(GOING_ON, "after all addresses were exchanged");
        let took = begin.elapsed();
        assert_eq!(fleet.wait_whole(), id, "they formed another cluster");
        println!("addresses exchanged: {time} of {times}, calls went on after {took:?}");
    }
    let report = judge(&test_dir, &fleet, Some(&tls), load.stop());
    println!("addresses exchanged: {}", report.summary());
    assert!(report.is_good(), "{report}\n{}", fleet.describe());
}
