//! A rolling upgrade from the last release under load, and back: no call fails.

use funk_history::report::{BUDGET, Report};
use serde_json::json;

use crate::arguments;
use crate::fleet::Fleet;
use crate::load::{Load, Shape, read_all};
use crate::process::{Process, funk, released_funk};
use crate::test_dir::TestDir;

/// With three, the two nodes that remain during a restart are both needed for a quorum, whatever their releases.
const NODES: usize = 3;
const SHARDS: u32 = 20;
/// Answers that each load must get after each step.
const ANSWERS: usize = 50;
/// The newest protocol version of the last release.
///
/// Only a release with a lower version than this build shows the cluster's change of version, and that it then refuses the old program.
const RELEASED_VERSION: u8 = 8;

/// A build of `funk`.
#[derive(Clone, Copy)]
struct Release<'a> {
    program: &'a str,
    /// The newest protocol version that it speaks.
    version: u8,
}

/// A cluster that clients of both releases call.
struct Rollout<'a> {
    test_dir: &'a TestDir,
    fleet: Fleet<'a>,
    loads: [(Shape, Load); 2],
}

impl Rollout<'_> {
    fn wait_answers(&self, when: &str) {
        for (_, load) in &self.loads {
            load.wait_answers(ANSWERS, when);
        }
    }

    /// Restarts a node with another release, as docs/operating/upgrades.md says.
    fn replace(&mut self, node: usize, release: Release<'_>) {
        self.fleet.leave(node);
        self.wait_answers("after a node left");
        self.start(node, release);
    }

    /// Returns when the node votes and owns shards.
    fn start(&mut self, node: usize, release: Release<'_>) {
        self.fleet.use_program(release.program);
        self.fleet.start(node);
        self.fleet.wait_whole();
        let name = self.fleet.name(node);
        let newest = self.fleet.wait_status(node, "it owns shards", |status| {
            let members = status["members"].as_array()?;
            let member = members.iter().find(|member| member["node"] == name)?;
            let is_settled = member["shards"].as_u64()? > 0 && status["pending"].is_null();
            is_settled.then(|| status["versions"]["newest"].clone())
        });
        assert_eq!(newest, release.version, "{}", release.program);
        self.wait_answers("after a node came back");
    }

    fn make_leader(&self, node: usize) {
        if self.fleet.leader(node) != node {
            let (name, address) = (self.fleet.name(node), self.fleet.address(node));
            let order = arguments!["ctl", "step-down", "--to", name, "--connect", address];
            let mut ctl = Process::start(self.test_dir, "step-down", &order);
            ctl.succeeds();
        }
        self.wait_answers("under another leader");
    }

    fn wait_cluster_version(&self, version: u8) {
        let what = format!("the cluster has version {version}");
        for node in 0..NODES {
            self.fleet.wait_status(node, &what, |status| {
                (status["cluster_version"] == version).then_some(())
            });
        }
    }

    /// No call has failed, and every increment was applied once.
    fn judge(self) {
        for (shape, load) in self.loads {
            let mut recording = load.stop_recording();
            let last = read_all(self.test_dir, &self.fleet, shape, None);
            recording.calls.extend(last.calls);
            let (report, summary) = (Report::new(&recording.calls, BUDGET), recording.summary);
            println!("{}", json!({"client": shape.name, "load": summary}));
            assert!(report.is_good(), "{report}\n{}", self.fleet.describe());
            assert!(
                summary["failed"] == 0 && summary["ambiguous"] == 0,
                "{summary}\n{}",
                self.fleet.describe()
            );
        }
    }
}

#[test]
#[ignore = "needs the program of the last release: `.ci/full upgrade` builds it and runs this"]
fn upgraded_and_rolled_back_under_load_no_call_fails() {
    let released = released_funk();
    let old = Release {
        program: &released,
        version: RELEASED_VERSION,
    };
    let new = Release {
        program: funk(),
        version: funk::versions::VersionRange::SPOKEN.newest,
    };
    let test_dir = TestDir::new("upgrade");
    let mut fleet = Fleet::new(&test_dir, NODES, None).durable(SHARDS);
    fleet.use_program(old.program);
    fleet.start_all();
    fleet.wait_whole();
    let loads = [("old", old), ("new", new)].map(|(name, client)| {
        let shape = Shape {
            name,
            keys: 128,
            concurrency: 64,
            longest_seconds: 900,
            ..Shape::USUAL
        };
        let load = Load::from_program(client.program, &fleet.addresses(), &test_dir, None, shape);
        (shape, load)
    });
    let mut rollout = Rollout {
        test_dir: &test_dir,
        fleet,
        loads,
    };
    rollout.wait_cluster_version(old.version);

    // All but the last node, under an old leader.
    rollout.make_leader(2);
    rollout.replace(0, new);
    rollout.replace(1, new);
    // And back, under new leaders: the old release reads what they have written.
    rollout.make_leader(1);
    // The only old node restarts among new ones. It knows no peer yet, so its first datagrams have version 1.
    rollout.replace(2, old);
    rollout.replace(0, old);
    rollout.replace(1, old);
    rollout.wait_cluster_version(old.version);

    for node in 0..NODES {
        rollout.replace(node, new);
    }
    rollout.wait_cluster_version(new.version);

    // Without a new protocol version, the way back stays open.
    if old.version == new.version {
        rollout.replace(0, old);
        return rollout.judge();
    }
    // Now it is too late to go back. The old program says so, and leaves the directory usable.
    rollout.fleet.leave(0);
    rollout.fleet.use_program(old.program);
    rollout.fleet.start(0);
    let mut refused = rollout.fleet.take(0);
    let status = refused.wait();
    let said = refused.stderr.lines().join("\n");
    assert!(
        matches!(status.code(), Some(1 | 6))
            && said.contains(&format!("protocol version {}", new.version))
            && said.contains("upgrade this node")
            && !said.contains("panicked"),
        "{status}\n{}",
        refused.describe()
    );
    println!("the old program ended with {status}: {said}");
    rollout.start(0, new);

    rollout.judge();
}
