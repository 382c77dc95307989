//! Hyper with the same headers, and the transport between two processes, without any routing or checks.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use funk::ids::PeerAddr;
use funk::transport::{Incoming, Transport};
use funk_quic::QuicTransport;
use http::Request;
use http_body_util::Full;
use hyper::body::Incoming as Body;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional, join};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

use super::{FROM_ORIGIN, TO_CLIENT, TO_PROGRAM, Upstream, add, connect};
use crate::Failure;
use crate::pings::start_transport;
use crate::threads::{group_write, pace_burst};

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

/// One task serves a client and its own connection to the program, so there is no pool and no wake-up of another task.
async fn serve(
    client: TcpStream,
    upstream: SocketAddr,
    via: Option<SocketAddr>,
    transport: Arc<QuicTransport>,
) -> Result<(), Failure> {
    client.set_nodelay(true)?;
    let Some(addr) = via else {
        return relay(client, connect(upstream).await?).await;
    };
    let peer = PeerAddr { node: None, addr };
    let (_, stream) = transport.open_stream_for_call(&peer).await?;
    relay(client, join(stream.recv, stream.send)).await
}

async fn relay(
    client: TcpStream,
    upstream: impl AsyncRead + AsyncWrite + Unpin,
) -> Result<(), Failure> {
    let upstream = &Mutex::new(Upstream::new(upstream));
    let forward = move |mut request: Request<Body>| async move {
        pace_burst().await;
        add(request.headers_mut(), &FROM_ORIGIN);
        let sent = upstream
            .lock()
            .await
            .send(request.map(drop), TO_PROGRAM)
            .await;
        let mut response = sent.map_err(io::Error::other)?;
        add(response.headers_mut(), &TO_CLIENT);
        group_write().await;
        io::Result::Ok(response.map(Full::new))
    };
    let server = hyper::server::conn::http1::Builder::new();
    let connection =
        server.serve_connection(TokioIo::new(client), hyper::service::service_fn(forward));
    Ok(connection.await?)
}
