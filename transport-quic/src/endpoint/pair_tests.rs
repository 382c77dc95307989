//! Two endpoints on loopback, seen from inside: how many connections there are, and which one is kept.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::ids::{BootId, ClusterName, PeerAddr};
use funk::runtime::Environment;
use funk::transport::{Incoming, LocalNode, PeerKind, Stream, Transport};
use funk::{Instance, NodeId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

use crate::api::config::LARGEST_PACKET_BYTES;
use crate::certificates::tls::Tls;
use crate::connection::congestion::max_window;
use crate::connection::link::Sent;
use crate::endpoint::connections::Origin;
use crate::{Authority, QuicConfig, QuicTransport};

/// Ends what would hang; no test measures time.
const HANG: Duration = Duration::from_secs(60);

struct Node {
    transport: Arc<QuicTransport>,
    incoming: mpsc::Receiver<Incoming>,
    name: NodeId,
}

impl Node {
    fn start(authority: &Authority, name: &str, idle_timeout: Duration) -> Self {
        let name = NodeId::new(name).unwrap();
        let config = QuicConfig {
            idle_timeout,
            ..QuicConfig::default()
        };
        let credentials = authority.node_credentials(&name).unwrap();
        let addr = "127.0.0.1:0".parse().unwrap();
        let transport = QuicTransport::bind(addr, credentials, config).unwrap();
        let local = LocalNode {
            versions: funk::versions::VersionRange::SPOKEN,
            cluster: ClusterName::new("test").unwrap(),
            instance: Instance {
                node: name.clone(),
                boot: BootId(1),
            },
            kind: PeerKind::Node,
        };
        let incoming = transport.start(local).unwrap();
        Self {
            transport,
            incoming,
            name,
        }
    }

    fn to(&self) -> PeerAddr {
        PeerAddr {
            node: Some(self.name.clone()),
            addr: self.transport.local_addr(),
        }
    }

    async fn open(&self, to: &PeerAddr) -> Stream {
        let mut stream = self.transport.open_stream(to).await.unwrap().1;
        stream.send.write_all(b"x").await.unwrap();
        stream
    }

    async fn accept(&mut self) -> Stream {
        loop {
            match self.incoming.recv().await.unwrap() {
                Incoming::Stream { mut stream, .. } => {
                    stream.recv.read_exact(&mut [0]).await.unwrap();
                    return stream;
                }
                Incoming::Datagram { .. } | Incoming::Superseded { .. } => {}
            }
        }
    }

    /// The connection that is kept with a peer.
    fn kept(&self, peer: &Node) -> Option<Origin> {
        let kept = self.transport.endpoint().kept(&peer.to());
        kept.map(|link| link.origin)
    }

    /// Connections as quinn counts them, those that are being closed included.
    fn connections(&self) -> usize {
        self.transport.endpoint().open_connections()
    }
}

async fn soon<F: Future>(future: F) -> F::Output {
    let done = Environment::current().timeout(HANG, future).await;
    done.expect("hung")
}

async fn eventually(mut holds: impl FnMut() -> bool) {
    soon(async {
        while !holds() {
            Environment::current().sleep(Duration::from_millis(2)).await;
        }
    })
    .await;
}

/// Two nodes, and their ends of a stream that the first has opened.
async fn pair_with_stream(idle: Duration) -> (Node, Node, Stream, Stream) {
    let authority = Authority::new().unwrap();
    let a = Node::start(&authority, "a", idle);
    let mut b = Node::start(&authority, "b", idle);
    let to_b = b.to();
    let (opened, accepted) = soon(async { tokio::join!(a.open(&to_b), b.accept()) }).await;
    (a, b, opened, accepted)
}

async fn answer(from: &mut Stream, to: &mut Stream) {
    soon(async {
        from.send.write_all(b"y").await.unwrap();
        to.recv.read_exact(&mut [0]).await.unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simultaneous_dials_converge_on_the_connection_of_the_smaller_name() {
    const ROUNDS: usize = 40;
    const MAX_ROUNDS: usize = 1_000;
    let authority = Authority::new().unwrap();
    let mut really_simultaneous = 0;
    for round in 0..MAX_ROUNDS {
        // On a busy machine fewer dials overlap, so it takes more rounds.
        if round >= ROUNDS && really_simultaneous > ROUNDS / 4 {
            break;
        }
        let idle = Duration::from_secs(1);
        let mut a = Node::start(&authority, "a", idle);
        let mut b = Node::start(&authority, "b", idle);
        let (to_a, to_b) = (a.to(), b.to());
        // Two tasks, so that neither side hears of the other's dial before it has begun its own.
        let (mut from_a, mut from_b) =
            soon(async { tokio::join!(a.open(&to_b), b.open(&to_a)) }).await;
        let (mut at_b, mut at_a) = soon(async { tokio::join!(b.accept(), a.accept()) }).await;
        let both = a.connections() == 2;
        really_simultaneous += usize::from(both);
        if both {
            let of_a = |dialed_here| {
                Some(Origin {
                    dialed_here,
                    dial: 1,
                })
            };
            eventually(|| a.kept(&b) == of_a(true) && b.kept(&a) == of_a(false)).await;
        }
        // What was opened before the choice was made still works: in both directions, on either connection.
        answer(&mut at_b, &mut from_a).await;
        answer(&mut at_a, &mut from_b).await;
        answer(&mut from_a, &mut at_b).await;
        answer(&mut from_b, &mut at_a).await;
        drop((from_a, from_b, at_a, at_b));
        // With traffic on the kept one only, the other one goes.
        let spares_gone = || {
            a.transport.send_datagram(&to_b, Bytes::from_static(b"."));
            b.transport.send_datagram(&to_a, Bytes::from_static(b"."));
            a.connections() == 1 && b.connections() == 1
        };
        if round % 20 == 0 {
            eventually(spares_gone).await;
            let (mut opened, mut accepted) =
                soon(async { tokio::join!(a.open(&to_b), b.accept()) }).await;
            answer(&mut accepted, &mut opened).await;
        }
        for node in [&a, &b] {
            let counters = node.transport.counters();
            assert_eq!((counters.refused, counters.closed_by_peer), (0, 0));
        }
        a.transport.abort();
        b.transport.abort();
    }
    assert!(
        really_simultaneous > ROUNDS / 4,
        "only {really_simultaneous} of {MAX_ROUNDS} rounds had two dials"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_without_use_ends_silently_and_is_made_again() {
    let authority = Authority::new().unwrap();
    let idle = Duration::from_millis(500);
    let mut a = Node::start(&authority, "a", idle);
    let mut b = Node::start(&authority, "b", idle);
    let (to_a, to_b) = (a.to(), b.to());
    for _ in 0..2 {
        let (mut opened, mut accepted) =
            soon(async { tokio::join!(a.open(&to_b), b.accept()) }).await;
        answer(&mut accepted, &mut opened).await;
        drop((opened, accepted));
        eventually(|| a.connections() == 0 && b.connections() == 0).await;
        assert_eq!((a.kept(&b), b.kept(&a)), (None, None));
        let (mut opened, mut accepted) =
            soon(async { tokio::join!(b.open(&to_a), a.accept()) }).await;
        answer(&mut accepted, &mut opened).await;
        drop((opened, accepted));
        eventually(|| a.connections() == 0 && b.connections() == 0).await;
    }
    for node in [&a, &b] {
        let counters = node.transport.counters();
        assert_eq!((counters.refused, counters.closed_by_peer), (0, 0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_datagram_keeps_its_connection_open_for_a_while() {
    let authority = Authority::new().unwrap();
    let idle = Duration::from_secs(1);
    let a = Node::start(&authority, "a", idle);
    let mut b = Node::start(&authority, "b", idle);
    a.transport.send_datagram(&b.to(), Bytes::from_static(b"."));
    soon(b.incoming.recv()).await.unwrap();
    let link = b.transport.endpoint().kept(&a.to()).unwrap();
    soon(link.quic.closed()).await;
    // Nine, unless the machine stalls.
    let probes = link.quic.stats().frame_rx.datagram - 1;
    assert!((1..=9).contains(&probes), "{probes}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropping_a_transport_closes_its_connections_and_frees_its_port() {
    let authority = Authority::new().unwrap();
    let idle = Duration::from_secs(3_600);
    let a = Node::start(&authority, "a", idle);
    let mut b = Node::start(&authority, "b", idle);
    let (to_b, addr) = (b.to(), a.transport.local_addr());
    let (opened, mut accepted) = soon(async { tokio::join!(a.open(&to_b), b.accept()) }).await;
    drop((a, opened));
    let end = soon(accepted.recv.read(&mut [0])).await;
    assert!(end.is_err(), "{end:?}");
    eventually(|| std::net::UdpSocket::bind(addr).is_ok()).await;
}

/// The peer stands still and acknowledges nothing, until the congestion window is full.
#[test]
fn a_peer_hears_of_the_end_however_much_is_on_its_way_to_it() {
    let ours = tokio::runtime::Builder::new_multi_thread();
    let theirs = tokio::runtime::Builder::new_current_thread();
    let [ours, theirs] = [ours, theirs].map(|mut runtime| runtime.enable_all().build().unwrap());
    let authority = Authority::new().unwrap();
    let idle = Duration::from_secs(3_600);
    let start =
        |runtime: &Runtime, name| runtime.block_on(async { Node::start(&authority, name, idle) });
    let (a, mut b) = (start(&ours, "a"), start(&theirs, "b"));
    let to_b = b.to();
    let opening = ours.spawn(async move { (a.open(&to_b).await, a) });
    let mut accepted = theirs.block_on(soon(b.accept()));
    let (mut opened, a) = theirs.block_on(soon(opening)).unwrap();
    // From here on nobody polls the peer.
    ours.block_on(async {
        let link = a.transport.endpoint().kept(&b.to()).unwrap();
        soon(opened.send.write_all(&[7; 1 << 20])).await.unwrap();
        // Datagrams pile up only when the window's reserve is used, too.
        let datagram = Bytes::from_static(&[7; 1_000]);
        eventually(|| matches!(link.send_datagram(&datagram), Sent::Full)).await;
        soon(a.transport.close()).await;
    });
    theirs.block_on(async {
        let end = soon(accepted.recv.read_to_end(&mut Vec::new())).await;
        assert!(end.is_err(), "{end:?}");
        eventually(|| b.transport.counters().closed_by_peer == 1).await;
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_stream_keeps_its_connection_alive_however_silent_it_is() {
    let idle = Duration::from_secs(1);
    let (_a, mut b, mut opened, mut accepted) = pair_with_stream(idle).await;
    Environment::current().sleep(idle * 3).await;
    answer(&mut accepted, &mut opened).await;
    assert!(
        b.incoming.try_recv().is_err(),
        "what keeps it alive is not delivered"
    );
}

/// Each may fill its own window, and together they would fill that of the connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_messages_that_nobody_reads_leave_room_for_small_ones() {
    const LARGE: usize = 8 << 20;
    let authority = Authority::new().unwrap();
    let idle = Duration::from_secs(60);
    let a = Node::start(&authority, "a", idle);
    let mut b = Node::start(&authority, "b", idle);
    let to_b = b.to();
    let environment = Environment::current();
    let mut unread = Vec::new();
    for _ in 0..20 {
        let opened = soon(a.transport.open_stream_for_call(&to_b)).await;
        let mut stream = opened.unwrap().1;
        soon(stream.send.write_all(b"x")).await.unwrap();
        unread.push(soon(b.accept()).await);
        environment.spawn(async move {
            stream.send.write_all(&vec![7; LARGE]).await.unwrap();
            stream.send.shutdown().await.unwrap();
            // Until the peer has read it.
            let _ = stream.recv.read(&mut [0]).await;
        });
    }
    for _ in 0..100 {
        let (mut opened, mut accepted) =
            soon(async { tokio::join!(a.open(&to_b), b.accept()) }).await;
        answer(&mut accepted, &mut opened).await;
    }
    // Whoever is read makes room for the next one.
    let read_all = |mut stream: Stream| async move {
        let mut message = Vec::new();
        stream.recv.read_to_end(&mut message).await.unwrap();
        message.len()
    };
    let read: Vec<_> = unread
        .into_iter()
        .map(|stream| environment.spawn(read_all(stream)))
        .collect();
    for message in read {
        assert_eq!(soon(message).await.unwrap(), LARGE);
    }
}

#[tokio::test]
async fn a_long_transfer_does_not_grow_the_window_beyond_what_the_path_needs() {
    let (a, b, mut opened, mut accepted) = pair_with_stream(Duration::from_secs(60)).await;
    for _ in 0..100 {
        answer(&mut opened, &mut accepted).await;
    }
    let link = a.transport.endpoint().kept(&b.to()).unwrap();
    let before = link.quic.stats().path;
    let (message, mut received) = (vec![7; 2 << 20], vec![0; 2 << 20]);
    let (mut largest, mut with_reserve) = (0, 0);
    for _ in 0..16 {
        let (write, read) = (
            opened.send.write_all(&message),
            accepted.recv.read_exact(&mut received),
        );
        soon(async { tokio::try_join!(write, read) }).await.unwrap();
        largest = largest.max(link.quic.congestion_state().metrics().congestion_window);
        with_reserve = with_reserve.max(link.quic.stats().path.cwnd);
    }
    // The shortest round trip can only have become shorter.
    let cap = max_window(before.min_rtt);
    assert!(largest <= cap, "{largest} bytes");
    assert!(with_reserve <= cap + cap / 2, "{with_reserve} bytes");
}

/// The clock is paused, so it advances only when both ends wait for a timer.
#[tokio::test(start_paused = true)]
async fn two_ends_that_fill_their_windows_at_once_do_not_wait_for_a_timeout() {
    // Several times the first window, and little enough for the smallest socket buffers.
    const BYTES: usize = 96 << 10;
    let (_a, _b, mut opened, mut accepted) = pair_with_stream(Duration::from_secs(60)).await;
    // Until nothing is left to acknowledge.
    Environment::current().sleep(Duration::from_secs(1)).await;
    let exchange = async |stream: &mut Stream| {
        stream.send.write_all(&[7; BYTES]).await.unwrap();
        stream.recv.read_exact(&mut vec![0; BYTES]).await.unwrap();
    };
    let began = Environment::current().instant();
    soon(async { tokio::join!(exchange(&mut opened), exchange(&mut accepted)) }).await;
    assert_eq!(Environment::current().instant() - began, Duration::ZERO);
}

#[tokio::test]
async fn both_ends_find_the_packet_size_of_loopback_without_a_search() {
    let (a, b, _opened, _accepted) = pair_with_stream(Duration::from_secs(60)).await;
    for (own, peer) in [(&a, &b), (&b, &a)] {
        let link = own.transport.endpoint().kept(&peer.to()).unwrap();
        let path = || link.quic.stats().path;
        eventually(|| path().current_mtu == LARGEST_PACKET_BYTES).await;
        assert_eq!(path().sent_plpmtud_probes - path().lost_plpmtud_probes, 1);
    }
}

/// Without the search, a network with an MTU of 1,500 would carry packets of only 1,200 bytes.
#[test]
fn any_other_address_gets_the_search() {
    let name = NodeId::new("a").unwrap();
    let credentials = Authority::new().unwrap().node_credentials(&name).unwrap();
    let tls = Tls::new(credentials, &QuicConfig::default()).unwrap();
    for (peer, searches) in [
        ("192.0.2.1:1", true),
        ("[2001:db8::1]:1", true),
        ("[::1]:1", false),
        ("[::ffff:127.0.0.1]:1", false),
    ] {
        // Quinn has no getters.
        let settings = format!("{:?}", tls.server(peer.parse().unwrap()).transport);
        assert_eq!(settings.contains("minimum_change: 20,"), searches, "{peer}");
    }
}
