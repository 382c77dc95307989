//! What an operator can ask a cluster.

use std::collections::BTreeSet;
use std::process::Stdio;

use funk_harness::process::Running;
use serde_json::Value;

use crate::common::{HANG, Scratch, free, json_lines, until};

#[test]
fn an_operator_sees_who_owns_what_what_would_move_and_why_it_did() {
    let scratch = Scratch::new("ctl");
    let nodes = scratch.three(64);
    let connect = ["--connect", &nodes[0].addr.to_string()];
    let ctl = |question: &[&str]| {
        let ran = scratch.funk(&[&["ctl"], question, &connect, &["--json"]].concat());
        ran.json()
    };
    let has_share = |node: &Value| node["shards"].as_u64() >= Some(21);
    until(|| ctl(&["nodes"]), |nodes| nodes.iter().all(has_share));
    let planned = ctl(&["plan", "--without", "n3"]).remove(0);
    let moves = planned["moves"].as_array().unwrap();
    assert!(moves.iter().all(|moved| moved["from"] == "n3"), "{moves:?}");
    assert_eq!(planned["shards"]["n3"][1], 0);
    let more = ctl(&["plan", "--with", "n4:2"]).remove(0);
    assert!(more["shards"]["n4"][1].as_u64() >= Some(25), "{more}");
    assert_eq!(
        ctl(&["shards", "--node", "n3"]).len() as u64,
        planned["shards"]["n3"][0]
    );

    // What was planned is what happens, and the reason is known afterwards.
    scratch
        .funk(&[&["ctl", "drain", "n3"], &connect[..]].concat())
        .succeeds();
    let change = ctl(&["history", "--last", "1"]).remove(0);
    assert_eq!(change["reason"], "n3 is drained");
    assert_eq!(change["moves"], planned["moves"]);
    assert!(change["took_ms"].is_u64(), "{change}");
    let shard = moves[0]["shards"][0].to_string();
    let found = ctl(&["shard", "--id", &shard]).remove(0);
    assert_eq!(found["owner"], moves[0]["to"]);
    assert_eq!(
        (&found["from"], &found["reason"]),
        (&"n3".into(), &change["reason"])
    );
    assert_eq!(ctl(&["history", "--shard", &shard]).pop(), {
        let mut only = change.clone();
        only["moves"] = [moves[0].clone()].to_vec().into();
        Some(only)
    });
    assert_eq!(ctl(&["shards", "--node", "n3"]), [] as [Value; 0]);

    let ask = |question: &[&str]| scratch.funk(&[&["ctl"], question, &connect].concat());
    ask(&["plan", "--without", "n3"]).fails(1, &["n3 owns no shards"]);
    ask(&["plan", "--without", "n1", "--without", "n2"]).fails(1, &["no node would be left"]);
    ask(&["shard", "--id", "64"]).fails(1, &["the last one is 63"]);
    ask(&["shards", "--node", "n9"]).fails(1, &["there is no node n9", "funk ctl nodes"]);
    let text = ask(&["shard", "apples"]).succeeds();
    assert!(text.contains("owner     n"), "{text}");
    let text = ask(&["history"]).succeeds();
    assert!(
        text.contains(": n3 is drained\n") && text.contains("n3 -> n1"),
        "{text}"
    );
    let text = ask(&["nodes"]).succeeds();
    assert!(text.contains("drained"), "{text}");
}

#[test]
fn a_node_is_cordoned_drained_and_uncordoned_through_ctl() {
    let scratch = Scratch::new("ctl-cordon");
    let nodes = scratch.three(64);
    let addr = nodes[0].addr.to_string();
    let ctl = |command, node| scratch.funk(&["ctl", command, node, "--connect", &addr, "--json"]);
    assert_eq!(ctl("cordon", "n2").json()[0]["cordon"], "cordoned");
    let drained = serde_json::json!({ "node": "n2", "cordon": "drained", "shards": 0 });
    assert_eq!(ctl("drain", "n2").json(), [drained]);
    assert_eq!(ctl("uncordon", "n2").json()[0]["cordon"], Value::Null);
    let shards = [
        "ctl",
        "shards",
        "--node",
        "n2",
        "--connect",
        &addr,
        "--json",
    ];
    until(|| scratch.funk(&shards).json(), |shards| !shards.is_empty());
    ctl("drain", "n9").fails(1, &["n9", "lists the nodes"]);
}

#[test]
fn events_are_followed_through_a_restart() {
    let scratch = Scratch::new("events");
    let [addr] = free();
    let start = || {
        let mut node = scratch.node(&["--name", "n1", "--listen", &addr]);
        node.operational();
        node
    };
    let node = start();
    let follow = ["ctl", "events", "--follow", "--json", "--connect", &addr];
    let mut command = scratch.command(&follow);
    command.stdout(Stdio::piped()).stderr(Stdio::null());
    let mut follower = Running(command.spawn().unwrap());
    let events = json_lines(follower.0.stdout.take().unwrap());
    let mut seen = BTreeSet::new();
    let mut until_operational = || loop {
        let event = events.recv_timeout(HANG).unwrap();
        let text = event["text"].as_str().unwrap().to_owned();
        let is_new = seen.insert((event["at_ms"].as_u64(), event["number"].as_u64()));
        assert!(is_new, "{event} came again");
        if event["event"] == "state_changed" && text.contains("operational") {
            return;
        }
    };
    until_operational();
    drop(node);
    let _node = start();
    until_operational();
}

#[test]
#[cfg(unix)]
fn following_ends_when_the_reader_leaves_even_if_no_event_comes() {
    use std::io::{BufRead, BufReader};

    let scratch = Scratch::new("events-unread");
    let mut node = scratch.node(&["--name", "n1", "--listen", "127.0.0.1:0"]);
    node.event("shards_gained");
    let addr = node.addr.to_string();
    let mut command = scratch.command(&["ctl", "events", "--follow", "--connect", &addr]);
    let mut follower = Running(command.stdout(Stdio::piped()).spawn().unwrap());
    // As `head -1` does.
    let mut output = BufReader::new(follower.0.stdout.take().unwrap());
    assert!(output.read_line(&mut String::new()).unwrap() > 0);
    drop(output);
    let status = until(|| follower.0.try_wait().unwrap(), Option::is_some);
    assert!(status.unwrap().success());
}

#[test]
fn following_with_last_0_prints_only_new_events() {
    let scratch = Scratch::new("events-new");
    let mut node = scratch.node(&["--name", "n1", "--listen", "127.0.0.1:0"]);
    node.operational();
    let addr = node.addr.to_string();
    let mut command = scratch.command(&["ctl", "events", "--follow", "--last", "0", "--json"]);
    command.args(["--connect", &addr]).stdout(Stdio::piped());
    let mut follower = Running(command.spawn().unwrap());
    let events = json_lines(follower.0.stdout.take().unwrap());
    // Nothing shows when the follower has begun, so nodes join until it prints an event.
    let mut joined = Vec::new();
    let cause_events = || {
        let name = format!("n{}", joined.len() + 2);
        let mut node = scratch.node(&["--name", &name, "--listen", "127.0.0.1:0", "--join", &addr]);
        node.operational();
        joined.push(node);
        events.try_recv().ok()
    };
    let first = until(cause_events, Option::is_some).unwrap();
    assert!(first["number"].as_u64() > Some(1), "{first}");
}
