//! The processes of a rollout, which are replaced as an orchestrator does it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use funk::ids::LogIndex;
use funk::{Client, NodeId, NodeStatus};
use funk_quic::{Authority, QuicConfig, QuicTransport};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::sync::watch;

use super::{Case, NODES, Program, SHARDS};
use crate::Failure;
use crate::processes::{free_addresses, own_program, spawn, until};

const PYTHON_PROGRAM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/python/rooms.py");
/// Between the removal of a proxy from the load balancer and its SIGTERM, as with a `preStop` hook.
const DEREGISTRATION: Duration = Duration::from_millis(100);

struct Node {
    process: Child,
    program: Option<Child>,
}

pub(super) struct Fleet {
    case: Case,
    funk: PathBuf,
    /// For each name: the address of the node, which for a proxy is also that of its HTTP port, and that of its program.
    addrs: Vec<[SocketAddr; 2]>,
    running: BTreeMap<usize, Node>,
    pub(super) client: Client,
    /// The nodes to which a load balancer would send requests.
    pub(super) ready: watch::Sender<Arc<[SocketAddr]>>,
    /// How many shards each committed map has moved.
    moved: BTreeMap<LogIndex, usize>,
}

impl Fleet {
    pub(super) async fn start(case: Case, funk: PathBuf) -> Result<Self, Failure> {
        let addrs = free_addresses(NODES * 4).as_chunks().0.to_vec();
        let credentials =
            Authority::for_development()?.client_credentials(&NodeId::new("load")?)?;
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let transport = QuicTransport::bind(any, credentials, QuicConfig::default())?;
        let seeds = addrs
            .iter()
            .take(NODES)
            .map(|addrs: &[SocketAddr; 2]| addrs[0]);
        let client = Client::start("funk", "load", transport, seeds)?;
        let mut fleet = Self {
            case,
            funk,
            addrs,
            running: BTreeMap::new(),
            client,
            ready: watch::Sender::default(),
            moved: BTreeMap::new(),
        };
        for node in 0..NODES {
            fleet.launch(node, 1).await?;
        }
        fleet.settled(true).await?;
        Ok(fleet)
    }

    /// Waits for equal shares, and excludes all earlier moves from the count.
    pub(super) async fn reset_moves(&mut self) -> Result<(), Failure> {
        self.settled(true).await?;
        self.moved.values_mut().for_each(|moved| *moved = 0);
        Ok(())
    }

    async fn launch(&mut self, node: usize, version: u32) -> Result<(), Failure> {
        let [addr, upstream] = self.addrs[node];
        let seeds = if version == 1 {
            (0..NODES).collect()
        } else {
            self.running.keys().copied().collect::<Vec<_>>()
        };
        let seeds: Vec<_> = seeds
            .iter()
            .map(|&seed| self.addrs[seed][0].to_string())
            .collect();
        let founders = if version == 1 { NODES } else { 0 };
        let mut arguments = format!(
            "--name n{node} --listen {addr} --join {} --bootstrap-expect {founders} --shards {SHARDS}",
            seeds.join(",")
        );
        if self.case.has_features {
            arguments += &format!(" --app-version v{version} ");
            arguments += match self.case.program {
                Program::Service => "--service",
                Program::Keeper => "--transfers",
                Program::Python => "--prepare /prepare --export /export --import /import",
            };
        }
        let started = if self.case.program == Program::Python {
            let mut python = Command::new("python3");
            // It prints a trace for every connection that is closed early.
            python.arg(PYTHON_PROGRAM).stderr(Stdio::null());
            let program = Some(spawn(python, &upstream.port().to_string())?);
            until(async || Ok(tokio::net::TcpStream::connect(upstream).await?)).await?;
            let arguments = format!(
                "proxy {arguments} --http {addr} --upstream http://{upstream} --key path:1 \
                 --acquire /acquire --release /release --failover 1"
            );
            Node {
                process: spawn(Command::new(&self.funk), &arguments)?,
                program,
            }
        } else {
            let process = spawn(Command::new(own_program()?), &format!("keeper {arguments}"))?;
            Node {
                process,
                program: None,
            }
        };
        self.running.insert(node, started);
        Ok(())
    }

    fn publish(&self) {
        let ready = self.running.keys().map(|&node| self.addrs[node][0]);
        self.ready.send_replace(ready.collect());
    }

    async fn terminate(&mut self, node: usize) -> Result<(), Failure> {
        let mut node = self.running.remove(&node).ok_or("it does not run")?;
        self.publish();
        tokio::time::sleep(DEREGISTRATION).await;
        let pid = node.process.id().and_then(|id| Pid::from_raw(id as i32));
        kill_process(pid.ok_or("a node has ended")?, Signal::TERM)?;
        node.process.wait().await?;
        if let Some(program) = &mut node.program {
            program.kill().await?;
        }
        Ok(())
    }

    /// Waits for what `/settledz` reports on every node, and optionally for equal shares.
    async fn settled(&mut self, is_balanced: bool) -> Result<(), Failure> {
        let check = async |addr| {
            let status: NodeStatus = self.client.status(addr).await?;
            status.settled()?;
            let has_share = status
                .members
                .iter()
                .filter(|member| member.shards == SHARDS / NODES);
            match !is_balanced || has_share.count() == NODES {
                true => Ok(()),
                false => Err(Failure::from("the shares are not equal")),
            }
        };
        let addrs: Vec<_> = self
            .running
            .keys()
            .map(|&node| self.addrs[node][0])
            .collect();
        for &addr in &addrs {
            until(async || check(addr).await).await?;
        }
        for addr in addrs {
            for change in self.client.history(addr).await? {
                if change.took_ms.is_some() {
                    self.moved.entry(change.map).or_insert(change.moved);
                }
            }
        }
        self.publish();
        Ok(())
    }

    /// Replaces every node, and returns the moves per shard.
    pub(super) async fn roll(&mut self) -> Result<f64, Failure> {
        for node in 0..NODES {
            if self.case.has_surge {
                self.launch(NODES + node, 2).await?;
                self.settled(false).await?;
                self.terminate(node).await?;
            } else {
                self.terminate(node).await?;
                self.launch(node, 2).await?;
            }
            self.settled(node == NODES - 1).await?;
        }
        Ok(self.moved.values().sum::<usize>() as f64 / SHARDS as f64)
    }
}
