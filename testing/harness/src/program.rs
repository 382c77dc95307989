//! The program as real processes, with a data directory of the test's own.

use std::fmt::Debug;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::process::{ChildStdout, Command, Output, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::fleet::Fleet;
use crate::ports::free_address;
pub use crate::process::PATIENCE as HANG;
use crate::process::{Process, funk, without_test_variables};
use crate::test_dir::TestDir;

/// Looks again and again until it is as it should be, where nothing tells when that is.
#[track_caller]
pub fn until<T: Debug>(mut look: impl FnMut() -> T, holds: impl Fn(&T) -> bool) -> T {
    let begun = Instant::now();
    loop {
        let seen = look();
        if holds(&seen) {
            return seen;
        }
        assert!(begun.elapsed() < HANG, "{seen:#?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Held by tests that keep a processor busy. Two of them together would starve each other's nodes.
pub fn heavy() -> MutexGuard<'static, ()> {
    static HEAVY: Mutex<()> = Mutex::new(());
    HEAVY.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What a process writes, until nobody wants to know any more.
pub fn json_lines(out: ChildStdout) -> mpsc::Receiver<Value> {
    let (sender, lines) = mpsc::channel();
    std::thread::spawn(move || {
        for line in BufReader::new(out).lines().map_while(Result::ok) {
            let line = serde_json::from_str(&line).expect(&line);
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    lines
}

/// Addresses that were free a moment ago, and at which nobody listens.
pub fn free<const N: usize>() -> [String; N] {
    [(); N].map(|()| free_address().to_string())
}

/// Runs the program in a directory of the test's own.
pub struct Scratch(TestDir);

impl Scratch {
    pub fn new(name: &str) -> Self {
        Self(TestDir::new(name))
    }

    pub fn path(&self) -> &Path {
        self.0.folder()
    }

    pub fn join(&self, name: &str) -> String {
        self.path().join(name).to_str().unwrap().to_owned()
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        command(self, &[], arguments)
    }

    /// Runs the program to its end.
    pub fn funk(&self, arguments: &[&str]) -> Ran {
        self.command(arguments).output().unwrap().into()
    }

    /// Starts a node and waits until it listens.
    pub fn node(&self, arguments: &[&str]) -> Node {
        self.node_by(&[], arguments)
    }

    /// Three nodes, n1 to n3, that know each other's addresses, once they are operational.
    pub fn three(&self, shards: u32) -> Vec<Node> {
        let fleet = Fleet::new(self, 3, None).shards(shards);
        let mut nodes = Vec::from_iter((0..3).map(|node| fleet.launch(node, &[])));
        all_operational(&mut nodes);
        nodes
    }

    /// Starts a node by way of a program that ends as `funk`.
    pub fn node_by(&self, way: &[&str], arguments: &[&str]) -> Node {
        self.start(way, &[&["node", "--json"], arguments].concat())
    }

    /// Starts `funk proxy` with flags that are separated by spaces. Returns it and its address for HTTP clients, once it has one.
    pub fn proxy(&self, flags: &str) -> (Node, String) {
        self.proxy_by(&[], flags)
    }

    /// The same by way of a program that ends as `funk`.
    pub fn proxy_by(&self, way: &[&str], flags: &str) -> (Node, String) {
        let arguments = format!("proxy --json --http 127.0.0.1:0 {flags}");
        let mut node = self.start(way, &Vec::from_iter(arguments.split_whitespace()));
        let http = node.address("serves_http");
        (node, http)
    }

    /// Starts any command that runs a node, and waits until that listens.
    pub fn start(&self, way: &[&str], arguments: &[&str]) -> Node {
        Node::start(self, way, arguments)
    }
}

impl Deref for Scratch {
    type Target = TestDir;

    fn deref(&self) -> &TestDir {
        &self.0
    }
}

fn command(test_dir: &TestDir, way: &[&str], arguments: &[&str]) -> Command {
    let words = [way, &[funk()], arguments].concat();
    let mut command = Command::new(words[0]);
    without_test_variables(&mut command)
        .args(&words[1..])
        .env("XDG_DATA_HOME", test_dir.folder().join("data"))
        .env("TMPDIR", test_dir.folder())
        .stdin(Stdio::null());
    command
}

/// What a process came to.
#[derive(Debug)]
pub struct Ran {
    pub status: Option<i32>,
    pub out: String,
    pub err: String,
}

impl From<Output> for Ran {
    fn from(output: Output) -> Self {
        Self {
            status: output.status.code(),
            out: String::from_utf8(output.stdout).unwrap(),
            err: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

impl Ran {
    /// Fails with this status, and says all of these on standard error.
    #[track_caller]
    pub fn fails(&self, status: i32, texts: &[&str]) {
        assert_eq!(self.status, Some(status), "{self:?}");
        for text in texts {
            assert!(self.err.contains(text), "{text:?} is not in {}", self.err);
        }
    }

    #[track_caller]
    pub fn succeeds(self) -> String {
        assert_eq!(self.status, Some(0), "{self:?}");
        self.out
    }

    /// The lines of standard output.
    #[track_caller]
    pub fn json(self) -> Vec<Value> {
        let lines = self.succeeds();
        lines
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }
}

/// The process of a node that listens.
pub struct Node {
    pub(crate) process: Process,
    pub addr: SocketAddr,
    pub boot: String,
}

impl Node {
    pub(crate) fn start(test_dir: &TestDir, way: &[&str], arguments: &[&str]) -> Self {
        let mut command = command(test_dir, way, arguments);
        // Both kinds of runtime, however many processors this machine has.
        let threads = if arguments.contains(&"n2") { "2" } else { "1" };
        command.env("TOKIO_WORKER_THREADS", threads);
        // A variable, because the last release has no such flag.
        if arguments.contains(&"--state") && !arguments.contains(&"--data-dir") {
            command.env("FUNK_IN_MEMORY", "true");
        }
        let mut process = Process::spawn(command, test_dir, "node");
        let listening = process.event("listening");
        Self {
            process,
            addr: listening["addr"].as_str().unwrap().parse().unwrap(),
            boot: listening["boot"].as_str().unwrap().to_owned(),
        }
    }
}

impl Deref for Node {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl DerefMut for Node {
    fn deref_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}

/// Waits until each of these nodes is operational.
#[track_caller]
pub fn all_operational(nodes: &mut [Node]) {
    nodes.iter_mut().for_each(|node| node.operational());
}
