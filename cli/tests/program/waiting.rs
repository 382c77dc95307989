//! Nodes that wait in vain say for what; and nodes are reached at either family of addresses, and by name.

use std::net::UdpSocket;

use funk_harness::Signal;
use funk_harness::fleet::Fleet;

use crate::common::{Scratch, all_operational, free};
use crate::skip::skip;

#[test]
fn a_node_that_finds_no_cluster_says_so_and_is_not_ready() {
    let scratch = Scratch::new("nobody");
    let [nobody] = free();
    let mut node = scratch.node(&["--name", "n4", "--listen", "127.0.0.1:0", "--join", &nobody]);
    let told = node.event("stands_still");
    let told = told["waits_for"].as_str().unwrap();
    assert!(told.contains(&nobody), "{told}");
    node.logs(&["WARN", "no node answers at", &nobody]);
    let addr = node.addr.to_string();
    let status = ["status", "--connect", &addr, "--ready"];
    scratch
        .funk(&status)
        .fails(3, &["n4 is not ready", &nobody]);
    let table = scratch.funk(&status[..3]).succeeds();
    assert!(table.contains("no node answers at"), "{table}");
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn when_most_nodes_have_lost_their_memory_it_is_said_and_the_last_one_has_everything() {
    let scratch = Scratch::new("memory-lost");
    let fleet = Fleet::new(&scratch, 3, None);
    let (join, third) = (fleet.addresses(), fleet.address(2).to_string());
    let start = |n| fleet.launch(n, &[]);
    let mut nodes = [0, 1, 2].map(start);
    all_operational(&mut nodes);
    let apples = ["call", "--connect", &join, "apples"];
    let increment = ["--increment", "--idempotent", "--count", "10"];
    scratch.funk(&[&apples[..], &increment].concat()).succeeds();
    let ready = ["status", "--connect", &third, "--ready"];
    scratch.funk(&ready).succeeds();
    for node in &mut nodes[..2] {
        node.signal(Signal::KILL);
        node.wait();
    }
    let mut others = [0, 1].map(start);
    nodes[2].logs(&[
        "WARN",
        "n1, n2 came back without their data",
        "funk recover",
    ]);
    scratch.funk(&ready).fails(3, &["n3 is not ready"]);

    let [_, _, mut last] = nodes;
    last.signal(Signal::USR1);
    let saved = last.event("saved");
    let dir = saved["dir"].as_str().unwrap();
    last.signal(Signal::KILL);
    last.wait();
    let recover = ["recover", "--data-dir", dir, "--force-new-cluster", "--yes"];
    scratch.funk(&recover).succeeds();
    let mut last = fleet.launch(2, &["--data-dir", dir]);
    last.operational();
    all_operational(&mut others);
    let text = scratch.funk(&[&apples[..], &["--get"]].concat()).succeeds();
    assert!(text.starts_with("apples = 10"), "{text}");
}

#[test]
fn commands_reach_nodes_at_ipv6_addresses() {
    if UdpSocket::bind("[::1]:0").is_err() {
        skip("ipv6", "this machine has no IPv6");
        return;
    }
    let scratch = Scratch::new("ipv6");
    let mut node = scratch.node(&["--name", "n1", "--listen", "[::1]:0"]);
    node.operational();
    let addr = node.addr.to_string();
    assert!(addr.starts_with("[::1]:"), "{addr}");
    scratch.funk(&["status", "--connect", &addr]).succeeds();
    // Through one socket for both families.
    let [nobody] = free();
    let both = format!("{nobody},{addr}");
    let text = scratch
        .funk(&["call", "--connect", &both, "--increment", "apples"])
        .succeeds();
    assert!(text.starts_with("apples = 1"), "{text}");
}

#[test]
fn nodes_and_commands_find_each_other_by_name() {
    let scratch = Scratch::new("names");
    let mut first = scratch.node(&["--name", "n1", "--listen", "127.0.0.1:0"]);
    first.operational();
    let by_name = format!("localhost:{}", first.addr.port());
    let mut second = scratch.node(&[
        "--name",
        "n2",
        "--listen",
        "127.0.0.1:0",
        "--join",
        &by_name,
    ]);
    second.operational();
    scratch.funk(&["status", "--connect", &by_name]).succeeds();
    let unknown = ["status", "--connect", "nobody.invalid:7401"];
    scratch
        .funk(&unknown)
        .fails(1, &["--connect nobody.invalid:7401", "no address is known"]);

    // A name that is not known yet may be soon: the node waits, and says so.
    let tls = scratch.join("certs");
    scratch.funk(&["ca", "init", &tls]).succeeds();
    scratch.funk(&["ca", "issue", &tls, "n3"]).succeeds();
    let join = ["--join", "nobody.invalid:7401", "--tls", &tls];
    let third = scratch.node(&[&["--name", "n3", "--listen", "127.0.0.1:0"][..], &join].concat());
    third.logs(&["WARN", "no address is known for nobody.invalid:7401"]);
}
