//! Five nodes and a client, each on a machine of its own.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use serde_json::Value;

use crate::arguments;
use crate::authority::authority;
use crate::fleet::{Fleet, Site};
use crate::load::Shape;
use crate::network::Network;
use crate::test_dir::TestDir;

pub(crate) const NODES: usize = 5;
/// The machine of the client, after those of the nodes.
pub(crate) const CLIENT: usize = NODES;
const PORT: u16 = 7400;
const SHARDS: u32 = 20;
/// Answers that a load must get to count as going on.
pub(crate) const GOING_ON: usize = 50;

/// Calls that bear a wait of some seconds, but none that lasts.
pub(crate) const LOAD: Shape = Shape {
    deadline_seconds: 30,
    longest_seconds: 3_600,
    ..Shape::USUAL
};

/// An address of this network.
pub(crate) fn host(number: usize) -> Ipv4Addr {
    let number = u8::try_from(number + 1).expect("a small network");
    Ipv4Addr::new(10, 0, 0, number)
}

/// The machines, with their addresses; commands of this place run on that of the client. `None`: the test is skipped.
pub(crate) fn network(test_dir: &mut TestDir) -> Option<Network> {
    let network = Network::new(NODES + 1)?;
    for machine in 0..=NODES {
        network.set_address(machine, host(machine));
    }
    test_dir.start_by(network.way(CLIENT));
    Some(network)
}

/// A node on a machine that is told to listen on this address of it.
pub(crate) fn site(network: &Network, machine: usize, host: Ipv4Addr) -> Site {
    let address = SocketAddr::from((host, PORT));
    Site {
        address,
        told: arguments!["--listen", address],
        way: network.way(machine),
    }
}

/// So many nodes on the first machines, with data directories and certificates, which are in the folder. There are
/// certificates for one on each machine.
pub(crate) fn fleet<'a>(
    test_dir: &'a TestDir,
    network: &Network,
    size: usize,
) -> (Fleet<'a>, PathBuf) {
    let names: Vec<_> = (1..=NODES).map(|number| format!("n{number}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let tls = authority(test_dir, "tls", &names);
    let sites = (0..size).map(|machine| site(network, machine, host(machine)));
    let fleet = Fleet::at(test_dir, sites, Some(tls.clone())).durable(SHARDS);
    (fleet, tls)
}

/// The warning in a node's status that contains this text.
pub(crate) fn warning(status: &Value, text: &str) -> Option<String> {
    let mut warnings = status["warnings"].as_array()?.iter();
    warnings.find_map(|warning| {
        Some(
            warning
                .as_str()
                .filter(|said| said.contains(text))?
                .to_owned(),
        )
    })
}
