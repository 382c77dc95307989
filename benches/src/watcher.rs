//! A node in this process that belongs to the cluster of the processes, sees what they see, and calls them.
//!
//! It replicates the log, so it knows of each new map as soon as any node, but it has no vote and is drained: no shard is here.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use funk::engine::shard_map::ShardMap;
use funk::{CallError, Cluster, MemberState, NodeId, Request, Role, ShardId, Timing};
use funk_quic::{Authority, QuicConfig, QuicTransport};
use tokio::time::{Instant, sleep};

use crate::Failure;
use crate::processes::{Processes, name};

/// The name of the clusters that the program forms without being told another.
const CLUSTER: &str = "funk";
const NAME: &str = "watcher";
/// How many the leader keeps.
const VOTERS: usize = 5;
/// Fifty processes on two processors take their time to find each other.
const PATIENCE: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_millis(1);
/// By which the service of counters says whether a shard is answered.
const GET: &[u8] = b"get";

#[derive(Clone)]
pub(crate) struct Watcher {
    pub(crate) cluster: Cluster,
    names: Arc<[NodeId]>,
}

impl Watcher {
    /// Joins these processes, and returns once they share the shards.
    pub(crate) async fn join(processes: &Processes) -> Result<Self, Failure> {
        let credentials = Authority::for_development()?.node_credentials(&NodeId::new(NAME)?)?;
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let transport = QuicTransport::bind(any, credentials, QuicConfig::default())?;
        let node = Cluster::builder(CLUSTER, NAME).transport(transport);
        let node = node.seeds(processes.seeds()).bootstrap_expect(0);
        // As they have it.
        let node = node.timing(match processes.timing() {
            Some("lan") => Timing::lan(),
            _ => Timing::auto(),
        });
        let cluster = node
            .non_voter()
            .storage(funk::Storage::memory())
            .start()
            .await?;
        let names = (0..processes.len()).map(|node| NodeId::new(&name(node)));
        let watcher = Self {
            cluster,
            names: names.collect::<Result<_, _>>()?,
        };
        if !watcher.cluster.operational(PATIENCE).await {
            return Err("the nodes form no cluster".into());
        }
        watcher.cluster.drain(watcher.cluster.node_id()).await?;
        watcher.settled(None).await?;
        Ok(watcher)
    }

    /// Waits until all nodes, but for one that is dead, have shards, votes and a leader, and nothing moves. Who leads.
    pub(crate) async fn settled(&self, dead: Option<usize>) -> Result<usize, Failure> {
        let begun = Instant::now();
        loop {
            match self.look(dead) {
                Ok(leader) => return Ok(leader),
                Err(missing) if begun.elapsed() > PATIENCE => {
                    return Err(format!("{missing}, after {PATIENCE:?}").into());
                }
                Err(_) => sleep(LOOK).await,
            }
        }
    }

    /// Who leads, or what is missing yet.
    fn look(&self, dead: Option<usize>) -> Result<usize, String> {
        let cluster = &self.cluster;
        let dead = dead.map(|node| &self.names[node]);
        let leader = cluster.leader().filter(|leader| Some(leader) != dead);
        let leader = self
            .names
            .iter()
            .position(|name| Some(name) == leader.as_ref());
        let leader = leader.ok_or("there is no leader")?;
        let map = cluster.shard_map();
        let members = cluster.members();
        for name in self.names.iter().filter(|name| Some(*name) != dead) {
            let alive = members
                .iter()
                .find(|member| member.node == *name && member.state == MemberState::Alive);
            let in_map = map.member(name).map(|member| member.instance.boot);
            if alive.is_none() || alive.map(|member| member.boot) != in_map {
                return Err(format!("{name} has no shards"));
            }
        }
        if cluster.pending_map().is_some() || dead.is_some_and(|dead| map.member(dead).is_some()) {
            return Err("shards are on their way".to_owned());
        }
        // While one is dead its vote is missing.
        let votes = cluster.status().members.into_iter().filter(|member| {
            matches!(member.role, Role::Leader | Role::Follower) && Some(&member.node) != dead
        });
        let (votes, all) = (votes.count(), VOTERS.min(self.names.len()));
        match votes + usize::from(dead.is_some()) < all {
            true => Err(format!("only {votes} nodes vote")),
            false => Ok(leader),
        }
    }

    /// Shards that a node owns.
    pub(crate) fn owned(&self, node: usize) -> Vec<ShardId> {
        let map = self.cluster.shard_map();
        let shards = (0..map.shards()).map(ShardId);
        let is_owned = |shard: &ShardId| owner(&map, *shard) == Some(&self.names[node]);
        shards.filter(is_owned).collect()
    }

    /// Asks the owner of a shard, whoever that is by then, until it answers.
    pub(crate) async fn ask(&self, shard: ShardId) -> Result<(), CallError> {
        let begun = Instant::now();
        loop {
            let left = PATIENCE.saturating_sub(begun.elapsed());
            let request = Request::shard(shard, GET).idempotent().deadline(left);
            match self.cluster.call(request).await {
                // It lost the shard while it answered, and says that this does not count.
                Err(CallError::Service(_)) if !left.is_zero() => sleep(LOOK).await,
                answer => return answer.map(|_| ()),
            }
        }
    }
}

/// Which node has a shard, whatever run of it.
pub(crate) fn owner(map: &ShardMap, shard: ShardId) -> Option<&NodeId> {
    map.owner(shard).map(|owner| &owner.node)
}
