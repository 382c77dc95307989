//! Rule B3 on a whole node, whose first leader is mocked.

use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;

use super::overtaken::{Follower, id};
use super::trust::peer;
use super::*;
use crate::NodeState;
use crate::raft::types::LogEntry;
use crate::transport::memory::MemoryNetwork;

/// Starts node `n` of two. Only the first may form a cluster.
async fn start(network: &MemoryNetwork, n: u64) -> crate::Cluster {
    let builder = crate::Cluster::builder("test", name(n).as_str())
        .transport(network.transport_at(addr(n)).unwrap())
        .storage(crate::Storage::memory())
        .seeds([addr(2), addr(3)])
        .bootstrap_expect(u16::from(n == 2));
    let environment = Environment::simulated(n, 1.0, Duration::ZERO);
    environment.scope(builder.start()).await.unwrap()
}

#[test]
fn b3_an_empty_log_that_has_followed_another_cluster_gives_way() {
    let unconnected = LogEntry {
        log_id: id(2),
        payload: EntryPayload::Blank,
    };
    for entries in [vec![], vec![unconnected]] {
        simulate(async {
            let network = MemoryNetwork::new();
            let joiner = start(&network, 3).await;
            let raft = joiner.node().raft.load_full().unwrap();
            assert!(raft.accept(CLUSTER));
            let request = Request {
                cluster: CLUSTER,
                from: Follower::leader(),
                to: raft.0.me.clone(),
                call: Call::Append(AppendEntriesRequest {
                    vote: Follower::vote(),
                    prev_log_id: Some(id(1)),
                    entries,
                    leader_commit: None,
                }),
            };
            let leader = peer(1);
            let reply = raft.handle_rpc(&leader, request.encode());
            let reply = Reply::decode(&joiner.environment().scope(reply).await).unwrap();
            assert!(matches!(reply, Reply::Append(_)), "{reply:?}");
            assert!(raft.found().is_none(), "the log is still empty");

            let founder = start(&network, 2).await;
            let joined = async {
                while joiner.state() != NodeState::Operational {
                    tokio::time::sleep(10 * MS).await;
                }
            };
            let joined = tokio::time::timeout(Duration::from_secs(20), joined).await;
            joined.expect("it joins the cluster that forms");
            assert_eq!(joiner.cluster_id(), founder.cluster_id());
            let store = joiner.node().raft.load_full().unwrap().0.me.store;
            assert_ne!(store, request.to.store, "it is another raft member");
        });
    }
}
