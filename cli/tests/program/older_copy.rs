//! A node is started on an older copy of its data directory, as a restored backup or volume would be.

use std::fs;
use std::path::Path;

use crate::common::{Node, Scratch, free};

const INCREMENTS: u64 = 25;

/// Three nodes with a directory each.
struct Fleet {
    scratch: Scratch,
    addrs: [String; 3],
    nodes: Vec<Option<Node>>,
}

impl Fleet {
    fn start(name: &str) -> Self {
        let mut fleet = Self {
            scratch: Scratch::new(name),
            addrs: free(),
            nodes: vec![None, None, None],
        };
        for n in 0..3 {
            fleet.run(n);
        }
        (0..3).for_each(|n| fleet.node(n).operational());
        fleet
    }

    fn dir(&self, n: usize) -> String {
        self.scratch.join(&format!("disk-{n}"))
    }

    fn run(&mut self, n: usize) {
        let (name, join, dir) = (format!("n{}", n + 1), self.addrs.join(","), self.dir(n));
        let named = ["--name", &name, "--listen", &self.addrs[n], "--join", &join];
        let kept = [
            "--bootstrap-expect",
            "3",
            "--shards",
            "8",
            // Only the leader knows what a store has acknowledged, so a busy machine must not depose it.
            "--timing",
            "wan",
            "--data-dir",
            &dir,
        ];
        self.nodes[n] = Some(self.scratch.node(&[&named[..], &kept[..]].concat()));
    }

    fn node(&mut self, n: usize) -> &mut Node {
        self.nodes[n].as_mut().expect("it runs")
    }

    fn kill(&mut self, n: usize) {
        self.node(n).signal("KILL");
        self.node(n).ended();
        self.nodes[n] = None;
    }

    fn leader(&self) -> usize {
        let ask = |addr: &String| self.scratch.funk(&["status", "--connect", addr, "--json"]);
        let status = ask(&self.addrs[0]).json().remove(0);
        let leader = status["leader"].as_str().expect("a leader");
        leader[1..].parse::<usize>().unwrap() - 1
    }

    /// The value of a counter after a call, and the token under which it was answered.
    #[track_caller]
    fn call(&self, what: &[&str]) -> (u64, u64) {
        let join = self.addrs.join(",");
        let call = ["call", "--connect", &join, "--deadline", "30", "--json"];
        let answer = self.scratch.funk(&[&call[..], what].concat());
        let answer = answer.json().remove(0);
        let number = |name: &str| answer[name].as_u64().unwrap();
        (number("value"), number("epoch"))
    }

    #[track_caller]
    fn add(&self, times: u64) {
        for _ in 0..times {
            // One that a stalled machine leaves in doubt is sent again, and counts once.
            self.call(&["--increment", "--idempotent", "apples"]);
        }
    }

    /// Makes a backup of a node that is down for it.
    fn back_up(&mut self, n: usize) {
        self.kill(n);
        copy(&self.dir(n), &self.scratch.join("backup"));
        self.run(n);
        self.node(n).operational();
    }

    /// Starts it on that backup, and waits for the word that it is one.
    fn set_back(&mut self, n: usize) {
        self.kill(n);
        fs::remove_dir_all(self.dir(n)).unwrap();
        fs::rename(self.scratch.join("backup"), self.dir(n)).unwrap();
        self.run(n);
        let told = self.node(n).event("store_is_older");
        assert!(
            told["found"].as_u64() < told["acknowledged"].as_u64(),
            "{told}"
        );
        self.node(n).logs(&["WARN", "an older copy of itself"]);
    }
}

fn copy(from: &str, to: &str) {
    fs::create_dir(to).unwrap();
    for file in fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), Path::new(to).join(file.file_name())).unwrap();
    }
}

#[test]
fn a_node_on_an_older_copy_of_its_directory_says_so_and_catches_up() {
    let mut fleet = Fleet::start("older-copy");
    fleet.add(INCREMENTS);
    let leader = fleet.leader();
    let follower = (leader + 1) % 3;
    fleet.back_up(follower);
    fleet.add(INCREMENTS);
    fleet.set_back(follower);
    fleet.node(follower).operational();
    fleet.add(1);
    // The leader has not stopped, nor anybody else.
    for n in 0..3 {
        let addr = fleet.addrs[n].clone();
        fleet
            .scratch
            .funk(&["status", "--connect", &addr])
            .succeeds();
    }
    let (value, _) = fleet.call(&["--get", "apples"]);
    assert_eq!(value, 2 * INCREMENTS + 1);
}

/// The two voters that are left in the end are one that was down meanwhile, and one that was set back to the time before.
#[test]
fn what_was_acknowledged_outlives_an_older_copy_and_the_leader() {
    let mut fleet = Fleet::start("older-copy-loses-nothing");
    fleet.add(1);
    let leader = fleet.leader();
    let (forgetful, absent) = ((leader + 1) % 3, (leader + 2) % 3);
    fleet.back_up(forgetful);
    fleet.kill(absent);
    fleet.add(INCREMENTS);
    fleet.set_back(forgetful);
    // It takes both to acknowledge this: the one that was set back holds all that is before it.
    let (_, before) = fleet.call(&["--increment", "--idempotent", "apples"]);
    fleet.kill(leader);
    fleet.run(absent);
    let (value, token) = fleet.call(&["--get", "apples"]);
    assert_eq!(value, INCREMENTS + 2);
    assert!(token >= before, "token {token} after {before}");
}
