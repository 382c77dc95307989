//! Nodes of one cluster as processes, and what they say about themselves.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Instant;

use rustix::process::Signal;
use serde_json::Value;

use super::ports::free_address;
use super::process::{PATIENCE, Process, funk};
use super::test_dir::TestDir;
use crate::arguments;

/// Where a node runs.
#[derive(Clone, Debug)]
pub struct Site {
    /// Where others reach it.
    pub address: SocketAddr,
    /// What it is told of that: `--listen`, and what else it needs.
    pub told: Vec<String>,
    /// The command by way of which it is started, as `ip netns exec NAME`; empty: there is none.
    pub way: Vec<String>,
}

impl Site {
    /// On this machine.
    fn here(address: SocketAddr) -> Self {
        Self {
            address,
            told: arguments!["--listen", address],
            way: Vec::new(),
        }
    }
}

/// One node: a name, where it runs, and the process that runs there now.
struct Node {
    name: String,
    site: Site,
    process: Option<Process>,
}

/// The nodes of one cluster.
pub struct Fleet<'a> {
    test_dir: &'a TestDir,
    nodes: Vec<Node>,
    /// How many form the cluster; those after them only join it.
    founders: usize,
    /// What the next processes join; `None`: the addresses of all.
    joins: Option<String>,
    tls: Option<PathBuf>,
    /// `None`: as many as the program has without being told.
    shards: Option<u32>,
    /// Whether each node has a data directory of its own.
    durable: bool,
    /// How long leaving may take, in seconds; `None`: as long as the program has it.
    leaves_within: Option<u32>,
    /// The build of `funk` that the next processes run.
    program: String,
}

impl<'a> Fleet<'a> {
    /// Nodes `n1`, `n2`, and so on. None runs yet. Without `tls` they use the development authority.
    pub fn new(test_dir: &'a TestDir, size: usize, tls: Option<PathBuf>) -> Self {
        let sites = (0..size).map(|_| Site::here(free_address()));
        Self::at(test_dir, sites, tls)
    }

    /// The same, each where it is told to be.
    pub fn at(
        test_dir: &'a TestDir,
        sites: impl IntoIterator<Item = Site>,
        tls: Option<PathBuf>,
    ) -> Self {
        let mut fleet = Self {
            test_dir,
            nodes: Vec::new(),
            founders: 0,
            joins: None,
            tls,
            shards: None,
            durable: false,
            leaves_within: None,
            program: funk().to_owned(),
        };
        for site in sites {
            fleet.add(site);
        }
        fleet.founders = fleet.len();
        fleet
    }

    /// One more node, which does not run yet.
    pub fn add(&mut self, site: Site) {
        self.nodes.push(Node {
            name: format!("n{}", self.len() + 1),
            site,
            process: None,
        });
    }

    /// Where a node is from now on.
    pub fn move_to(&mut self, node: usize, site: Site) {
        self.nodes[node].site = site;
    }

    /// What the next processes join, as `--join` takes it.
    pub fn joins(&mut self, places: String) {
        self.joins = Some(places);
    }

    /// What the next processes are told.
    pub fn leaves_within(&mut self, seconds: u32) {
        self.leaves_within = Some(seconds);
    }

    /// Sets the build of `funk` that the next processes run.
    pub fn use_program(&mut self, program: &str) {
        program.clone_into(&mut self.program);
    }

    /// The same with data directories and so many shards.
    pub fn durable(self, shards: u32) -> Self {
        Self {
            shards: Some(shards),
            durable: true,
            ..self
        }
    }

    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    pub fn name(&self, node: usize) -> &str {
        &self.nodes[node].name
    }

    pub fn address(&self, node: usize) -> SocketAddr {
        self.nodes[node].site.address
    }

    /// All addresses, as `--join` and `--connect` take them.
    pub fn addresses(&self) -> String {
        let addresses: Vec<_> = self
            .nodes
            .iter()
            .map(|node| node.site.address.to_string())
            .collect();
        addresses.join(",")
    }

    /// Starts one more process that wants to be a node of this cluster.
    pub fn spawn(&self, name: &str, address: SocketAddr, tls: Option<&PathBuf>) -> Process {
        self.spawn_at(&Site::here(address), name, self.founders, tls)
    }

    fn spawn_at(&self, site: &Site, name: &str, expect: usize, tls: Option<&PathBuf>) -> Process {
        let joins = self.joins.clone().unwrap_or_else(|| self.addresses());
        let mut arguments = arguments![
            "node",
            "--name",
            name,
            "--join",
            joins,
            "--bootstrap-expect",
            expect,
            "--json",
        ];
        arguments.extend(site.told.iter().cloned());
        if let Some(tls) = tls {
            arguments.extend(arguments!["--tls", tls.display()]);
        }
        if let Some(shards) = self.shards {
            arguments.extend(arguments!["--shards", shards]);
        }
        if let Some(seconds) = self.leaves_within {
            // Upgrade tests also start older programs, which know only this spelling.
            arguments.extend(arguments!["--drain-timeout", seconds]);
        }
        if self.durable {
            let dir = self.test_dir.folder().join(format!("disk-{name}"));
            arguments.extend(arguments!["--data-dir", dir.display()]);
        }
        Process::start_program(&self.program, &site.way, self.test_dir, name, &arguments)
    }

    pub fn start(&mut self, node: usize) {
        let Node { name, site, .. } = &self.nodes[node];
        let expect = if node < self.founders {
            self.founders
        } else {
            0
        };
        let process = self.spawn_at(site, name, expect, self.tls.as_ref());
        self.nodes[node].process = Some(process);
    }

    pub fn start_all(&mut self) {
        for node in 0..self.len() {
            self.start(node);
        }
    }

    pub fn process(&self, node: usize) -> &Process {
        let Node { name, process, .. } = &self.nodes[node];
        process
            .as_ref()
            .unwrap_or_else(|| panic!("{name} does not run"))
    }

    /// The process of a node, which is no longer the fleet's.
    pub fn take(&mut self, node: usize) -> Process {
        let Node { name, process, .. } = &mut self.nodes[node];
        process
            .take()
            .unwrap_or_else(|| panic!("{name} does not run"))
    }

    /// SIGKILL to all of these, one right after the other.
    pub fn kill(&mut self, nodes: &[usize]) {
        for node in nodes {
            self.process(*node).signal(Signal::KILL);
        }
        for node in nodes {
            self.take(*node).kill();
        }
    }

    /// SIGTERM; returns when the node has left.
    pub fn leave(&mut self, node: usize) {
        let process = self.take(node);
        process.signal(Signal::TERM);
        wait_left(process);
    }

    /// SIGTERM to all, one right after the other; returns when all have left.
    pub fn leave_all(&mut self) -> Vec<Process> {
        let processes: Vec<_> = (0..self.len()).map(|node| self.take(node)).collect();
        for process in &processes {
            process.signal(Signal::TERM);
        }
        processes.into_iter().map(wait_left).collect()
    }

    /// Waits until the newest process of a node says that it is operational.
    pub fn wait_operational(&self, node: usize) {
        let process = self.process(node);
        let found = process.stdout.wait(0, PATIENCE, |line| {
            let event: Value = serde_json::from_str(line).ok()?;
            (event["event"] == "state_changed" && is(&event["to"], "operational")).then_some(())
        });
        assert!(
            found.is_some(),
            "{} did not become operational\n{}",
            self.name(node),
            self.describe()
        );
    }

    /// What a node says about itself; `None`: it did not answer.
    pub fn status(&self, node: usize) -> Option<Value> {
        status(self.test_dir, self.address(node), self.tls.as_ref())
    }

    /// Asks a node until what it says is `wanted`.
    pub fn wait_status<T>(
        &self,
        node: usize,
        what: &str,
        mut wanted: impl FnMut(&Value) -> Option<T>,
    ) -> T {
        let until = Instant::now() + PATIENCE;
        let mut last = None;
        while Instant::now() < until {
            // The time that the program takes to ask paces this.
            let status = self.status(node);
            if let Some(found) = status.as_ref().and_then(&mut wanted) {
                return found;
            }
            last = status.or(last);
        }
        panic!(
            "{} never said that {what}; at last it said {}\n{}",
            self.name(node),
            last.unwrap_or_default(),
            self.describe()
        );
    }

    /// The node that leads, as node `asked` sees it.
    pub fn leader(&self, asked: usize) -> usize {
        self.wait_status(asked, "somebody leads", |status| {
            let leader = status["leader"].as_str()?;
            self.nodes.iter().position(|node| node.name == leader)
        })
    }

    /// Waits until all nodes vote, are operational, and see all others alive, in one cluster; answers with its id.
    pub fn wait_whole(&self) -> String {
        let ids: Vec<_> = (0..self.len())
            .map(|node| {
                self.wait_operational(node);
                self.wait_status(node, "it votes and sees all alive", |status| {
                    self.whole(status)
                })
            })
            .collect();
        assert!(
            ids.iter().all(|id| *id == ids[0]),
            "more than one cluster: {ids:?}\n{}",
            self.describe()
        );
        ids[0].clone()
    }

    fn whole(&self, status: &Value) -> Option<String> {
        let members = status["members"].as_array()?;
        let alive = members
            .iter()
            .filter(|member| is(&member["state"], "alive"))
            .filter(|member| {
                self.nodes
                    .iter()
                    .any(|node| member["node"] == node.name.as_str())
            })
            .count();
        let votes = is(&status["role"], "leader") || is(&status["role"], "follower");
        let whole = alive == self.len() && votes && is(&status["state"], "operational");
        status["cluster_id"]
            .as_str()
            .filter(|_| whole)
            .map(str::to_owned)
    }

    /// What all of them printed last.
    pub fn describe(&self) -> String {
        let processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let texts: Vec<_> = processes.map(Process::describe).collect();
        texts.join("\n")
    }
}

fn wait_left(mut process: Process) -> Process {
    let status = process.wait();
    assert!(
        status.success(),
        "a node that left: {status}\n{}",
        process.describe()
    );
    process
}

/// Whether a word is meant, however it is capitalised.
pub fn is(value: &Value, word: &str) -> bool {
    value
        .as_str()
        .is_some_and(|found| found.eq_ignore_ascii_case(word))
}

/// What the node at an address says about itself; `None`: it did not answer.
pub fn status(test_dir: &TestDir, address: SocketAddr, tls: Option<&PathBuf>) -> Option<Value> {
    let mut arguments = arguments!["status", "--connect", address, "--json"];
    if let Some(tls) = tls {
        arguments.extend(arguments!["--tls", tls.display()]);
    }
    let mut process = Process::start(test_dir, "status", &arguments);
    if !process.wait().success() {
        return None;
    }
    let text = process.stdout.lines().join("\n");
    let status = serde_json::from_str(&text)
        .unwrap_or_else(|error| panic!("a status that is no JSON ({error}): {text}"));
    Some(status)
}
