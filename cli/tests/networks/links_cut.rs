//! Two nodes lose their links for so long that both sides give each other up. All know each other by names of hosts.

use std::time::Duration;

use serde_json::Value;

use crate::fleet::Fleet;
use crate::load::{Load, judge};
use crate::network::Link;
use crate::process::PATIENCE;
use crate::scene::{GOING_ON, LOAD, NODES, fleet, host, network};
use crate::settings::number;
use crate::test_dir::TestDir;

/// How long the links stay cut after everybody has noticed, unless `FUNK_CUT_SECONDS` says otherwise: all connections and
/// everything that waits for an answer have ended by then.
const CUT_SECONDS: u64 = 20;

/// Waits until a node says of these others that they have failed, in what it prints from line `from` on.
fn wait_failed(fleet: &Fleet<'_>, node: usize, from: usize, others: &[usize]) {
    for other in others {
        let name = fleet.name(*other);
        let found = fleet.process(node).stdout.wait(from, PATIENCE, |line| {
            let event: Value = serde_json::from_str(line).ok()?;
            (event["event"] == "node_failed" && event["node"] == name).then_some(())
        });
        assert!(
            found.is_some(),
            "{} did not notice that {name} is out of reach\n{}",
            fleet.name(node),
            fleet.describe()
        );
    }
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn cut_off_for_long_nodes_come_back_by_themselves() {
    let cut_for = Duration::from_secs(number("FUNK_CUT_SECONDS", CUT_SECONDS));
    let mut test_dir = TestDir::new("links-cut");
    let Some(network) = network(&mut test_dir) else {
        return;
    };
    let (mut fleet, tls) = fleet(&test_dir, &network, NODES);
    let hosts = (0..NODES).map(|node| (format!("{}.funk.test", fleet.name(node)), host(node)));
    let hosts: Vec<_> = hosts.collect();
    network.set_hosts(&hosts);
    let named: Vec<_> = (0..NODES)
        .map(|node| format!("{}:{}", hosts[node].0, fleet.address(node).port()))
        .collect();
    fleet.joins(named.join(","));
    fleet.start_all();
    let id = fleet.wait_whole();
    let load = Load::shaped(&named.join(","), &test_dir, Some(&tls), LOAD);
    load.wait_answers(GOING_ON, "before the links were cut");

    let leader = fleet.leader(0);
    let (unplugged, switched_off) = (leader, (leader + 1) % NODES);
    let (cut, left): (Vec<usize>, Vec<usize>) =
        (0..NODES).partition(|node| [unplugged, switched_off].contains(node));
    let printed: Vec<_> = (0..NODES)
        .map(|node| fleet.process(node).stdout.count())
        .collect();
    network.set_cable(unplugged, Link::Down);
    network.set_interface(switched_off, Link::Down);
    load.wait_answers(GOING_ON, "after two links were cut");
    for node in &left {
        wait_failed(&fleet, *node, printed[*node], &cut);
    }
    for node in &cut {
        wait_failed(&fleet, *node, printed[*node], &left);
    }
    // The fault itself.
    std::thread::sleep(cut_for);
    load.wait_answers(GOING_ON, "while two links are cut");
    network.set_cable(unplugged, Link::Up);
    network.set_interface(switched_off, Link::Up);
    assert_eq!(fleet.wait_whole(), id, "they formed another cluster");
    load.wait_answers(GOING_ON, "after the links were back");

    let report = judge(&test_dir, &fleet, Some(&tls), load.stop());
    println!("links cut: {}", report.summary());
    assert!(report.is_good(), "{report}\n{}", fleet.describe());
}
