//! A network whose MTU is one byte less than QUIC needs.

use crate::process::PATIENCE;
use crate::scene::{fleet, network, warning};
use crate::test_dir::TestDir;

const LEAST_MTU: u32 = 1_228;

#[test]
fn too_small_an_mtu_is_named_and_the_documented_one_works() {
    let mut test_dir = TestDir::new("small-mtu");
    let Some(network) = network(&mut test_dir) else {
        return;
    };
    // From there, the status does not travel over the network.
    test_dir.start_by(network.way(0));
    let set_mtu = |mtu| (0..2).for_each(|machine| network.set_mtu(machine, mtu));
    set_mtu(LEAST_MTU - 1);
    let (mut fleet, _) = fleet(&test_dir, &network, 2);
    fleet.start_all();
    let named = format!("the MTU towards {} is too small", fleet.address(1));
    let is_logged = |line: &str| line.contains(&named).then_some(());
    let logged = fleet.process(0).stderr.wait(0, PATIENCE, is_logged);
    assert!(logged.is_some(), "{}", fleet.describe());
    let said = fleet.wait_status(0, "names the MTU", |status| warning(status, &named));
    assert!(said.ends_with(&format!("at least {LEAST_MTU}")), "{said}");

    set_mtu(LEAST_MTU);
    fleet.wait_whole();
    fleet.wait_status(0, "stops warning", |status| {
        warning(status, "MTU").is_none().then_some(())
    });
}
