//! Two followers cannot reach each other, while both reach the leader.

use crate::load::{Load, Shape, judge};
use crate::process::PATIENCE;
use crate::scene::{CLIENT, GOING_ON, LOAD, fleet, host, network, warning};
use crate::test_dir::TestDir;

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn calls_between_two_followers_are_relayed_and_the_peer_is_named() {
    let mut test_dir = TestDir::new("followers-cut");
    let Some(network) = network(&mut test_dir) else {
        return;
    };
    let (mut fleet, tls) = fleet(&test_dir, &network, 3);
    fleet.start_all();
    fleet.wait_whole();
    let leader = fleet.leader(0);
    let (origin, owner) = ((leader + 1) % 3, (leader + 2) % 3);
    // The client would otherwise go to the owners itself.
    network.drop_packets(CLIENT, host(leader), true);
    network.drop_packets(CLIENT, host(owner), true);
    let shape = Shape { keys: 40, ..LOAD };
    let load = Load::shaped(
        &fleet.address(origin).to_string(),
        &test_dir,
        Some(&tls),
        shape,
    );
    load.wait_answers(GOING_ON, "before the cut");

    network.drop_packets(origin, host(owner), true);
    let named = format!("cannot reach {} at", fleet.name(owner));
    let said = fleet.wait_status(origin, "names the peer", |status| warning(status, &named));
    assert!(said.contains("relayed through"), "{said}");
    let is_logged = |line: &str| line.contains(&named).then_some(());
    let logged = fleet.process(origin).stderr.wait(0, PATIENCE, is_logged);
    assert!(logged.is_some(), "{}", fleet.describe());
    fleet.wait_status(origin, "relays calls", |status| {
        let relayed = status["counters"]["calls sent through a relay"].as_u64()?;
        (relayed >= 10).then_some(())
    });

    network.drop_packets(origin, host(owner), false);
    fleet.wait_status(origin, "reaches the peer again", |status| {
        warning(status, &named).is_none().then_some(())
    });
    network.drop_packets(CLIENT, host(leader), false);
    network.drop_packets(CLIENT, host(owner), false);
    let report = judge(&test_dir, &fleet, Some(&tls), load.stop());
    assert!(report.is_good(), "{report}\n{}", fleet.describe());
}
