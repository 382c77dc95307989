//! The equivalents of the Go package `funk` of clusterfunk, on three nodes in one process. The comments name the originals.
//!
//! Run it with `cargo run --example clusterfunk`. `docs/learning/coming-from-clusterfunk.md` has the whole list.

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use funk::log::LogMessage;
use funk::transport::Transport;
use funk::transport::memory::MemoryNetwork;
use funk::versions::VersionRange;
use funk::{
    Applied, Cluster, Event, LivenessChecker, Notice, Order, ReplicatedState, RestoreError,
    Storage, Timing,
};
use tokio::net::{TcpListener, TcpStream};

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

const TIMEOUT: Duration = Duration::from_secs(30);

/// `RaftNode.Apply`, `Snapshot` and `Restore`: the latest entry.
#[derive(Default)]
struct Latest(Bytes);

impl ReplicatedState for Latest {
    fn apply(&mut self, entry: Applied<'_>) -> Bytes {
        std::mem::replace(&mut self.0, Bytes::copy_from_slice(entry.bytes))
    }

    fn snapshot(&self) -> Bytes {
        self.0.clone()
    }

    fn restore(&mut self, snapshot: Bytes) -> std::result::Result<(), RestoreError> {
        self.0 = snapshot;
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result {
    let nodes = start().await?;
    gossip(&nodes[0], &nodes[1]).await?;
    log(&nodes[0]).await?;
    liveness(&nodes[0], &nodes[1]).await?;
    operate(&nodes[0], &nodes[2]).await?;
    for node in &nodes {
        // `Cluster.Stop`
        node.shutdown(Duration::from_secs(8)).await;
    }
    Ok(())
}

async fn start() -> Result<Vec<Cluster>> {
    // In production each process has one node, and a `funk_quic::QuicTransport`.
    let network = MemoryNetwork::new();
    let transports = [(); 3].map(|()| network.transport());
    let seeds = transports
        .each_ref()
        .map(|transport| transport.local_addr());
    let mut nodes = Vec::new();
    for (name, transport) in ["n1", "n2", "n3"].into_iter().zip(transports) {
        let builder = Cluster::builder("demo", name) // `NewCluster`, `Parameters.Name`, `NodeID`
            .transport(transport) // `Raft.RaftEndpoint`, `Serf.Endpoint`
            .seeds(seeds) // `Serf.JoinAddress`
            .bootstrap_expect(3) // `Raft.Bootstrap`
            .storage(Storage::memory()) // `Raft.DiskStore` is `Storage::dir(path)`
            .shards(64) // `ShardMap.Init`
            .timing(Timing {
                ping: Duration::from_millis(20),         // `LivenessInterval`
                dead_after: Duration::from_millis(120),  // that, times `LivenessRetries`
                ack_timeout: Duration::from_millis(500), // `AckTimeout`
                ..Timing::auto()
            })
            .state(Latest::default());
        nodes.push(builder.start().await?); // `Cluster.Start`
    }
    for node in &nodes {
        assert!(node.operational(TIMEOUT).await);
        // `Cluster.NodeID`, `Name`, `Role`, `State`, `Leader`, `Nodes`
        let (id, name, role, state) = (node.node_id(), node.name(), node.role(), node.state());
        let (leader, all) = (node.leader(), node.nodes());
        println!("{id} of {name}: {role}, {state}; the leader is {leader:?} among {all:?}");
    }
    Ok(nodes)
}

async fn gossip(node: &Cluster, peer: &Cluster) -> Result {
    let mut events = node.events(); // `Cluster.Events`, `SerfNode.Events`, `RaftNode.Events`
    peer.set_tag("rack", Some("r7")).await?; // `SerfNode.SetTag`, `PublishTags`
    loop {
        // `SerfNode.Nodes`, `SerfMember`
        let members = node.members();
        if let Some(member) = members.iter().find(|m| m.tags.get("rack").is_some()) {
            println!("{} is {}: {:?}", member.node, member.state, member.tags);
            return Ok(());
        }
        match events.next().await.ok_or("the node has stopped")? {
            Notice::Event(Event::NodeUpdated(peer)) => println!("{peer} was updated"), // `SerfNodeUpdated`
            Notice::Event(event) => println!("{event}"),
            Notice::Missed(count) => println!("{count} events were dropped"),
        }
    }
}

async fn log(node: &Cluster) -> Result {
    let index = node.propose("hello").await?.index; // `RaftNode.AppendLogEntry`
    let page = node.log_messages(index)?; // `RaftNode.GetLogMessages`
    let entry = &page.entries[0];
    assert_eq!(entry.proposed(), Some(&b"hello"[..]));

    let bytes = entry.message.encode(); // `LogMessage.MarshalBinary`
    let message = LogMessage::decode(&bytes, VersionRange::SPOKEN)?; // `UnmarshalBinary`
    println!("entry {index} is {message:?}");
    Ok(())
}

async fn liveness(node: &Cluster, peer: &Cluster) -> Result {
    let server = TcpListener::bind("127.0.0.1:0").await?; // `NewLivenessClient`
    let addr = server.local_addr()?.to_string();
    peer.set_endpoint("http", &addr).await?; // `Cluster.SetEndpoint`
    node.endpoints("http").next().await;
    let endpoint = node.endpoint(peer.node_id(), "http"); // `Cluster.GetEndpoint`

    // `NewLivenessChecker`, `Add`
    let connects = |endpoint| async { TcpStream::connect(endpoint).await.is_ok() };
    let mut checker = LivenessChecker::new(Duration::from_millis(150), 3, connects);
    checker.add(peer.node_id().as_str(), &endpoint.ok_or("no endpoint")?);
    println!("{:?}", checker.next().await); // `AliveEvents`
    drop(server);
    println!("{:?}", checker.next().await); // `DeadEvents`
    Ok(())
}

async fn operate(node: &Cluster, peer: &Cluster) -> Result {
    node.drain(peer.node_id()).await?; // `RaftNode.DisableNode`
    println!("shards per owner: {:?}", node.shard_map().counts());
    node.uncordon(peer.node_id()).await?; // `RaftNode.EnableNode`
    node.order(Order::StepDown { to: None }).await?; // `RaftNode.StepDown`

    let removed = peer.node_id().clone();
    node.order(Order::Remove { node: removed }).await?; // `RaftNode.RemoveClusterNode`
    peer.ended().await;
    println!("{} was removed, and has stopped", peer.node_id());
    Ok(())
}
