//! Many peers that connect at once.

use std::time::Duration;

use bytes::Bytes;
use funk::runtime::Environment;
use funk::transport::{LocalNode, PeerKind, Transport};
use funk_quic::{Authority, ClientPort, QuicConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UdpSocket;

use crate::common::{Behaviour, Node, Raw, id, local, loopback, soon};

/// The bits of a QUIC packet's first byte that say it has a long header, and of which type (RFC 9000, 17.2).
const TYPE_BITS: u8 = 0xb0;
const RETRY: u8 = 0xb0;

/// The first packet of a real handshake.
async fn first_packet(raw: &Raw) -> Bytes {
    let trap = UdpSocket::bind(loopback()).await.unwrap();
    let mut packet = vec![0; 2_000];
    tokio::select! {
        length = trap.recv(&mut packet) => packet.truncate(length.unwrap()),
        _ = raw.dial(trap.local_addr().unwrap()) => unreachable!("nobody answers"),
    }
    packet.into()
}

#[tokio::test]
async fn addresses_that_never_answer_get_retries_and_keep_no_peer_out() {
    let authority = Authority::new().unwrap();
    let config = QuicConfig {
        // No slot is freed while the test runs.
        connect_timeout: Duration::from_secs(600),
        idle_timeout: Duration::from_secs(600),
        ..QuicConfig::default()
    };
    let credentials = authority.node_credentials(&id("busy")).unwrap();
    let mut node = Node::with(credentials, "busy", 1, "test", config);
    let raw = Raw::new(None, Behaviour::default());
    // Kept, so that no port is used twice.
    let mut silent = Vec::new();
    let mut retries = 0;
    // More than there are slots.
    for _ in 0..300 {
        let socket = UdpSocket::bind(loopback()).await.unwrap();
        let packet = first_packet(&raw).await;
        socket.send_to(&packet, node.addr()).await.unwrap();
        let mut answer = [0; 2_000];
        soon(socket.recv(&mut answer)).await.unwrap();
        retries += usize::from(answer[0] & TYPE_BITS == RETRY);
        silent.push(socket);
    }
    assert_eq!(silent.len() - retries, 64, "slots that they hold");
    Node::start(&authority, "real", 1).exchange(&mut node).await;
}

/// Everything runs on one thread, so the number of handshakes that complete during one round trip says how long an established
/// connection waits for them, on a machine of any speed.
#[tokio::test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
async fn a_burst_of_connections_leaves_turns_to_established_ones() {
    const BURST: usize = 2_000;
    let authority = Authority::new().unwrap();
    let mut node = Node::start(&authority, "busy", 1);
    let peer = Node::start(&authority, "peer", 1);
    let (mut ours, mut theirs) = peer.exchange(&mut node).await;
    let credentials = authority.client_credentials(&id("app")).unwrap();
    let ports = [(); 20].map(|()| ClientPort::bind(loopback()).unwrap());
    let clients: Vec<_> = (0..BURST)
        .map(|n| {
            let client =
                ports[n % ports.len()].transport(credentials.clone(), QuicConfig::default());
            let local = LocalNode {
                kind: PeerKind::Client,
                ..local("test", "app", n as u64)
            };
            let incoming = client.start(local).unwrap();
            (client, incoming)
        })
        .collect();
    let environment = Environment::current();
    let mut dials = Vec::new();
    for (client, _) in &clients {
        let (client, to) = (client.clone(), node.to());
        dials.push(environment.spawn(async move {
            while client.open_stream(&to).await.is_err() {
                Environment::current()
                    .sleep(Duration::from_millis(50))
                    .await;
            }
        }));
    }
    let (mut connected, mut most) = (0, 0);
    while !dials.iter().all(|dial| dial.is_finished()) {
        soon(async {
            ours.send.write_u8(0).await.unwrap();
            theirs.recv.read_u8().await.unwrap();
            theirs.send.write_u8(0).await.unwrap();
            ours.recv.read_u8().await.unwrap();
        })
        .await;
        let before = std::mem::replace(&mut connected, node.transport.connections());
        most = most.max(connected.saturating_sub(before));
    }
    println!("at most {most} handshakes completed during one round trip");
    assert!(most <= BURST / 10, "{most}");
}
