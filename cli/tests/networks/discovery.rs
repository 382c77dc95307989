//! Nodes that nobody has told of each other.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use funk_harness::process::Running;
use serde_json::Value;

use crate::authority::authority;
use crate::scene::network;
use crate::test_dir::TestDir;

#[test]
fn nodes_on_one_network_are_a_cluster_without_being_told() {
    let mut test_dir = TestDir::new("discovery");
    let Some(network) = network(&mut test_dir) else {
        return;
    };
    let names = ["n1", "n2", "n3"];
    let tls = authority(&test_dir, "tls", &names);
    let start = |(machine, name): (usize, &&str)| {
        let way = network.way(machine);
        let run = |words: &[&str]| {
            let mut command = Command::new(&way[0]);
            command.args(&way[1..]).args(words);
            command
        };
        // As on any network that leads somewhere.
        let routed = run(&["ip", "route", "add", "default", "dev", "eth0"]).status();
        assert!(routed.unwrap().success());
        // Ends what would hang.
        let mut node = run(&["timeout", "90", env!("CARGO_BIN_EXE_funk")]);
        node.args(["node", "--json", "--name", name]);
        node.arg("--tls").arg(&tls);
        // Nodes of one machine find each other by what is in this folder; these must not.
        node.env("XDG_DATA_HOME", tls.join(name));
        Running(node.stdout(Stdio::piped()).spawn().unwrap())
    };
    let mut nodes: Vec<Running> = names.iter().enumerate().map(start).collect();
    let leaders = nodes.iter_mut().map(|node| {
        let lines = BufReader::new(node.0.stdout.take().unwrap()).lines();
        let events = lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
        let (mut leader, mut joined) = (None, BTreeSet::new());
        for event in events {
            assert_ne!(
                event["event"], "foreign_cluster_refused",
                "there are two clusters"
            );
            match event["event"].as_str() {
                Some("leader_changed") => leader = event["leader"].as_str().map(str::to_owned),
                Some("node_joined") => drop(joined.insert(event["node"].to_string())),
                _ => {}
            }
            if leader.is_some() && joined.len() >= names.len() - 1 {
                break;
            }
        }
        leader.expect("the node goes on until it knows all others")
    });
    let leaders: BTreeSet<String> = leaders.collect();
    assert_eq!(leaders.len(), 1, "{leaders:?}");
}

#[test]
fn a_node_returns_to_the_port_that_it_has_chosen() {
    let mut test_dir = TestDir::new("chosen-port");
    let Some(network) = network(&mut test_dir) else {
        return;
    };
    let (way, home) = (network.way(0), test_dir.folder());
    let start = |dir: &str| {
        let mut command = Command::new(&way[0]);
        command.args(&way[1..]).arg(env!("CARGO_BIN_EXE_funk"));
        command.args(["node", "--json", "--discover=false", "--data-dir"]);
        command.arg(home.join(dir)).env("XDG_DATA_HOME", home);
        let mut node = Running(command.stdout(Stdio::piped()).spawn().unwrap());
        let mut lines = BufReader::new(node.0.stdout.take().unwrap()).lines();
        let listening: Value = serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap();
        (node, listening["addr"].clone())
    };
    let [first, (second, address)] = ["first", "second"].map(start);
    drop((first, second));
    assert_eq!(start("second").1, address);
}
