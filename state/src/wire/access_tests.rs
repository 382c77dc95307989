//! Rule C9: every request against every kind of certificate, over QUIC. The matches are exhaustive, so a new request needs a row.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::ids::PeerAddr;
use funk::transport::{
    BoxFuture, Incoming, LocalNode, Peer, Stream, Transport, TransportCounters, TransportError,
};
use funk::wire::{PROTOCOL_VERSION, StreamKind};
use funk::{CallError, Client, Cluster, NodeId, Order, OrderError, Request};
use funk_http::{ShardLayer, key};
use funk_quic::{Authority, QuicConfig, QuicTransport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

use crate::wire::Call;
use crate::{Entities, Entity, EntityClient, ErrorKind, Kind};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Each may do what those before it may.
#[derive(Clone, Copy, PartialEq, PartialOrd, Debug)]
enum Certificate {
    Client,
    Operator,
    Node,
}

fn needed_for_stream(kind: StreamKind) -> Certificate {
    use StreamKind::*;
    match kind {
        ClientCall | Status | Cordon | Clock | Map | History | Events => Certificate::Client,
        Order => Certificate::Operator,
        Raft | Call | Tags | Propose | Observe | Weights | Extension | Leave | Load | Relay
        | Relayed | Move | Distances | Probe => Certificate::Node,
    }
}

fn needed_for_call(call: &Call<'_>) -> Certificate {
    match call {
        Call::Ask { .. } => Certificate::Client,
        Call::Probe(..) | Call::Get(..) | Call::Put(..) | Call::Page(..) => Certificate::Operator,
        Call::Index(..) | Call::JobOutcome { .. } | Call::Top => Certificate::Operator,
        Call::Feed(..) | Call::Operate(..) | Call::FailingTimers(..) => Certificate::Operator,
        Call::Inspect(..) | Call::Wake(..) | Call::Follow(..) => Certificate::Operator,
        Call::Limits(..) | Call::CanRun(..) | Call::StartRun(..) => Certificate::Operator,
    }
}

/// A client's transport that reaches one node only, and speaks no version above `newest`.
struct Restricted {
    inner: Arc<dyn Transport>,
    node: SocketAddr,
    newest: u8,
}

impl Transport for Restricted {
    fn start(&self, mut local: LocalNode) -> Result<mpsc::Receiver<Incoming>, TransportError> {
        local.versions.newest = self.newest;
        self.inner.start(local)
    }

    fn open_stream<'a>(
        &'a self,
        to: &'a PeerAddr,
    ) -> BoxFuture<'a, Result<(Peer, Stream), TransportError>> {
        if to.addr == self.node {
            return self.inner.open_stream(to);
        }
        let (addr, reason) = (to.addr, "no route".to_owned());
        Box::pin(async move { Err(TransportError::Unreachable { addr, reason }) })
    }

    fn send_datagram(&self, to: &PeerAddr, payload: Bytes) {
        self.inner.send_datagram(to, payload);
    }

    fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr()
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.inner.close()
    }

    fn abort(&self) {
        self.inner.abort();
    }

    fn counters(&self) -> TransportCounters {
        self.inner.counters()
    }
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Read;

impl funk::typed::Message for Read {
    type Reply = u64;
}

fn bind(authority: &Authority, certificate: Certificate, name: &str) -> Arc<dyn Transport> {
    let name = NodeId::new(name).unwrap();
    let credentials = match certificate {
        Certificate::Client => authority.client_credentials(&name),
        Certificate::Operator => authority.operator_credentials(&name),
        Certificate::Node => authority.node_credentials(&name),
    };
    QuicTransport::bind(
        ([127, 0, 0, 1], 0).into(),
        credentials.unwrap(),
        QuicConfig::default(),
    )
    .unwrap()
}

/// Opens a stream of each kind, and closes it before the request. Only the rejection of an order comes later, so it is passed in.
async fn check_streams(
    certificate: Certificate,
    transport: &dyn Transport,
    node: &Cluster,
    order: Result<(), OrderError>,
) {
    let to = PeerAddr {
        node: Some(node.instance().node.clone()),
        addr: node.local_addr(),
    };
    let rejections = || node.counters().get("streams of clients refused").copied();
    for kind in (0..=u8::MAX).filter_map(StreamKind::from_byte) {
        let before = rejections();
        let (peer, mut stream) = transport.open_stream(&to).await.unwrap();
        stream
            .send
            .write_all(&[kind as u8, peer.version])
            .await
            .unwrap();
        // The node ends the stream, with or without a reset.
        let _ = stream.send.shutdown().await;
        let _ = stream.recv.read_to_end(&mut Vec::new()).await;
        let is_allowed = rejections() == before && (kind != StreamKind::Order || order.is_ok());
        assert_eq!(
            is_allowed,
            certificate >= needed_for_stream(kind),
            "{certificate:?}: {kind:?}, {order:?}"
        );
    }
}

async fn check_entities(certificate: Certificate, client: EntityClient) {
    // Zeros decode as the empty value of every field.
    for tag in 0..16 {
        let body = Bytes::from([&[tag][..], &[0; 64]].concat());
        let needed = postcard::from_bytes(&body)
            .map_or(Certificate::Operator, |call| needed_for_call(&call));
        let error = client
            .send(|| Request::key("k", body.clone()), TIMEOUT)
            .await
            .err();
        let rejection = error.filter(|error| error.to_string().contains("--operator"));
        assert_eq!(
            rejection.map(|error| error.kind()),
            (certificate < needed).then_some(ErrorKind::Invalid),
            "{certificate:?}: call {tag}"
        );
    }
    let read = async || client.ask("k", Read).deadline(TIMEOUT).await.unwrap();
    let (before, is_allowed) = (read().await, certificate >= Certificate::Operator);
    let line = format!(
        r#"{{"kind":"counter","key":"k","version":1,"state":{}}}"#,
        before + 1
    );
    let imported = client.import(&serde_json::from_str(&line).unwrap()).await;
    assert_eq!(
        (imported.is_ok(), read().await),
        (is_allowed, before + u64::from(is_allowed))
    );
}

fn check_forwarded_http(certificate: Certificate, error: CallError) {
    let expected = match certificate {
        Certificate::Client | Certificate::Operator => "only nodes",
        Certificate::Node => "the request cannot be read",
    };
    assert!(
        matches!(&error, CallError::Service(text) if text.starts_with(expected.as_bytes())),
        "{certificate:?}: {error:?}"
    );
}

#[tokio::test]
async fn c9_each_request_needs_its_certificate() {
    let authority = Authority::new().unwrap();
    let node = |name| Cluster::builder("test", name).shards(1);
    let counters = Kind::new("counter").on(async |counter: Entity<u64>, Read| *counter);
    let entities = Entities::builder().kind(counters).build();
    let owner = node("owner").transport(bind(&authority, Certificate::Node, "owner"));
    let owner = entities
        .install(owner.bootstrap_expect(1).storage(funk::Storage::memory()))
        .start()
        .await
        .unwrap();
    let _http = entities.behind(
        ShardLayer::new(owner.clone(), key::path_segment(0)),
        axum::Router::new(),
    );
    // It has no entities, and forwards every call.
    let transport = bind(&authority, Certificate::Node, "gateway");
    let gateway = node("gateway").transport(transport.clone()).non_member();
    let gateway = gateway.seeds([owner.local_addr()]).start().await.unwrap();
    assert!(owner.operational(TIMEOUT).await && gateway.operational(TIMEOUT).await);
    let http = || Request::key("k", "").service("http").deadline(TIMEOUT);

    check_entities(Certificate::Node, gateway.clone().into()).await;
    check_forwarded_http(Certificate::Node, gateway.call(http()).await.unwrap_err());
    check_streams(
        Certificate::Node,
        &*transport,
        &owner,
        owner.order(Order::Thaw).await,
    )
    .await;
    // All clients have one name and stay connected: an operator's rights belong to its connection.
    let mut clients = Vec::new();
    for certificate in [Certificate::Operator, Certificate::Client] {
        for node in [owner.local_addr(), gateway.local_addr()] {
            for newest in funk::versions::OLDEST..=PROTOCOL_VERSION {
                let inner = bind(&authority, certificate, "cli");
                let transport = Arc::new(Restricted {
                    inner,
                    node,
                    newest,
                });
                let client = Client::start("test", "cli", transport.clone(), [node]).unwrap();
                check_entities(certificate, client.clone().into()).await;
                check_forwarded_http(certificate, client.call(http()).await.unwrap_err());
                if (node, newest) == (owner.local_addr(), PROTOCOL_VERSION) {
                    check_streams(
                        certificate,
                        &*transport,
                        &owner,
                        client.order(node, Order::Thaw).await,
                    )
                    .await;
                }
                clients.push(client);
            }
        }
    }
}
