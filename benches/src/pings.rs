//! The floor under an idle cluster: processes with a transport and nothing above it, one of which sends the others pings and
//! heartbeats as a leader does.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use funk::ids::{BootId, ClusterName, PeerAddr};
use funk::transport::{Incoming, LocalNode, PeerKind, Stream, Transport};
use funk::versions::VersionRange;
use funk::{Instance, NodeId, Timing};
use funk_quic::{Authority, QuicConfig, QuicTransport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc::Receiver;
use tokio::sync::watch;

use crate::Failure;

/// About the size of a ping, and of a heartbeat.
const MESSAGE: &[u8; 60] = &[7; 60];
/// Rule L9.
const IDLE_SCALE: u32 = 10;

/// Takes the arguments of `funk node`, and ignores some.
#[derive(clap::Args)]
pub(crate) struct Pinger {
    #[arg(long)]
    name: NodeId,
    #[arg(long)]
    listen: SocketAddr,
    /// The first of these pings the others
    #[arg(long, value_delimiter = ',')]
    join: Vec<SocketAddr>,
    /// Without it, the pings are those of an idle cluster with the default timing
    #[arg(long)]
    timing: Option<String>,
    #[arg(long)]
    shards: u32,
    #[arg(long)]
    bootstrap_expect: u32,
}

/// A transport without a node.
pub(crate) fn start_transport(
    node: NodeId,
    listen: SocketAddr,
) -> Result<(Arc<QuicTransport>, Receiver<Incoming>), Failure> {
    let credentials = Authority::for_development()?.node_credentials(&node)?;
    let transport = QuicTransport::bind(listen, credentials, QuicConfig::default())?;
    let incoming = transport.start(LocalNode {
        versions: VersionRange::SPOKEN,
        kind: PeerKind::Node,
        cluster: ClusterName::new("floor")?,
        instance: Instance {
            node,
            boot: BootId(1),
        },
    })?;
    Ok((transport, incoming))
}

impl Pinger {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let (transport, mut incoming) = start_transport(self.name, self.listen)?;
        let leads = self.join.first() == Some(&self.listen);
        let peer = |addr| PeerAddr { node: None, addr };
        let ping = |addr| transport.send_datagram(&peer(addr), Bytes::from_static(MESSAGE));
        let beats = watch::Sender::new(());
        for &addr in self.join[1..].iter().filter(|_| leads) {
            // The transport retries its handshake until the follower has started.
            let (_, stream) = transport.open_stream(&peer(addr)).await?;
            tokio::spawn(send_heartbeats(stream, beats.subscribe()));
        }
        let scale = if self.timing.is_some() { 1 } else { IDLE_SCALE };
        let mut beat = tokio::time::interval(Timing::lan().ping * scale);
        loop {
            tokio::select! {
                _ = beat.tick(), if leads => {
                    self.join[1..].iter().copied().for_each(ping);
                    beats.send(()).map_err(|_| "no follower responds")?;
                }
                arrived = incoming.recv() => match arrived {
                    Some(Incoming::Datagram { from, .. }) if !leads => ping(from.addr),
                    Some(Incoming::Stream { mut stream, .. }) => {
                        tokio::spawn(async move { tokio::io::copy(&mut stream.recv, &mut stream.send).await });
                    }
                    Some(_) => {}
                    None => return Ok(()),
                },
            }
        }
    }
}

async fn send_heartbeats(
    mut stream: Stream,
    mut beats: watch::Receiver<()>,
) -> Result<(), Failure> {
    let mut response = *MESSAGE;
    loop {
        beats.changed().await?;
        stream.send.write_all(MESSAGE).await?;
        stream.recv.read_exact(&mut response).await?;
    }
}
