//! A call to the node that owns the key, beside gRPC over TLS and beside QUIC alone, with the same bytes there and back.

use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use funk::NodeId;
use funk_quic::{Authority, DnsSuffixes, Issued, PeerName};
use http::uri::PathAndQuery;
use quinn::udp::UdpSocketState;
use quinn::{EndpointConfig, MtuDiscoveryConfig, TokioRuntime, TransportConfig};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpListener;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::server::NamedService;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity, Server, ServerTlsConfig};

use crate::Failure;
use crate::compare::Bench;
use crate::congestion::Congestion;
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
const SOCKET_BUFFER_BYTES: usize = 2 << 20;
const ALPN: &[u8] = b"echo";

pub(crate) async fn run(bench: &mut Bench) -> Result<(), Failure> {
    bench.group("A call");
    let words = "p99 of a call over one hop, tonic over TLS, tuned QUIC alone, a client's call, a node's, a local call";
    let lines =
        LOADS.map(|(bytes, in_flight, _)| format!("{words}, {bytes} B, {in_flight} in flight"));
    if !lines.iter().any(|line| bench.wants(line)) {
        return Ok(());
    }
    let echoes = Echoes::start().await?;
    let authority = &echoes.world.authority;
    let server = authority.issue_node(&NodeId::new("rival")?)?;
    let grpc = Grpc::start(authority, &server).await?;
    let quic = Quic::start(authority, &server, false).await?;
    let tuned = Quic::start(authority, &server, true).await?;
    let what =
        |who: &str, (bytes, in_flight, _): Load| format!("{who}, {bytes} B, {in_flight} in flight");
    let (hop, client, tonic) = ("a call over one hop", "a client's call", "tonic over TLS");
    let by_grpc = async |(bytes, in_flight, count): Load| {
        let body = Bytes::from(vec![7; bytes]);
        let begin = async || Ok((grpc.0.clone(), body.clone()));
        time_each(count, in_flight, begin, call_grpc).await
    };
    for load @ (bytes, in_flight, count) in LOADS {
        let body = Bytes::from(vec![7; bytes]);
        let by_node = async || Ok(echoes.by_node(0, load).await?.each);
        let by_client = async || Ok(echoes.by_client(load).await?.each);
        let by_grpc = async || Ok(by_grpc(load).await?.each);
        let by_quic = async || {
            let begin = async || Ok((quic.connection.clone(), body.clone()));
            Ok(time_each(count, in_flight, begin, call_quic).await?.each)
        };
        bench
            .compare(what(hop, load), TURNS, by_node, tonic, by_grpc)
            .await?;
        bench
            .compare(what(hop, load), TURNS, by_node, "QUIC alone", by_quic)
            .await?;
        bench
            .compare(what(client, load), TURNS, by_client, "a node's", by_node)
            .await?;
        // A local call passes its body on as it is.
        if bytes == LOADS[0].0 {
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
    let load @ (bytes, in_flight, count) = LOADS[LOADS.len() - 1];
    let body = Bytes::from(vec![7; bytes]);
    let floor = async || {
        let begin = async || Ok((tuned.connection.clone(), body.clone()));
        Ok(time_each(count, in_flight, begin, call_quic).await?.each)
    };
    let theirs = async || Ok(by_grpc(load).await?.each);
    bench
        .compare(what("tuned QUIC alone", load), TURNS, floor, tonic, theirs)
        .await?;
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
pub(crate) fn dns_name() -> Result<String, Failure> {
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

/// A stream for each call, as funk has it, with nothing above.
struct Quic {
    connection: quinn::Connection,
    /// It ends with the last handle.
    _endpoints: [quinn::Endpoint; 2],
}

impl Quic {
    async fn start(
        authority: &Authority,
        server: &Issued,
        is_tuned: bool,
    ) -> Result<Self, Failure> {
        let mut transport = TransportConfig::default();
        // While the others have their turns.
        transport.keep_alive_interval(Some(Duration::from_secs(5)));
        let mut endpoint = EndpointConfig::default();
        if is_tuned {
            tune(&mut endpoint, &mut transport)?;
        }
        let transport = Arc::new(transport);
        let bind = |server| {
            let socket = UdpSocket::bind("127.0.0.1:0")?;
            if is_tuned {
                let state = UdpSocketState::new((&socket).into())?;
                state.set_recv_buffer_size((&socket).into(), SOCKET_BUFFER_BYTES)?;
                state.set_send_buffer_size((&socket).into(), SOCKET_BUFFER_BYTES)?;
            }
            quinn::Endpoint::new(endpoint.clone(), server, socket, Arc::new(TokioRuntime))
        };
        let certificate = CertificateDer::from_pem_slice(server.certificate_pem.as_bytes())?;
        let key = PrivateKeyDer::from_pem_slice(server.key_pem.as_bytes())?;
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let versions = [&rustls::version::TLS13];
        let tls = rustls::ServerConfig::builder_with_provider(provider.clone());
        let tls = tls.with_protocol_versions(&versions)?.with_no_client_auth();
        let mut tls = tls.with_single_cert(vec![certificate], key)?;
        tls.alpn_protocols = vec![ALPN.to_vec()];
        let tls = quinn::crypto::rustls::QuicServerConfig::try_from(tls)?;
        let mut config = quinn::ServerConfig::with_crypto(Arc::new(tls));
        config.transport_config(transport.clone());
        let server = bind(Some(config))?;
        let addr = server.local_addr()?;
        let listening = server.clone();
        tokio::spawn(async move {
            while let Some(incoming) = listening.accept().await {
                let connection = incoming.await?;
                while let Ok((mut send, mut receive)) = connection.accept_bi().await {
                    tokio::spawn(async move {
                        let body = receive.read_to_end(LARGEST).await?;
                        send.write_chunk(body.into()).await?;
                        send.finish()?;
                        Ok::<_, Failure>(())
                    });
                }
            }
            Ok::<_, Failure>(())
        });

        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(
            authority.certificate_pem().as_bytes(),
        )?)?;
        let tls = rustls::ClientConfig::builder_with_provider(provider);
        let tls = tls.with_protocol_versions(&versions)?;
        let mut tls = tls.with_root_certificates(roots).with_no_client_auth();
        tls.alpn_protocols = vec![ALPN.to_vec()];
        let tls = quinn::crypto::rustls::QuicClientConfig::try_from(tls)?;
        let mut client = bind(None)?;
        let mut config = quinn::ClientConfig::new(Arc::new(tls));
        config.transport_config(transport);
        client.set_default_client_config(config);
        let connection = client.connect(addr, &dns_name()?)?;
        let connection = tokio::time::timeout(Duration::from_secs(10), connection).await??;
        Ok(Self {
            connection,
            _endpoints: [server, client],
        })
    }
}

/// The packet size and the windows of `funk-quic`.
fn tune(endpoint: &mut EndpointConfig, transport: &mut TransportConfig) -> Result<(), Failure> {
    const PACKET_BYTES: u16 = 6_500;
    endpoint.max_udp_payload_size(PACKET_BYTES)?;
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(PACKET_BYTES);
    transport
        .mtu_discovery_config(Some(discovery))
        .stream_receive_window((4_u32 << 20).into())
        .send_window(16 << 20)
        .congestion_controller_factory(Arc::<Congestion>::default())
        .send_fairness(false);
    Ok(())
}

async fn call_quic(
    (connection, body): (quinn::Connection, Bytes),
) -> Result<(quinn::Connection, Bytes), Failure> {
    let (mut send, mut receive) = connection.open_bi().await?;
    send.write_chunk(body.clone()).await?;
    send.finish()?;
    let answer = receive.read_to_end(LARGEST).await?;
    assert_eq!(answer.len(), body.len());
    Ok((connection, body))
}
