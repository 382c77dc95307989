//! Nodes as processes with data directories: killed, all of them, and started again; and directories that are refused.

use std::fs;

use funk_harness::Signal;
use funk_harness::fleet::Fleet;
use serde_json::Value;

use crate::common::{Scratch, all_operational};

const INCREMENTS: u64 = 25;

/// One more apple. A machine that stalls takes leases away in the middle of a call: it is asked again, and counts once.
#[track_caller]
fn increment(scratch: &Scratch, nodes: &str) -> String {
    let once = ["--increment", "--idempotent", "apples"];
    let call = ["call", "--connect", nodes];
    scratch.funk(&[&call[..], &once].concat()).succeeds()
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn processes_that_are_all_killed_come_back_with_everything_that_was_acknowledged() {
    let scratch = Scratch::new("data-dir");
    let fleet = Fleet::new(&scratch, 3, None).durable(32);
    let (join, dirs) = (fleet.addresses(), [0, 1, 2].map(|n| fleet.data_dir(n)));
    let start = |n| fleet.launch(n, &[]);
    let value = || -> u64 {
        let get = ["call", "--connect", &join, "--get", "apples", "--json"];
        scratch.funk(&get).json()[0]["value"].as_u64().unwrap()
    };
    let mut members = Vec::new();
    for round in 1..=3 {
        let mut nodes = [0, 1, 2].map(start);
        all_operational(&mut nodes);
        if round > 1 {
            assert_eq!(value(), (round - 1) * INCREMENTS, "round {round}");
        }
        for _ in 0..INCREMENTS {
            increment(&scratch, &join);
        }
        // A second process on one of the directories.
        let flags = fleet
            .flags(0)
            .replacen(&fleet.address(0).to_string(), "127.0.0.1:0", 1);
        let second = scratch.funk(&Vec::from_iter(format!("node {flags}").split(' ')));
        second.fails(6, &["--data-dir", &dirs[0], "in use by another process"]);
        let busy = scratch.funk(&["inspect", "--data-dir", &dirs[0]]);
        busy.fails(6, &["in use by another process"]);
        for node in &nodes {
            node.signal(Signal::KILL);
        }
        for node in &mut nodes {
            node.wait();
        }
        drop(nodes);
        let inspect = |dir: &String| -> Value {
            let run = scratch.funk(&["inspect", "--data-dir", dir, "--json"]);
            run.json().remove(0)
        };
        let found: Vec<Value> = dirs.iter().map(inspect).collect();
        assert_eq!(found[1]["node"], "n2");
        assert!(
            found
                .iter()
                .all(|one| one["cluster_id"] == found[0]["cluster_id"])
        );
        let stores: Vec<Value> = found.iter().map(|one| one["store"].clone()).collect();
        let voters = found[0]["membership"]["voters"][0]
            .as_array()
            .unwrap()
            .len();
        assert_eq!(voters, 3);
        assert!(round == 1 || members == stores, "the same raft members");
        members = stores;
    }
}

#[test]
fn a_directory_that_is_damaged_or_somebody_elses_is_refused_and_says_what_to_do() {
    let scratch = Scratch::new("refused-dir");
    let dir = scratch.join("disk");
    let node = |name: &str, cluster: &str| {
        let arguments = [
            "node",
            "--name",
            name,
            "--listen",
            "127.0.0.1:0",
            "--shards",
            "8",
        ];
        let kept = ["--cluster", cluster, "--data-dir", &dir];
        [&arguments[..], &kept[..]]
            .concat()
            .iter()
            .map(|text| (*text).to_owned())
            .collect::<Vec<_>>()
    };
    let run = |arguments: &[String]| {
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        scratch.funk(&arguments)
    };
    scratch
        .funk(&["inspect", "--data-dir", &dir])
        .fails(1, &[&dir]);
    {
        let arguments = node("n1", "funk");
        let arguments: Vec<&str> = arguments[1..].iter().map(String::as_str).collect();
        let mut first = scratch.node(&arguments);
        first.operational();
        first.signal(Signal::KILL);
        first.wait();
    }
    run(&node("n2", "funk")).fails(6, &["--data-dir", "node `n1`, not to `n2`"]);
    run(&node("n1", "other")).fails(6, &["cluster `funk`, not to `other`"]);
    let text = scratch.funk(&["inspect", "--data-dir", &dir]).succeeds();
    assert!(text.contains("node         n1 of cluster `funk`"), "{text}");
    assert!(text.ends_with("No damage found.\n"), "{text}");
    let files = fs::read_dir(&dir).unwrap().map(|file| file.unwrap().path());
    let segment = files
        .into_iter()
        .find(|path| path.extension().is_some_and(|e| e == "log"));
    let segment = segment.unwrap();
    let mut bytes = fs::read(&segment).unwrap();
    bytes[100] ^= 0x20;
    fs::write(&segment, bytes).unwrap();
    let test_dir = segment.to_str().unwrap();
    run(&node("n1", "funk")).fails(6, &[test_dir, "damaged at offset", "To rejoin"]);
    let inspected = scratch.funk(&["inspect", "--data-dir", &dir]);
    inspected.fails(6, &[test_dir, "damaged at offset"]);
    // Without a disk there is nothing to keep.
    let both = [
        "node",
        "--name",
        "n1",
        "--listen",
        "127.0.0.1:0",
        "--non-member",
        "--data-dir",
        &dir,
    ];
    assert_eq!(scratch.funk(&both).status, Some(2));
}

#[test]
fn a_new_cluster_is_made_from_the_directory_of_the_only_node_that_is_left() {
    let scratch = Scratch::new("recover-dir");
    let fleet = Fleet::new(&scratch, 3, None).durable(32);
    let (join, dirs) = (fleet.addresses(), [0, 1, 2].map(|n| fleet.data_dir(n)));
    let start = |n| fleet.launch(n, &[]);
    let mut nodes = [0, 1, 2].map(start);
    all_operational(&mut nodes);
    for _ in 0..5 {
        increment(&scratch, &join);
    }
    let recover = [
        "recover",
        "--data-dir",
        &dirs[0],
        "--force-new-cluster",
        "--yes",
    ];
    scratch
        .funk(&recover)
        .fails(6, &["in use by another process"]);
    for node in &mut nodes {
        node.signal(Signal::KILL);
        node.wait();
    }
    drop(nodes);
    scratch
        .funk(&recover[..4])
        .fails(2, &["add --yes to confirm"]);
    assert_eq!(scratch.funk(&recover[..3]).status, Some(2));
    // As at the root of a volume; and the copy of an attempt that did not come to its end.
    fs::create_dir(format!("{}/lost+found", dirs[0])).unwrap();
    let inspect = ["inspect", "--data-dir", &dirs[0], "--json"];
    let store = scratch.funk(&inspect).json()[0]["store"].clone();
    let earlier = format!("{}.backup-{}", dirs[0], store.as_str().unwrap());
    fs::create_dir(&earlier).unwrap();
    let text = scratch.funk(&recover).succeeds();
    assert!(text.contains("Node n1 is the only member"), "{text}");
    assert!(text.contains(&format!("{earlier}-2")), "{text}");
    let mut first = start(0);
    first.operational();
    fs::remove_dir_all(&dirs[1]).unwrap();
    let mut second = start(1);
    second.operational();
    let text = increment(&scratch, &join);
    assert!(text.starts_with("apples = 6  (owner n"), "{text}");
}

#[test]
fn a_new_data_directory_is_private_and_an_exposed_one_is_reported() {
    use std::os::unix::fs::PermissionsExt;

    let scratch = Scratch::new("data-dir-private");
    let fleet = Fleet::new(&scratch, 1, None).durable(2);
    let dir = std::path::PathBuf::from(fleet.data_dir(0));
    all_operational(&mut [fleet.launch(0, &[])]);
    let files = fs::read_dir(&dir).unwrap().map(|file| file.unwrap().path());
    let paths = Vec::from_iter(files.chain([dir]));
    assert!(paths.len() > 2, "{paths:?}");
    for path in &paths {
        let mode = path.metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{path:?}");
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let mut nodes = [fleet.launch(0, &[])];
    all_operational(&mut nodes);
    nodes[0].logs(&["make it private"]);
}

#[test]
fn a_node_whose_directory_is_deleted_saves_what_it_has_and_stops() {
    let scratch = Scratch::new("deleted-dir");
    let dir = scratch.join("n1");
    let start = || {
        let mut node = scratch.node(&[
            "--listen",
            "127.0.0.1:0",
            "--shards",
            "4",
            "--data-dir",
            &dir,
        ]);
        node.operational();
        node
    };
    let mut node = start();
    increment(&scratch, &node.addr.to_string());
    fs::remove_dir_all(&dir).unwrap();
    assert_eq!(node.wait().code(), Some(1));
    node.logs(&["deleted, moved or replaced"]);
    node.logs(&["has written its log and state"]);

    // A directory that has other files left cannot take the copy.
    let mut node = start();
    increment(&scratch, &node.addr.to_string());
    fs::remove_file(format!("{dir}/identity")).unwrap();
    assert_eq!(node.wait().code(), Some(1));
    node.logs(&["has saved its log and state"]);
    let log = node.log();
    let (_, saved) = log
        .split_once("has saved its log and state in ")
        .expect(&log);
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(saved.split(';').next().unwrap(), &dir).unwrap();
    let node = start();
    assert!(increment(&scratch, &node.addr.to_string()).contains("apples = 3"));
}
