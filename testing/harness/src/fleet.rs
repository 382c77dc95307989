//! The nodes of one cluster: their names, addresses and data directories, their processes, and what they say about themselves.
//!
//! A fleet runs `funk node` itself. A test that runs proxies starts each with [`Fleet::flags`], and keeps it beside its program.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Instant;

use funk::NodeStatus;
use rustix::process::Signal;
use serde_json::Value;

use super::ports::free_address;
use super::process::{PATIENCE, Process, funk};
use super::program;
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
    pub fn here(address: SocketAddr) -> Self {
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
    /// The folder of the data directories. `None`: the nodes have none.
    folder: Option<PathBuf>,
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
            folder: None,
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
        self.shards(shards).stored_in("nodes")
    }

    pub fn shards(mut self, shards: u32) -> Self {
        self.shards = Some(shards);
        self
    }

    /// The same with data directories, which are named after the nodes, in this folder of the test.
    pub fn stored_in(mut self, folder: &str) -> Self {
        self.folder = Some(self.test_dir.folder().join(folder));
        self
    }

    /// The same, but only the first `count` nodes may form a cluster.
    pub fn founders(mut self, count: usize) -> Self {
        self.founders = count;
        self
    }

    /// The same, but the first node forms the cluster alone, and the others know only its address.
    pub fn growing(mut self) -> Self {
        self.joins(self.address(0).to_string());
        self.founders(1)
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

    pub fn data_dir(&self, node: usize) -> String {
        let folder = self.folder.as_ref().expect("the fleet is durable");
        folder.join(self.name(node)).display().to_string()
    }

    /// The flags that make a process this node, separated by spaces.
    pub fn flags(&self, node: usize) -> String {
        self.arguments(node).join(" ")
    }

    /// The same as a list.
    pub fn arguments(&self, node: usize) -> Vec<String> {
        let Node { name, site, .. } = &self.nodes[node];
        let expect = if node < self.founders {
            self.founders
        } else {
            0
        };
        self.arguments_at(site, name, expect, self.tls.as_ref())
    }

    fn arguments_at(
        &self,
        site: &Site,
        name: &str,
        expect: usize,
        tls: Option<&PathBuf>,
    ) -> Vec<String> {
        let mut arguments = arguments!["--name", name];
        arguments.extend(site.told.iter().cloned());
        // A node that is told of no others does not spend time looking for them.
        if self.len() > 1 || self.joins.is_some() {
            let joins = self.joins.clone().unwrap_or_else(|| self.addresses());
            arguments.extend(arguments!["--join", joins, "--bootstrap-expect", expect]);
        }
        if let Some(tls) = tls {
            arguments.extend(arguments!["--tls", tls.display()]);
        }
        if let Some(shards) = self.shards {
            arguments.extend(arguments!["--shards", shards]);
        }
        if let Some(seconds) = self.leaves_within {
            arguments.extend(arguments!["--shutdown-timeout", seconds]);
        }
        if let Some(folder) = &self.folder {
            arguments.extend(arguments!["--data-dir", folder.join(name).display()]);
        }
        arguments
    }

    /// Starts one more process that wants to be a node of this cluster.
    pub fn spawn(&self, name: &str, address: SocketAddr, tls: Option<&PathBuf>) -> Process {
        let arguments = self.arguments_at(&Site::here(address), name, self.founders, tls);
        self.spawn_by(&[], name, arguments)
    }

    fn spawn_by(&self, way: &[String], name: &str, arguments: Vec<String>) -> Process {
        let arguments = [arguments!["node", "--json"], arguments].concat();
        Process::start_program(&self.program, way, self.test_dir, name, &arguments)
    }

    /// Starts a node without waiting for it.
    pub fn start(&mut self, node: usize) {
        let Node { name, site, .. } = &self.nodes[node];
        let process = self.spawn_by(&site.way, name, self.arguments(node));
        self.nodes[node].process = Some(process);
    }

    /// Starts a node of the program under test with `more` flags, and waits until it listens. The caller keeps its process.
    pub fn launch(&self, node: usize, more: &[&str]) -> program::Node {
        let way = Vec::from_iter(self.nodes[node].site.way.iter().map(String::as_str));
        let own = self.arguments(node);
        let own = Vec::from_iter(own.iter().map(String::as_str));
        let arguments = [&["node", "--json"], &own[..], more].concat();
        program::Node::start(self.test_dir, &way, &arguments)
    }

    /// The same, but the fleet keeps the process.
    pub fn run(&mut self, node: usize, more: &[&str]) -> &mut Process {
        let process = self.launch(node, more).process;
        self.nodes[node].process.insert(process)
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
        self.take(node).terminate();
    }

    /// SIGTERM to all, one right after the other; returns when all have left.
    pub fn leave_all(&mut self) -> Vec<Process> {
        let mut processes: Vec<_> = (0..self.len()).map(|node| self.take(node)).collect();
        for process in &processes {
            process.signal(Signal::TERM);
        }
        processes.iter_mut().for_each(Process::succeeds);
        processes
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

    /// Asks a node until it says that the cluster is settled, and its status meets the further condition.
    pub fn wait_settled(&self, node: usize, holds: impl Fn(&NodeStatus) -> bool) {
        self.wait_status(node, "the cluster is settled", |status| {
            let status: NodeStatus = serde_json::from_value(status.clone()).ok()?;
            (status.settled().is_ok() && holds(&status)).then_some(())
        });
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
