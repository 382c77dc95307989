//! A machine gets another address while its node runs, as from a DHCP server that has forgotten it.

use std::time::Instant;

use serde_json::Value;

use crate::arguments;
use crate::fleet::{Fleet, Site, is};
use crate::load::{Load, judge};
use crate::scene::{GOING_ON, LOAD, NODES, fleet, host, network, site};
use crate::test_dir::TestDir;

/// The node whose address changes.
const MOVED: usize = 0;
/// The last one joins when that has happened.
const NEWCOMER: usize = NODES - 1;

/// Where a node believes the moved one to be, if it believes that it is there at all.
fn believed(fleet: &Fleet<'_>, status: &Value) -> Option<String> {
    let members = status["members"].as_array()?;
    let member = members
        .iter()
        .find(|member| member["node"] == fleet.name(MOVED))?;
    let addr = member["addr"].as_str().map(str::to_owned);
    addr.filter(|_| is(&member["state"], "alive"))
}

/// A node that listens on all addresses of its machine, and is told this of the one that others use.
fn change(test: &str, told: &[String], follows: bool) {
    let mut test_dir = TestDir::new(test);
    let Some(network) = network(&mut test_dir) else {
        return;
    };
    let (mut fleet, tls) = fleet(&test_dir, &network, NEWCOMER);
    let moved = |address| {
        let site = site(&network, MOVED, address);
        let listen = arguments!["--listen", format!("0.0.0.0:{}", site.address.port())];
        Site {
            told: [&listen, told].concat(),
            ..site
        }
    };
    fleet.move_to(MOVED, moved(host(MOVED)));
    fleet.start_all();
    let id = fleet.wait_whole();
    let load = Load::start(&test_dir, &fleet, Some(&tls));
    load.wait_answers(GOING_ON, "before the address changed");

    let address = host(NODES + 1);
    network.set_address(MOVED, address);
    let begin = Instant::now();
    fleet.move_to(MOVED, moved(address));
    load.wait_answers(GOING_ON, "after the address had changed");
    let address = fleet.address(MOVED).to_string();
    // Whatever they ask for, and whoever owns that.
    let through_it = Load::shaped(&address, &test_dir, Some(&tls), LOAD);
    through_it.wait_answers(GOING_ON, "from the node with the new address");
    let took = begin.elapsed();
    if follows {
        for node in 1..fleet.len() {
            fleet.wait_status(node, "the node is at its new address", |status| {
                believed(&fleet, status).filter(|believed| *believed == address)
            });
        }
    }
    fleet.add(site(&network, NEWCOMER, host(NEWCOMER)));
    fleet.joins(address);
    fleet.start(NEWCOMER);
    assert_eq!(fleet.wait_whole(), id, "they formed another cluster");

    let mut calls = load.stop();
    calls.extend(through_it.stop());
    let report = judge(&test_dir, &fleet, Some(&tls), calls);
    println!("{test}: back after {took:?}; {}", report.summary());
    assert!(report.is_good(), "{report}\n{}", fleet.describe());
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn a_node_that_finds_its_address_follows_it() {
    change("address-found", &[], true);
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn a_node_that_was_told_its_address_is_back_at_another() {
    let told = arguments!["--advertise", format!("{}:0", host(MOVED))];
    change("address-told", &told, false);
}
