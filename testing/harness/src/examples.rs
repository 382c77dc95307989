//! Nodes of an example as processes of their own, as users run them, and what all their answers must agree on.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use funk::{Client, MemberState, NodeId, Role};
use funk_quic::{Authority, QuicConfig, QuicTransport};

use crate::Signal;
use crate::ports::{Claim, FixedPorts};
use crate::process::{PATIENCE, Process, built};
use crate::program::until;
use crate::test_dir::TestDir;
use crate::transcript::Transcript;

const COUNT: u16 = 3;

/// Nodes that are numbered from 1. They are killed when this is dropped.
pub struct Nodes {
    /// Makes the command that starts a node.
    command: Box<dyn Fn(u16) -> Command + Send + Sync>,
    /// Their working directory.
    pub dir: PathBuf,
    running: BTreeMap<u16, Process>,
    /// Includes the processes that have exited.
    output: Vec<Transcript>,
    client: Option<Client>,
    test_dir: TestDir,
    _ports: Claim,
}

/// The command that starts node `n` of an example of the package under test.
pub fn example(name: &str, n: u16) -> Command {
    let mut command = Command::new(built("examples").join(name));
    command.arg(n.to_string());
    command
}

/// Where the examples put the cluster's port of a node.
fn addr(n: u16) -> SocketAddr {
    ([127, 0, 0, 1], 7400 + n).into()
}

/// The authority that the nodes will use, in the place where they look for it.
fn make_authority(data: &Path) -> Authority {
    let dir = data.join("funk/dev-ca");
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o700).create(&dir).unwrap();
    let authority = Authority::new().unwrap();
    let write = |name: &str, text: &str| {
        let mut options = std::fs::OpenOptions::new();
        let file = options.write(true).create_new(true).mode(0o600);
        let mut file = file.open(dir.join(name)).unwrap();
        std::io::Write::write_all(&mut file, text.as_bytes()).unwrap();
    };
    write("ca.pem", authority.certificate_pem());
    write("ca.key", &authority.key_pem());
    authority
}

impl Nodes {
    /// Waits until no other test runs an example. Starts no node.
    pub fn new(name: &str, command: impl Fn(u16) -> Command + Send + Sync + 'static) -> Self {
        let ports = FixedPorts::Defaults.claim();
        let test_dir = TestDir::new(name);
        Self {
            command: Box::new(command),
            dir: test_dir.folder().to_owned(),
            running: BTreeMap::new(),
            output: Vec::new(),
            client: None,
            test_dir,
            _ports: ports,
        }
    }

    /// Starts three nodes, and waits until they share the shards.
    pub async fn start_all(command: fn(u16) -> Command, cluster: &str) -> Self {
        let mut nodes = Self::new(cluster, command);
        let name = NodeId::new("test").unwrap();
        let credentials = make_authority(&nodes.dir.join("data")).client_credentials(&name);
        let any = "127.0.0.1:0".parse().unwrap();
        let transport = QuicTransport::bind(any, credentials.unwrap(), QuicConfig::default());
        let all = (1..=COUNT).map(addr);
        nodes.client =
            Some(Client::start(cluster, name.as_str(), transport.unwrap(), all).unwrap());
        (1..=COUNT).for_each(|n| nodes.spawn(n));
        nodes.settled().await;
        nodes
    }

    /// Starts a node without waiting for it.
    pub fn spawn(&mut self, n: u16) {
        let mut command = (self.command)(n);
        command.current_dir(&self.dir);
        let node = Process::spawn(command, &self.test_dir, &format!("n{n}"));
        self.output
            .extend([node.stdout.clone(), node.stderr.clone()]);
        self.running.insert(n, node);
    }

    /// Starts a node, and waits until it accepts HTTP clients on port 8080 + `n`.
    pub fn start(&mut self, n: u16) {
        self.spawn(n);
        let node = &self.running[&n];
        let connect = || {
            assert!(node.is_running(), "it has exited: {}", node.describe());
            TcpStream::connect(("127.0.0.1", 8080 + n))
        };
        until(connect, Result::is_ok).unwrap();
    }

    pub fn signal(&self, n: u16, signal: Signal) {
        self.running[&n].signal(signal);
    }

    /// Sends SIGTERM, and waits for a successful exit.
    pub fn terminate(&mut self, n: u16) {
        let mut node = self.running.remove(&n).unwrap();
        tokio::task::block_in_place(|| node.terminate());
    }

    /// Sends SIGKILL to all of these before it waits for any.
    pub fn kill(&mut self, nodes: &[u16]) {
        nodes.iter().for_each(|n| self.signal(*n, Signal::KILL));
        self.running.retain(|n, _| !nodes.contains(n));
    }

    /// Everything that the nodes have printed.
    pub fn log(&self) -> String {
        self.output.iter().map(Transcript::text).collect()
    }

    /// Waits until all nodes vote and serve shards, and say so of each other: then the loss of one is borne.
    async fn settled(&self) {
        let begun = Instant::now();
        while !self.are_settled().await {
            assert!(begun.elapsed() < PATIENCE, "the nodes do not settle");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn are_settled(&self) -> bool {
        let client = self.client.as_ref().expect("`start_all` made it");
        for n in 1..=COUNT {
            let Ok(status) = client.status(addr(n)).await else {
                return false;
            };
            let serving = status.members.iter().filter(|member| {
                member.state == MemberState::Alive
                    && matches!(member.role, Role::Leader | Role::Follower)
                    && member.shards > 0
            });
            if serving.count() != usize::from(COUNT) || status.pending.is_some() {
                return false;
            }
        }
        true
    }

    /// A rolling restart and a crash, while others ask.
    pub async fn disturb(&mut self, answers: &Answers) {
        for n in 1..=COUNT {
            answers.go_on().await;
            self.terminate(n);
            answers.go_on().await;
            self.spawn(n);
            self.settled().await;
        }
        answers.go_on().await;
        self.kill(&[2]);
        answers.go_on().await;
        self.spawn(2);
        self.settled().await;
        answers.go_on().await;
    }
}

/// Who gave an answer, and when.
struct Answer {
    begun: Instant,
    ended: Instant,
    owner: String,
    epoch: u64,
}

/// All answers of a run, by shard.
#[derive(Clone, Default)]
pub struct Answers {
    by_shard: Arc<std::sync::Mutex<BTreeMap<String, Vec<Answer>>>>,
    count: Arc<AtomicUsize>,
}

impl Answers {
    /// Notes an answer to a request made at `begun`. `header` returns the headers of the answer.
    pub fn add<'a>(&self, begun: Instant, header: impl Fn(&str) -> &'a str) {
        let answer = Answer {
            begun,
            ended: Instant::now(),
            owner: header("funk-owner").to_owned(),
            epoch: header("funk-epoch").parse().unwrap(),
        };
        let mut shards = self.by_shard.lock().unwrap();
        let shard = shards.entry(header("funk-shard").to_owned());
        shard.or_default().push(answer);
        self.count.fetch_add(1, Ordering::SeqCst);
    }

    pub fn count(&self) -> usize {
        self.count.load(Ordering::SeqCst)
    }

    /// Waits for some more answers.
    async fn go_on(&self) {
        let (begun, before) = (Instant::now(), self.count());
        while self.count.load(Ordering::SeqCst) < before + 100 {
            assert!(begun.elapsed() < PATIENCE, "there are no answers any more");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// No two nodes answered under one token, and none under an earlier one once a later one had answered.
    pub fn check(&self) {
        for (shard, answers) in &*self.by_shard.lock().unwrap() {
            let mut owners = BTreeMap::new();
            let mut ends: Vec<_> = answers.iter().map(|one| (one.ended, one.epoch)).collect();
            ends.sort_unstable();
            let mut newest = 0;
            for (_, epoch) in &mut ends {
                newest = newest.max(*epoch);
                *epoch = newest;
            }
            for answer in answers {
                let owner = owners.entry(answer.epoch).or_insert(&answer.owner);
                assert_eq!(*owner, &answer.owner, "both own shard {shard}");
                let earlier = ends.partition_point(|(ended, _)| *ended < answer.begun);
                let known = earlier.checked_sub(1).map_or(0, |last| ends[last].1);
                assert!(
                    answer.epoch >= known,
                    "{} had lost shard {shard}",
                    answer.owner
                );
            }
        }
    }
}
