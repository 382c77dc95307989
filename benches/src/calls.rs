//! A call to the node that owns the key, beside gRPC over TLS, with the same bytes there and back.

use bytes::{Buf, BufMut, Bytes};
use funk::NodeId;
use funk_quic::{Authority, DnsSuffixes, Issued, PeerName};
use http::uri::PathAndQuery;
use tokio::net::TcpListener;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::server::NamedService;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity, Server, ServerTlsConfig};

use crate::Failure;
use crate::compare::Bench;
use crate::echoes::{Echoes, Load};
use crate::world::time_each;

const LOADS: [Load; 6] = [
    (100, 1, 1_000),
    (100, 32, 4_000),
    (100, 256, 4_000),
    (10_000, 1, 1_000),
    (10_000, 32, 2_000),
    (1_000_000, 32, 128),
];
const TURNS: usize = 15;
const LARGEST: usize = 2 << 20;

pub(crate) async fn run(bench: &mut Bench) -> Result<(), Failure> {
    bench.group("A call");
    crate::typed::run(bench).await?;
    let words =
        "p99 of a call over one hop, tonic over TLS, a client's call, a node's, a local call";
    let lines =
        LOADS.map(|(bytes, in_flight, _)| format!("{words}, {bytes} B, {in_flight} in flight"));
    if !lines.iter().any(|line| bench.wants(line)) {
        return Ok(());
    }
    let echoes = Echoes::start().await?;
    let authority = &echoes.world.authority;
    let server = authority.issue_node(&NodeId::new("rival")?)?;
    let grpc = Grpc::start(authority, &server).await?;
    let what =
        |who: &str, (bytes, in_flight, _): Load| format!("{who}, {bytes} B, {in_flight} in flight");
    let (hop, client, tonic) = ("a call over one hop", "a client's call", "tonic over TLS");
    let by_grpc = async |(bytes, in_flight, count): Load| {
        let body = Bytes::from(vec![7; bytes]);
        let begin = async || Ok((grpc.0.clone(), body.clone()));
        time_each(count, in_flight, begin, call_grpc).await
    };
    for load in LOADS {
        let by_node = async || Ok(echoes.by_node(0, load).await?.each);
        let by_client = async || Ok(echoes.by_client(load).await?.each);
        let by_grpc = async || Ok(by_grpc(load).await?.each);
        bench
            .compare(what(hop, load), TURNS, by_node, tonic, by_grpc)
            .await?;
        if load == LOADS[0] {
            bench
                .compare(what(client, load), TURNS, by_client, "a node's", by_node)
                .await?;
            let by_owner = async || Ok(echoes.by_node(1, load).await?.each);
            bench
                .compare(
                    what("a local call", load),
                    TURNS,
                    by_owner,
                    "one hop",
                    by_node,
                )
                .await?;
        }
    }
    let load = LOADS[LOADS.len() - 1];
    let ours = async || Ok(echoes.by_node(0, load).await?.p99);
    let theirs = async || Ok(by_grpc(load).await?.p99);
    bench
        .compare(
            what("p99 of a call over one hop", load),
            TURNS,
            ours,
            tonic,
            theirs,
        )
        .await
}

/// A gRPC server with one method that answers with what it was sent, and a connection to it.
struct Grpc(Channel);

impl Grpc {
    async fn start(authority: &Authority, server: &Issued) -> Result<Self, Failure> {
        let authority_pem = Certificate::from_pem(authority.certificate_pem());
        let identity =
            |issued: &Issued| Identity::from_pem(&issued.certificate_pem, &issued.key_pem);
        let tls = ServerTlsConfig::new().identity(identity(server));
        let tls = tls.client_ca_root(authority_pem.clone());
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let addr = listener.local_addr()?;
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let router = Server::builder().tls_config(tls)?.add_service(Echo);
        tokio::spawn(router.serve_with_incoming(incoming));

        let client = authority.issue_client(&NodeId::new("caller")?)?;
        let tls = ClientTlsConfig::new().identity(identity(&client));
        let tls = tls.ca_certificate(authority_pem).domain_name(dns_name()?);
        let endpoint = Channel::from_shared(format!("https://{addr}"))?;
        let endpoint = endpoint.tcp_nodelay(true).tls_config(tls)?;
        Ok(Self(endpoint.connect().await?))
    }
}

/// By which the certificate of the rivals' server names it.
fn dns_name() -> Result<String, Failure> {
    let name = PeerName::Node(NodeId::new("rival")?);
    Ok(DnsSuffixes::default().dns_name(&name))
}

async fn call_grpc((channel, body): (Channel, Bytes)) -> Result<(Channel, Bytes), Failure> {
    let client = tonic::client::Grpc::new(channel.clone());
    let mut client = client.max_decoding_message_size(LARGEST);
    client.ready().await?;
    let path = PathAndQuery::from_static("/bench.Echo/Echo");
    let request = tonic::Request::new(body.clone());
    let answer = client.unary(request, path, Raw).await?.into_inner();
    assert_eq!(answer.len(), body.len());
    Ok((channel, body))
}

#[derive(Clone)]
struct Echo;

impl NamedService for Echo {
    const NAME: &'static str = "bench.Echo";
}

impl tower::Service<http::Request<tonic::body::Body>> for Echo {
    type Response = http::Response<tonic::body::Body>;
    type Error = std::convert::Infallible;
    type Future = funk::transport::BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(
        &mut self,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Result<(), Self::Error>> {
        std::task::Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        Box::pin(async move {
            let mut server = tonic::server::Grpc::new(Raw).max_decoding_message_size(LARGEST);
            Ok(server.unary(Echo, request).await)
        })
    }
}

impl tonic::server::UnaryService<Bytes> for Echo {
    type Response = Bytes;
    type Future = std::future::Ready<Result<tonic::Response<Bytes>, Status>>;

    fn call(&mut self, request: tonic::Request<Bytes>) -> Self::Future {
        std::future::ready(Ok(tonic::Response::new(request.into_inner())))
    }
}

/// Messages that are nothing but bytes.
#[derive(Clone, Copy)]
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let length = from.remaining();
        Ok(Some(from.copy_to_bytes(length)))
    }
}
