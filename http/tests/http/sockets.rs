//! WebSockets through real sockets: each room has one owner, whichever node its members come to.

use std::time::Duration;

use axum::Router;
use funk::{Cluster, NodeId};
use funk_http::OWNER;
use funk_quic::{Authority, QuicConfig, QuicTransport};
use futures_util::{SinkExt, StreamExt};
use tokio::net::TcpListener;
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::Message as Said;

use crate::world::PATIENCE;

#[path = "../../examples/chat.rs"]
#[allow(dead_code, unreachable_pub)]
mod chat;

/// Nodes that are connected by QUIC.
pub(crate) async fn clusters(count: usize) -> Vec<Cluster> {
    let authority = Authority::new().unwrap();
    let transports: Vec<_> = (1..=count)
        .map(|n| {
            let name = format!("n{n}");
            let node = NodeId::new(&name).unwrap();
            let credentials = authority.node_credentials(&node).unwrap();
            let any = "127.0.0.1:0".parse().unwrap();
            let transport = QuicTransport::bind(any, credentials, QuicConfig::default());
            (name, transport.unwrap())
        })
        .collect();
    let addrs = |(_, transport): &(_, std::sync::Arc<QuicTransport>)| {
        funk::transport::Transport::local_addr(&**transport)
    };
    let seeds: Vec<_> = transports.iter().map(addrs).collect();
    let mut nodes = Vec::new();
    for (name, transport) in transports {
        let cluster = Cluster::builder("chat", &name)
            .transport(transport)
            .seeds(seeds.clone())
            .bootstrap_expect(count as u16)
            .storage(funk::Storage::memory())
            // The application holds the guards of these sockets, so any expiry would cut them off (rule S6).
            .timing(funk::Timing::wan())
            .start();
        nodes.push(cluster.await.unwrap());
    }
    nodes
}

async fn start(count: usize) -> Vec<(Cluster, std::net::SocketAddr)> {
    let mut nodes = Vec::new();
    for cluster in clusters(count).await {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let app = Router::new().fallback_service(chat::rooms(&cluster));
        tokio::spawn(async move { axum::serve(listener, app).await });
        nodes.push((cluster, addr));
    }
    for (cluster, _) in &nodes {
        assert!(cluster.operational(PATIENCE).await);
    }
    nodes
}

#[tokio::test(flavor = "multi_thread")]
async fn members_meet_in_the_room_whichever_node_they_come_to() {
    let nodes = start(2).await;
    let mut members = Vec::new();
    for (_, addr) in &nodes {
        let stream = tokio::net::TcpStream::connect(addr).await.unwrap();
        let joined = client_async(format!("ws://{addr}/rooms/lobby"), stream).await;
        let (socket, response) = joined.unwrap();
        members.push((socket, response.headers()[OWNER].clone()));
    }
    for speaker in 0..2 {
        let said = Said::text(format!("hello from {speaker}"));
        members[speaker].0.send(said.clone()).await.unwrap();
        for (member, _) in &mut members {
            assert_eq!(member.next().await.unwrap().unwrap(), said);
        }
    }
    let owner = members[0].1.clone();
    assert_eq!(owner, members[1].1);
    let owner = NodeId::new(owner.to_str().unwrap()).unwrap();
    let moved = tokio::spawn({
        let cluster = nodes[0].0.clone();
        async move { cluster.drain(&owner).await }
    });
    for (member, _) in &mut members {
        let goodbye = Said::text("the room moves, come back");
        assert_eq!(member.next().await.unwrap().unwrap(), goodbye);
    }
    let moved = tokio::time::timeout(PATIENCE, moved).await;
    moved.expect("the hand-over hangs").unwrap().unwrap();
    for (cluster, _) in nodes {
        cluster.shutdown(Duration::from_secs(8)).await;
    }
}
