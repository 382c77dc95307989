//! Chat rooms over WebSockets. Members come to any node, and meet on the one that owns the room.
//!
//! Start a node with `cargo run -p funk-http --example chat 1`, and others with 2 and 3. Then open a WebSocket to
//! `ws://127.0.0.1:8081/rooms/lobby`, or to port 8082 or 8083.
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::extract::ws::{Message, Utf8Bytes, WebSocket, WebSocketUpgrade};
use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::any;
use axum::serve::ListenerExt;
use funk::{Cluster, NodeId, Storage};
use funk_http::{Shard, ShardLayer, Sharded, key};
use funk_quic::{Authority, QuicConfig, QuicTransport};
use tokio::sync::broadcast;
use tower::Layer;

/// What members who fall behind may miss.
const BACKLOG: usize = 256;

/// The rooms whose members are on this node.
#[derive(Clone, Default)]
struct Rooms(Arc<Mutex<BTreeMap<String, broadcast::Sender<Utf8Bytes>>>>);

impl Rooms {
    fn enter(&self, room: String) -> broadcast::Sender<Utf8Bytes> {
        let mut rooms = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        rooms.retain(|_, room| room.receiver_count() > 0);
        let room = rooms.entry(room);
        room.or_insert_with(|| broadcast::channel(BACKLOG).0)
            .clone()
    }
}

async fn join(
    State(rooms): State<Rooms>,
    Path(room): Path<String>,
    shard: Shard,
    socket: WebSocketUpgrade,
) -> Response {
    let room = rooms.enter(room);
    let heard = room.subscribe();
    socket.on_upgrade(move |socket| chat(socket, shard, room, heard))
}

async fn chat(
    mut socket: WebSocket,
    shard: Shard,
    room: broadcast::Sender<Utf8Bytes>,
    mut heard: broadcast::Receiver<Utf8Bytes>,
) {
    loop {
        tokio::select! {
            said = socket.recv() => match said {
                Some(Ok(Message::Text(text))) => drop(room.send(text)),
                Some(Ok(_)) => {}
                Some(Err(_)) | None => return,
            },
            heard = heard.recv() => if let Ok(text) = heard
                && socket.send(Message::Text(text)).await.is_err()
            {
                return;
            },
            // The room moves to another node. A member who reconnects meets the others there.
            () = shard.draining() => {
                let _ = socket.send(Message::text("the room moves, come back")).await;
                return;
            }
        }
    }
}

/// The rooms as one node serves them.
pub fn rooms(cluster: &Cluster) -> Sharded {
    let rooms = Router::new().route("/rooms/{room}", any(join));
    let layer = ShardLayer::new(cluster.clone(), key::path_segment(1));
    layer.layer(rooms.with_state(Rooms::default()))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let n: u16 = std::env::args().nth(1).map_or(Ok(1), |n| n.parse())?;
    let (name, address) = (format!("n{n}"), |n| ([127, 0, 0, 1], 7400 + n).into());
    let credentials = Authority::for_development()?.node_credentials(&NodeId::new(&name)?)?;
    let transport = QuicTransport::bind(address(n), credentials, QuicConfig::default())?;
    let cluster = Cluster::builder("chat", &name)
        .transport(transport)
        .storage(Storage::dir(format!("data/chat-{name}")))
        .seeds([address(1), address(2), address(3)])
        .bootstrap_expect(u16::from(n == 1)) // The first node forms the cluster, the others join it.
        .start()
        .await?;

    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 8080 + n)).await?;
    let listener = listener.tap_io(|socket| drop(socket.set_nodelay(true)));
    let server = axum::serve(listener, Router::new().fallback_service(rooms(&cluster)));
    let server = server.with_graceful_shutdown(cluster.shutdown_signal()?);
    cluster.run_server(server, Duration::from_secs(8)).await?;
    Ok(())
}
