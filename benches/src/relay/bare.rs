//! Hyper with the same headers, and the transport between two processes, without any routing or checks.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use funk::ids::PeerAddr;
use funk::transport::{Incoming, Transport};
use funk_quic::QuicTransport;
use http::Request;
use hyper::body::Incoming as Body;
use hyper_util::rt::TokioIo;
use tokio::io::{copy_bidirectional, join};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

use super::{FROM_ORIGIN, TO_CLIENT, TO_PROGRAM, Upstream, add, connect};
use crate::Failure;
use crate::pings::start_transport;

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
    let upstream = match via {
        None => Upstream::new(connect(upstream).await?).await?,
        Some(addr) => {
            let (_, stream) = transport
                .open_stream_for_call(&PeerAddr { node: None, addr })
                .await?;
            Upstream::new(join(stream.recv, stream.send)).await?
        }
    };
    let upstream = &Mutex::new(upstream);
    let forward = move |mut request: Request<Body>| async move {
        add(request.headers_mut(), &FROM_ORIGIN);
        add(request.headers_mut(), &TO_PROGRAM);
        let sent = upstream.lock().await.send(request.map(drop)).await;
        let mut response = sent.map_err(io::Error::other)?;
        response.headers_mut().remove("connection");
        add(response.headers_mut(), &TO_CLIENT);
        io::Result::Ok(response)
    };
    let server = hyper::server::conn::http1::Builder::new();
    let connection =
        server.serve_connection(TokioIo::new(client), hyper::service::service_fn(forward));
    Ok(connection.await?)
}
