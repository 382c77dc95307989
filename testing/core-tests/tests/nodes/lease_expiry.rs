//! Each expiry of a lease is logged with its cause.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::Timing;
use tokio::time::sleep;

use crate::common::{World, simulate, three, three_with};
use crate::panics::on_event;

const SECOND: Duration = Duration::from_secs(1);

/// The warnings about leases while `fault` happens to three nodes.
fn warnings(fault: impl AsyncFnOnce(&mut World)) -> Vec<String> {
    let log = Arc::new(Mutex::new(Vec::new()));
    let lines = log.clone();
    let _subscriber = on_event(move |target, text| {
        if target == "funk::node::driver::lease_expiry" {
            lines.lock().unwrap().push(text);
        }
    });
    simulate(async {
        let mut world = three(1).await;
        fault(&mut world).await;
        sleep(SECOND).await;
    });
    std::mem::take(&mut log.lock().unwrap())
}

async fn pause(world: &World, name: &str, span: Duration) {
    world.nodes[name].environment.pause();
    sleep(span).await;
    world.nodes[name].environment.resume();
}

#[test]
fn a_pause_is_named_and_repeats_are_counted() {
    let log = warnings(async |world| {
        let follower = world.followers().remove(0);
        for rest in [2, 2, 10, 0] {
            pause(world, &follower, SECOND / 2).await;
            sleep(SECOND * rest).await;
        }
    });
    assert_eq!(log.len(), 2, "{log:#?}");
    for (line, suppressed) in log.iter().zip(["suppressed=0", "suppressed=2"]) {
        let texts = ["paused or starved", "--failover", suppressed];
        assert!(texts.iter().all(|text| line.contains(text)), "{line}");
    }
}

#[test]
fn a_lost_leader_and_a_lost_quorum_are_named() {
    for (survivor_leads, cause) in [(false, "is unreachable"), (true, "no quorum")] {
        let log = warnings(async |world| {
            let mut lost = world.followers();
            if !survivor_leads {
                lost[0] = world.leader();
            }
            for name in &lost {
                world.nodes[name].environment.pause();
            }
        });
        assert!(
            matches!(&log[..], [line] if line.contains(cause)),
            "{cause}: {log:#?}"
        );
    }
}

#[test]
fn orderly_changes_log_nothing() {
    let log = warnings(async |world| {
        let leader = world.leader();
        world.nodes[&leader].cluster.shutdown(SECOND * 10).await;
    });
    assert!(log.is_empty(), "{log:#?}");
}

#[test]
fn with_a_longer_failover_any_node_rides_out_a_pause() {
    simulate(async {
        let timing = Timing::lan().with_failover(SECOND * 3).unwrap();
        let world = three_with(1, timing).await;
        let map = world.node(1).cluster.shard_map();
        for name in world.nodes.keys() {
            pause(&world, name, SECOND / 2).await;
            sleep(SECOND * 5).await;
        }
        for node in world.nodes.values() {
            assert_eq!(node.cluster.counters().get("leases expired"), None);
            assert_eq!(node.cluster.shard_map().index(), map.index());
        }
    });
}
