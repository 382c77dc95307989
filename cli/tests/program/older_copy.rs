//! A node is started on an older copy of its data directory, as a restored backup or volume would be.

use std::fs;
use std::path::Path;

use funk_harness::fleet::Fleet;
use funk_harness::process::Process;

use crate::common::Scratch;

const INCREMENTS: u64 = 25;
/// Only the leader knows what a store has acknowledged, so a busy machine must not depose it.
const TIMING: &[&str] = &["--timing", "wan"];

/// Three nodes with a directory each.
struct Three<'a> {
    scratch: &'a Scratch,
    fleet: Fleet<'a>,
}

impl<'a> Three<'a> {
    fn start(scratch: &'a Scratch) -> Self {
        let mut fleet = Fleet::new(scratch, 3, None).durable(8);
        for n in 0..3 {
            fleet.run(n, TIMING);
        }
        (0..3).for_each(|n| fleet.wait_operational(n));
        Self { scratch, fleet }
    }

    /// The value of a counter after a call, and the token under which it was answered.
    #[track_caller]
    fn call(&self, what: &[&str]) -> (u64, u64) {
        let join = self.fleet.addresses();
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
        self.fleet.kill(&[n]);
        copy(&self.fleet.data_dir(n), &self.scratch.join("backup"));
        self.fleet.run(n, TIMING).operational();
    }

    /// Starts it on that backup, and waits for the word that it is one.
    fn set_back(&mut self, n: usize) -> &mut Process {
        self.fleet.kill(&[n]);
        let dir = self.fleet.data_dir(n);
        fs::remove_dir_all(&dir).unwrap();
        fs::rename(self.scratch.join("backup"), dir).unwrap();
        let node = self.fleet.run(n, TIMING);
        let told = node.event("store_is_older");
        assert!(
            told["found"].as_u64() < told["acknowledged"].as_u64(),
            "{told}"
        );
        node.logs(&["WARN", "an older copy of itself"]);
        node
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
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn a_node_on_an_older_copy_of_its_directory_says_so_and_catches_up() {
    let scratch = Scratch::new("older-copy");
    let mut three = Three::start(&scratch);
    three.add(INCREMENTS);
    let leader = three.fleet.leader(0);
    let follower = (leader + 1) % 3;
    three.back_up(follower);
    three.add(INCREMENTS);
    three.set_back(follower).operational();
    three.add(1);
    // The leader has not stopped, nor anybody else.
    for n in 0..3 {
        let addr = three.fleet.address(n).to_string();
        scratch.funk(&["status", "--connect", &addr]).succeeds();
    }
    let (value, _) = three.call(&["--get", "apples"]);
    assert_eq!(value, 2 * INCREMENTS + 1);
}

/// The two voters that are left in the end are one that was down meanwhile, and one that was set back to the time before.
#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn what_was_acknowledged_outlives_an_older_copy_and_the_leader() {
    let scratch = Scratch::new("older-copy-loses-nothing");
    let mut three = Three::start(&scratch);
    three.add(1);
    let leader = three.fleet.leader(0);
    let (forgetful, absent) = ((leader + 1) % 3, (leader + 2) % 3);
    three.back_up(forgetful);
    three.fleet.kill(&[absent]);
    three.add(INCREMENTS);
    three.set_back(forgetful);
    // It takes both to acknowledge this: the one that was set back holds all that is before it.
    let (_, before) = three.call(&["--increment", "--idempotent", "apples"]);
    three.fleet.kill(&[leader]);
    three.fleet.run(absent, TIMING);
    let (value, token) = three.call(&["--get", "apples"]);
    assert_eq!(value, INCREMENTS + 2);
    assert!(token >= before, "token {token} after {before}");
}
