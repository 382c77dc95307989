//! Nodes of an example as processes of their own, as users run them, and what all their answers must agree on.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use funk::{Client, MemberState, NodeId, Role};
use funk_quic::{Authority, QuicConfig, QuicTransport};
use tokio::sync::{Mutex, MutexGuard};

/// Only a hang takes so long.
const PATIENCE: Duration = Duration::from_secs(60);
const COUNT: u16 = 3;

/// The ports are the same for all.
static PORTS: Mutex<()> = Mutex::const_new(());

/// They end with this.
pub struct Nodes {
    /// Makes the command that starts a node.
    command: fn(u16) -> Command,
    pub dir: PathBuf,
    _ports: MutexGuard<'static, ()>,
    running: BTreeMap<u16, Child>,
    client: Client,
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for node in self.running.values_mut() {
            let _ = node.kill();
            let _ = node.wait();
        }
        let _ = std::fs::remove_dir_all(&self.dir);
    }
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
    /// Three of them, in a folder of their own.
    pub async fn start_all(command: fn(u16) -> Command, cluster: &str) -> Self {
        let ports = PORTS.lock().await;
        let dir = std::env::temp_dir().join(format!("funk-{cluster}-{}", std::process::id()));
        let name = NodeId::new("test").unwrap();
        let credentials = make_authority(&dir.join("data")).client_credentials(&name);
        let any = "127.0.0.1:0".parse().unwrap();
        let transport = QuicTransport::bind(any, credentials.unwrap(), QuicConfig::default());
        let all = (1..=COUNT).map(addr);
        let mut nodes = Self {
            command,
            dir,
            _ports: ports,
            running: BTreeMap::new(),
            client: Client::start(cluster, name.as_str(), transport.unwrap(), all).unwrap(),
        };
        (1..=COUNT).for_each(|n| nodes.start(n));
        nodes.settled().await;
        nodes
    }

    fn start(&mut self, n: u16) {
        let mut command = (self.command)(n);
        command.current_dir(&self.dir);
        command.env("XDG_DATA_HOME", self.dir.join("data"));
        self.running.insert(n, command.spawn().unwrap());
    }

    /// As a process supervisor ends a program.
    async fn end_in_order(&mut self, n: u16) {
        let mut node = self.running.remove(&n).unwrap();
        let sent = Command::new("kill").arg(node.id().to_string()).status();
        assert!(sent.unwrap().success());
        let ended = tokio::task::spawn_blocking(move || node.wait());
        assert!(ended.await.unwrap().unwrap().success());
    }

    fn kill(&mut self, n: u16) {
        let mut node = self.running.remove(&n).unwrap();
        node.kill().unwrap();
        node.wait().unwrap();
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
        for n in 1..=COUNT {
            let Ok(status) = self.client.status(addr(n)).await else {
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
            self.end_in_order(n).await;
            answers.go_on().await;
            self.start(n);
            self.settled().await;
        }
        answers.go_on().await;
        self.kill(2);
        answers.go_on().await;
        self.start(2);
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
