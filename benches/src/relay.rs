//! The floor under the sidecar: hyper with the same headers, and the transport between two processes, without any routing or checks.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use funk::ids::PeerAddr;
use funk::transport::{BoxFuture, Incoming, Transport};
use funk_quic::QuicTransport;
use futures_util::FutureExt;
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use hyper::body::Incoming as Body;
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional, join};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

use crate::Failure;
use crate::pings::start_transport;

/// What `funk proxy` adds.
const TO_PROGRAM: [(&str, &str); 7] = [
    ("x-forwarded-for", "127.0.0.1"),
    ("x-forwarded-proto", "http"),
    ("x-forwarded-host", "127.0.0.1:21000"),
    ("via", "1.1 funk"),
    ("funk-key", "1"),
    ("funk-shard", "1234"),
    ("funk-epoch", "1798000000000000"),
];
const TO_CLIENT: [(&str, &str); 3] = [
    ("funk-owner", "n1"),
    ("funk-shard", "1234"),
    ("funk-epoch", "1798000000000000"),
];

/// Passes HTTP requests to `upstream`, or to the relay at `via`, which only copies their bytes there.
#[derive(clap::Args)]
pub(crate) struct Relay {
    #[arg(long)]
    listen: SocketAddr,
    #[arg(long)]
    upstream: SocketAddr,
    #[arg(long)]
    via: Option<SocketAddr>,
}

impl Relay {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let name = format!("n{}", self.listen.port()).parse()?;
        let (transport, mut incoming) = start_transport(name, self.listen)?;
        let listener = TcpListener::bind(self.listen).await?;
        let Self { upstream, via, .. } = self;
        loop {
            tokio::select! {
                accepted = listener.accept() => {
                    tokio::spawn(serve(accepted?.0, upstream, via, transport.clone()));
                }
                Some(Incoming::Stream { stream, .. }) = incoming.recv() => {
                    let mut program = connect(upstream).await?;
                    tokio::spawn(async move {
                        copy_bidirectional(&mut join(stream.recv, stream.send), &mut program).await
                    });
                }
            }
        }
    }
}

async fn connect(addr: SocketAddr) -> Result<TcpStream, Failure> {
    let stream = TcpStream::connect(addr).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// A connection to the program, and the future that reads and writes it.
type Upstream = (SendRequest<Body>, BoxFuture<'static, ()>);

async fn handshake(
    io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<Upstream, Failure> {
    let (sender, driver) = hyper::client::conn::http1::handshake(TokioIo::new(io)).await?;
    Ok((sender, driver.map(drop).boxed()))
}

fn header_map(headers: &[(&'static str, &'static str)]) -> HeaderMap {
    let header = |&(name, value)| {
        (
            HeaderName::from_static(name),
            HeaderValue::from_static(value),
        )
    };
    headers.iter().map(header).collect()
}

/// One task serves a client and its own connection to the program, so there is no pool and no wake-up of another task.
async fn serve(
    client: TcpStream,
    upstream: SocketAddr,
    via: Option<SocketAddr>,
    transport: Arc<QuicTransport>,
) -> Result<(), Failure> {
    client.set_nodelay(true)?;
    let upstream = match via {
        None => handshake(connect(upstream).await?).await?,
        Some(addr) => {
            let (_, stream) = transport
                .open_stream_for_call(&PeerAddr { node: None, addr })
                .await?;
            handshake(join(stream.recv, stream.send)).await?
        }
    };
    let upstream = Mutex::new(upstream);
    let (to_program, to_client) = (header_map(&TO_PROGRAM), header_map(&TO_CLIENT));
    let add = |headers: &mut HeaderMap, added: &HeaderMap| {
        headers.extend(
            added
                .iter()
                .map(|(name, value)| (name.clone(), value.clone())),
        );
    };
    let (upstream, to_program, to_client) = (&upstream, &to_program, &to_client);
    let forward = move |mut request: Request<Body>| async move {
        add(request.headers_mut(), to_program);
        let (sender, driver) = &mut *upstream.lock().await;
        // The response is small, so its body arrives with its head.
        let mut response = pin!(sender.send_request(request));
        let mut response = poll_fn(|cx| match driver.poll_unpin(cx) {
            Poll::Ready(()) => Poll::Ready(Err(io::Error::other(
                "the program has closed the connection",
            ))),
            Poll::Pending => response.poll_unpin(cx).map_err(io::Error::other),
        })
        .await?;
        response.headers_mut().remove("connection");
        add(response.headers_mut(), to_client);
        io::Result::Ok(response)
    };
    let server = hyper::server::conn::http1::Builder::new();
    let connection =
        server.serve_connection(TokioIo::new(client), hyper::service::service_fn(forward));
    Ok(connection.await?)
}
