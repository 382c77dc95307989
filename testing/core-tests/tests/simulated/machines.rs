//! Faults of whole machines: wall clocks, disks that hang, zones.

use std::time::Duration;

use funk::NodeId;
use funk_sim::{Disk, SimCluster, SimulationConfig};

const TIMEOUT: Duration = Duration::from_secs(10);

/// The zone `west` has n2 and n3.
fn cluster(count: u16) -> (SimCluster, Vec<NodeId>) {
    let config = SimulationConfig {
        tick: Duration::from_millis(5),
        ..SimulationConfig::new(1)
    };
    let mut sim = SimCluster::new(&config, move |builder, node| {
        let zone = if ["n2", "n3"].contains(&node.name.as_str()) {
            "west"
        } else {
            "east"
        };
        builder
            .bootstrap_expect(count)
            .storage(funk::Storage::dir("data"))
            .shards(4)
            .tag("zone", zone)
    });
    let nodes = sim.start_many(count.into());
    assert!(sim.run_until_operational(TIMEOUT).unwrap());
    (sim, nodes)
}

/// How many minutes the wall clock and the lease clock show.
fn minutes(sim: &mut SimCluster, node: &NodeId) -> [u64; 2] {
    let nanos = sim.ask(node, TIMEOUT, |cluster| async move {
        [
            cluster.environment().wall_nanos(),
            cluster.environment().now().0,
        ]
    });
    nanos.unwrap().unwrap().map(|nanos| nanos / 60_000_000_000)
}

#[test]
fn one_wall_clock_steps_both_ways_and_keeps_its_offset_through_a_restart() {
    let (mut sim, nodes) = cluster(3);
    for offset in [60, 5] {
        sim.simulation()
            .set_wall_offset(&nodes[0], Duration::from_secs(60 * offset));
        assert_eq!(minutes(&mut sim, &nodes[0]), [offset, 0]);
        assert_eq!(minutes(&mut sim, &nodes[1]), [0, 0]);
    }
    sim.restart(&nodes[0], Disk::Kept);
    assert!(sim.run_until_operational(TIMEOUT).unwrap());
    assert_eq!(minutes(&mut sim, &nodes[0]), [5, 0]);
}

#[test]
fn nothing_becomes_durable_on_a_hanging_disk_until_its_node_restarts() {
    let (mut sim, nodes) = cluster(5);
    let durable =
        |sim: &SimCluster, at: usize| Some(sim.storage(&nodes[at])?.durability()?.survives);
    let hung = usize::from(sim.leader().unwrap() == nodes[0]);
    sim.hang_disk(&nodes[hung]);
    let before = durable(&sim, hung);
    // The others log a new map.
    sim.crash(&nodes[4]);
    sim.run_for(TIMEOUT).unwrap();
    assert!(durable(&sim, 2) > before);
    assert_eq!(durable(&sim, hung), before);
    sim.restart(&nodes[hung], Disk::Kept);
    assert!(
        sim.run_until(TIMEOUT, |sim| durable(sim, hung) == durable(sim, 2))
            .unwrap()
    );
}

#[test]
fn the_loss_of_a_zone_stops_its_nodes_and_no_others() {
    let (mut sim, nodes) = cluster(3);
    assert_eq!(sim.crash_zone("north"), []);
    assert_eq!(sim.crash_zone("west"), nodes[1..]);
    let up: Vec<_> = nodes.iter().map(|node| sim.is_up(node)).collect();
    assert_eq!(up, [true, false, false]);
}
