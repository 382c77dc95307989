//! The one address for clients. It relays TCP connections, and so carries every protocol that a proxy does.

use std::sync::Arc;
use std::time::Duration;

use funk_cluster::internal::server::{Port, Socket};
use tokio::io::{AsyncWriteExt, copy, sink, split};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::POLL_INTERVAL;
use super::fleet::Fleet;
use super::node::{Node, State};

/// How long a connection waits while no node serves.
const NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client may keep sending after the proxy has closed. Closing at once could discard the response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// The proxies close idle connections, which ends their relays.
pub(super) async fn serve(mut port: Port, fleet: Arc<Fleet>) {
    for first in (0..fleet.nodes.len()).cycle() {
        let mut client = port.accept().await;
        fleet.used.notify_waiters();
        let fleet = fleet.clone();
        tokio::spawn(async move {
            let Ok((node, proxy)) = timeout(NODE_TIMEOUT, connect(&fleet, first)).await else {
                return;
            };
            let mut state = node.state.subscribe();
            let is_complete = tokio::select! {
                is_complete = relay(&mut client, proxy) => is_complete,
                // Otherwise clients would keep using their pooled connections to it.
                _ = state.wait_for(|state| *state == State::Paused) => false,
            };
            if !is_complete {
                client.abort();
            }
        });
    }
}

async fn connect(fleet: &Fleet, first: usize) -> (&Node, TcpStream) {
    loop {
        for node in fleet.nodes[first..].iter().chain(&fleet.nodes[..first]) {
            if node.state() == State::Running
                && let Ok(proxy) = TcpStream::connect(node.http).await
            {
                return (node, proxy);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether the proxy has closed in order. Unlike `copy_bidirectional`, it delivers the response to a rejected upload.
async fn relay(client: &mut Socket, mut proxy: TcpStream) -> bool {
    let _ = proxy.set_nodelay(true);
    let ((mut from_client, mut to_client), (mut from_proxy, mut to_proxy)) =
        (split(client), proxy.split());
    let upload = async {
        let _ = copy(&mut from_client, &mut to_proxy).await;
        let _ = to_proxy.shutdown().await;
        std::future::pending().await
    };
    let download = tokio::select! {
        download = copy(&mut from_proxy, &mut to_client) => download,
        never = upload => never,
    };
    if download.is_ok() {
        let _ = to_client.shutdown().await;
        let _ = timeout(LINGER_TIMEOUT, copy(&mut from_client, &mut sink())).await;
    }
    download.is_ok()
}
