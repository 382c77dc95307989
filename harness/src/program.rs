//! The program as real processes, with a data directory of the test's own.

use std::fmt::Debug;
use std::io::{BufRead, BufReader, Read};
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Output, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use serde_json::Value;

/// Ends what would hang; no test measures time.
pub const HANG: Duration = Duration::from_secs(60);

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
    let sockets: [UdpSocket; N] = [(); N].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
    sockets.map(|socket| socket.local_addr().unwrap().to_string())
}

/// A directory that goes with the test.
pub struct Scratch(PathBuf);

impl Scratch {
    pub fn new(name: &str) -> Self {
        let dir = std::env::temp_dir().join(format!("funk-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::create_dir_all(&dir).unwrap();
        Self(dir)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn join(&self, name: &str) -> String {
        self.0.join(name).to_str().unwrap().to_owned()
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(crate::process::funk());
        command
            .args(arguments)
            .env("XDG_DATA_HOME", self.0.join("data"))
            .env("TMPDIR", &self.0)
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
        let mut command = self.command(arguments);
        // Both kinds of runtime, however many processors this machine has.
        let threads = if arguments.contains(&"n2") { "2" } else { "1" };
        command.env("TOKIO_WORKER_THREADS", threads);
        if let Some((program, more)) = way.split_first() {
            let funk = std::mem::replace(&mut command, Command::new(program));
            command
                .args(more)
                .arg(funk.get_program())
                .args(funk.get_args());
            command.envs(
                funk.get_envs()
                    .filter_map(|(name, value)| Some((name, value?))),
            );
            command.env_remove("FUNK_LOG").stdin(Stdio::null());
        }
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let lines = json_lines(child.stdout.take().unwrap());
        let (sender, log) = mpsc::channel();
        let mut err = child.stderr.take().unwrap();
        std::thread::spawn(move || {
            let mut chunk = [0; 4_096];
            while let Ok(read @ 1..) = err.read(&mut chunk) {
                let _ = sender.send(String::from_utf8_lossy(&chunk[..read]).into_owned());
            }
        });
        let mut node = Node {
            child,
            addr: ([127, 0, 0, 1], 0).into(),
            boot: String::new(),
            lines,
            log,
            logged: String::new(),
        };
        let listening = node.event("listening");
        node.addr = listening["addr"].as_str().unwrap().parse().unwrap();
        node.boot = listening["boot"].as_str().unwrap().to_owned();
        node
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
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
    child: Child,
    pub addr: SocketAddr,
    pub boot: String,
    lines: mpsc::Receiver<Value>,
    log: mpsc::Receiver<String>,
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
        let mut seen = Vec::new();
        loop {
            match self.lines.recv_timeout(HANG) {
                Ok(event) if holds(&event) => return event,
                Ok(event) => seen.push(event),
                Err(error) => panic!("{error}: {seen:#?}\n{}", self.log()),
            }
        }
    }

    #[track_caller]
    pub fn operational(&mut self) {
        self.event_where(|event| event["event"] == "state_changed" && event["to"] == "operational");
    }

    /// Everything on standard error so far.
    pub fn log(&mut self) -> &str {
        self.logged.extend(self.log.try_iter());
        &self.logged
    }

    /// Waits until one line of the log has all of these.
    #[track_caller]
    pub fn logs(&mut self, texts: &[&str]) {
        let all = |line: &str| texts.iter().all(|text| line.contains(text));
        until(
            || (texts, self.log().to_owned()),
            |(_, log)| log.lines().any(all),
        );
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal: TERM, STOP, ...
    pub fn signal(&self, name: &str) {
        let id = self.child.id().to_string();
        let sent = Command::new("kill").args(["-s", name, &id]).status();
        assert!(sent.unwrap().success());
    }

    /// Waits for its end.
    #[track_caller]
    pub fn ended(&mut self) -> ExitStatus {
        let ended = || match self.child.try_wait().unwrap() {
            Some(status) => Ok(status),
            None => Err(self.log().to_owned()),
        };
        until(ended, Result::is_ok).unwrap()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
