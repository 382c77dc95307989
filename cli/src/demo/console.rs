//! `funk demo --console`: runs the cluster until Ctrl-C, with a page whose buttons inject faults.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use funk::{Cluster, Cordon, NodeId};
use funk_cluster::internal::server::{Limits, Port};
use funk_cluster::internal::web::listen;
use funk_http::internal::{Stage, console};
use tokio::sync::{Mutex, mpsc};

use super::fleet::{Callers, Fleet, LiveNode};
use super::load::{Load, Requests};
use super::measure::ledger::Ledger;
use super::measure::windows::Windows;
use super::options::Options;
use crate::arguments::HostPort;
use crate::failure::Failure;

const FORMATION_POLL_INTERVAL: Duration = Duration::from_millis(20);

const KILL: &str = "kill";
const RESTART: &str = "restart";
const DRAIN: &str = "drain";
const UNCORDON: &str = "end drain";
const START: &str = "start";
const UPGRADE: &str = "upgrade all";
/// Pause after each node of an upgrade, so that people can follow it.
const UPGRADE_PAUSE: Duration = Duration::from_secs(1);

/// The nodes, as the page sees them.
struct DemoStage {
    names: Vec<NodeId>,
    callers: Callers,
    acts: mpsc::UnboundedSender<(NodeId, &'static str)>,
}

impl Stage for DemoStage {
    fn cluster(&self) -> Option<Cluster> {
        self.callers.choose(0).map(|live| live.cluster.clone())
    }

    fn acts(&self) -> BTreeMap<NodeId, Vec<&'static str>> {
        let drained = self
            .cluster()
            .map(|cluster| cluster.members())
            .unwrap_or_default();
        let is_drained = |name: &NodeId| {
            let mut members = drained.iter();
            members.any(|member| member.node == *name && member.cordon == Some(Cordon::Drained))
        };
        let acts = |name: &NodeId| match (self.callers.runs(name), is_drained(name)) {
            (false, _) => vec![START],
            (true, false) => vec![KILL, RESTART, DRAIN],
            (true, true) => vec![KILL, RESTART, UNCORDON],
        };
        let mut all: BTreeMap<_, _> = self
            .names
            .iter()
            .map(|name| (name.clone(), acts(name)))
            .collect();
        if let Some(mut first) = all
            .first_entry()
            .filter(|_| self.names.iter().all(|name| self.callers.runs(name)))
        {
            first.get_mut().push(UPGRADE);
        }
        all
    }

    fn act(&self, node: &str, act: &str) {
        let known = [KILL, RESTART, DRAIN, UNCORDON, START, UPGRADE];
        let act = known.into_iter().find(|known| *known == act);
        let node = self.names.iter().find(|name| name.as_str() == node);
        if let (Some(node), Some(act)) = (node, act) {
            // The receiver is gone when the demo stops.
            let _ = self.acts.send((node.clone(), act));
        }
    }
}

/// Runs until it is dropped.
pub(crate) async fn run(options: &Options, host_port: &HostPort) -> Result<u8, Failure> {
    let (listener, address) = listen("--console", host_port).await?;
    let ledger = Arc::new(Ledger::new(options.shards));
    let fleet = Fleet::start(options, ledger)
        .await
        .map_err(Failure::error)?;
    let callers = fleet.callers();
    let (acts, mut asked) = mpsc::unbounded_channel();
    let arena = DemoStage {
        names: fleet
            .live()
            .iter()
            .map(|live| live.name().clone())
            .collect(),
        callers: callers.clone(),
        acts,
    };
    crate::write_out([format!(
        "open http://{address}/console to see {} nodes and to kill some; Ctrl-C ends the demo",
        options.nodes
    )])?;
    // In a task, so that the page and its buttons work while the cluster forms. The finished task keeps the load.
    let _load = tokio::spawn(start_load(options.clone(), callers));
    let routes = console(Arc::new(arena));
    tokio::spawn(Port::new(listener, Limits::of_console()).serve(routes));
    let fleet = Arc::new(Mutex::new(fleet));
    while let Some((node, act)) = asked.recv().await {
        let fleet = fleet.clone();
        tokio::spawn(async move {
            if let Err(error) = execute(&fleet, &node, act).await {
                crate::output::errln!("funk demo: {act} {node}: {}", error.message);
            }
        });
    }
    Ok(0)
}

/// Starts the load once the cluster has formed. On a busy machine that can take longer than a call's deadline, and the page would
/// count every earlier call as failed.
async fn start_load(options: Options, callers: Callers) -> Load {
    let has_map = |live: Arc<LiveNode>| live.cluster.shard_map().shards() != 0;
    while !callers.choose(0).is_some_and(has_map) {
        tokio::time::sleep(FORMATION_POLL_INTERVAL).await;
    }
    let requests = Requests::new(&options, callers, Arc::new(Windows::default()));
    Load::start(Arc::new(requests), options.rate, options.seed)
}

async fn restart(fleet: &Mutex<Fleet>, node: &NodeId) -> Result<(), Failure> {
    let leaves = fleet.lock().await.leave(node);
    if let Some(leaves) = leaves {
        leaves.await;
        let restarted = fleet.lock().await.restart(node).await;
        restarted.map_err(Failure::error)?;
    }
    Ok(())
}

async fn execute(fleet: &Mutex<Fleet>, node: &NodeId, act: &str) -> Result<(), Failure> {
    match act {
        KILL => {
            let cut = fleet.lock().await.cut(node);
            if let Some(cut) = cut {
                cut.await;
            }
        }
        RESTART => restart(fleet, node).await?,
        UPGRADE => {
            // A second click must not stop two nodes at once.
            static UPGRADING: Mutex<()> = Mutex::const_new(());
            let Ok(_upgrading) = UPGRADING.try_lock() else {
                return Ok(());
            };
            let nodes = fleet.lock().await.raise_version();
            for node in nodes {
                restart(fleet, &node).await?;
                while !fleet.lock().await.is_ready() {
                    tokio::time::sleep(FORMATION_POLL_INTERVAL).await;
                }
                tokio::time::sleep(UPGRADE_PAUSE).await;
            }
        }
        START => {
            let mut fleet = fleet.lock().await;
            if fleet.live().iter().all(|live| live.name() != node) {
                fleet.restart(node).await.map_err(Failure::error)?;
            }
        }
        _ => {
            let live = fleet.lock().await.live();
            let Some(live) = live.first() else {
                return Ok(());
            };
            let done = match act {
                DRAIN => live.cluster.drain(node).await,
                _ => live.cluster.uncordon(node).await,
            };
            done.map_err(Failure::error)?;
        }
    }
    Ok(())
}
