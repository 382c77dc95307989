//! The program as real processes, with a data directory of the test's own.

use std::fmt::Debug;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{ChildStdout, Command, ExitStatus, Output, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::ports::free_address;
pub use crate::process::PATIENCE as HANG;
use crate::process::{Process, funk};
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
        self.command_by(&[], arguments)
    }

    fn command_by(&self, way: &[&str], arguments: &[&str]) -> Command {
        let words = [way, &[funk()], arguments].concat();
        let mut command = Command::new(words[0]);
        command
            .args(&words[1..])
            .env("XDG_DATA_HOME", self.join("data"))
            .env("TMPDIR", self.path())
            .env_remove("FUNK_LOG")
            .stdin(Stdio::null());
        command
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
        let addrs: [String; 3] = free();
        let (join, shards) = (addrs.join(","), shards.to_string());
        let start = |n: usize| {
            let (name, listen) = (format!("n{}", n + 1), addrs[n].as_str());
            let names = ["--name", &name, "--listen", listen];
            let others = ["--join", &join, "--bootstrap-expect", "3", "--shards"];
            self.node(&[&names[..], &others, &[&shards]].concat())
        };
        let mut nodes: Vec<Node> = (0..3).map(start).collect();
        nodes.iter_mut().for_each(Node::operational);
        nodes
    }

    /// Starts `funk proxy` and waits until its node listens.
    pub fn proxy(&self, arguments: &[&str]) -> Node {
        self.start(&[], &[&["proxy", "--json"], arguments].concat())
    }

    /// Starts a node by way of a program that ends as `funk`.
    pub fn node_by(&self, way: &[&str], arguments: &[&str]) -> Node {
        self.start(way, &[&["node", "--json"], arguments].concat())
    }

    pub fn start(&self, way: &[&str], arguments: &[&str]) -> Node {
        let mut command = self.command_by(way, arguments);
        // Both kinds of runtime, however many processors this machine has.
        let threads = if arguments.contains(&"n2") { "2" } else { "1" };
        command.env("TOKIO_WORKER_THREADS", threads);
        let mut node = Node {
            process: Process::spawn(command, &self.0, "node"),
            addr: ([127, 0, 0, 1], 0).into(),
            boot: String::new(),
            next_event: 0,
            logged: String::new(),
        };
        let listening = node.event("listening");
        node.addr = listening["addr"].as_str().unwrap().parse().unwrap();
        node.boot = listening["boot"].as_str().unwrap().to_owned();
        node
    }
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

/// A node in a process. Killed when dropped.
pub struct Node {
    process: Process,
    pub addr: SocketAddr,
    pub boot: String,
    next_event: usize,
    logged: String,
}

impl Node {
    /// The next event of this name; others before it are skipped.
    #[track_caller]
    pub fn event(&mut self, name: &str) -> Value {
        self.event_where(|event| event["event"] == name)
    }

    #[track_caller]
    pub fn event_where(&mut self, holds: impl Fn(&Value) -> bool) -> Value {
        let found = self.process.stdout.wait(self.next_event, HANG, |line| {
            self.next_event += 1;
            Some(serde_json::from_str(line).expect(line)).filter(&holds)
        });
        let Some(event) = found else {
            panic!("the event did not occur in {}", self.process.describe());
        };
        event
    }

    #[track_caller]
    pub fn operational(&mut self) {
        self.event_where(|event| event["event"] == "state_changed" && event["to"] == "operational");
    }

    /// Everything on standard error so far.
    pub fn log(&mut self) -> &str {
        self.logged = self.process.stderr.text();
        &self.logged
    }

    /// Waits until one line of the log has all of these.
    #[track_caller]
    pub fn logs(&mut self, texts: &[&str]) {
        let all = |line: &str| texts.iter().all(|text| line.contains(text));
        let found = self
            .process
            .stderr
            .wait(0, HANG, |line| all(line).then_some(()));
        assert!(found.is_some(), "{texts:?} is not in {}", self.log());
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// Sends a signal: TERM, STOP, ...
    pub fn signal(&self, name: &str) {
        let id = self.process.pid().to_string();
        let sent = Command::new("kill").args(["-s", name, &id]).status();
        assert!(sent.unwrap().success());
    }

    /// Waits for its end.
    #[track_caller]
    pub fn ended(&mut self) -> ExitStatus {
        self.process.wait()
    }
}
