//! As many shards as a cluster can have: the nodes stay together and serve all of them.
//!
//! A test program of its own, so that it runs alone: its nodes need both cores of a small machine.
#![allow(clippy::disallowed_methods, reason = "the test is outside the nodes")]

use funk_harness::program::{Scratch, until};
use serde_json::Value;

const SHARDS: u64 = 1 << 20;

#[test]
fn three_nodes_serve_a_million_shards() {
    let scratch = Scratch::new("many-shards");
    let nodes = scratch.three(SHARDS as u32);
    let addr = nodes[0].addr.to_string();
    let load = [
        "--get",
        "--increment",
        "--idempotent",
        "k",
        "--keys",
        "1000",
    ];
    let pace = ["--count", "500", "--rate", "100", "--concurrency", "8"];
    let call = ["call", "--connect", &addr, "--deadline", "30"];
    scratch.funk(&[&call[..], &load, &pace].concat()).succeeds();
    // A slow machine may lose a node for a moment, and give it its part again. The node that is asked may be the one that stalls.
    let nodes = || {
        let ran = scratch.funk(&["ctl", "nodes", "--connect", &addr, "--json"]);
        match ran.err.contains("no node could be reached") {
            true => Err(ran.err),
            false => Ok(ran.json()),
        }
    };
    until(nodes, |nodes| nodes.as_deref().is_ok_and(share_all_shards)).unwrap();
}

fn share_all_shards(nodes: &[Value]) -> bool {
    let owned = nodes.iter().filter_map(|node| node["shards"].as_u64());
    let owned: Vec<u64> = owned.collect();
    owned.len() == 3
        && !owned.contains(&0)
        && owned.iter().sum::<u64>() == SHARDS
        && nodes.iter().all(|node| node["state"] == "alive")
}
