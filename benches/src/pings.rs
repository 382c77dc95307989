//! The floor under an idle cluster: processes with a transport and nothing above it, one of which pings the others as a leader does.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use funk::ids::{BootId, ClusterName, PeerAddr};
use funk::transport::{Incoming, LocalNode, PeerKind, Transport};
use funk::versions::VersionRange;
use funk::{Instance, NodeId, Timing};
use funk_quic::{Authority, QuicConfig, QuicTransport};
use tokio::sync::mpsc::Receiver;

use crate::Failure;

/// About the size of a ping.
const PING: Bytes = Bytes::from_static(&[7; 60]);
/// Rule L9.
const IDLE_SCALE: u32 = 8;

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
        let send = |addr| transport.send_datagram(&PeerAddr { node: None, addr }, PING);
        let scale = if self.timing.is_some() { 1 } else { IDLE_SCALE };
        let mut beat = tokio::time::interval(Timing::lan().ping * scale);
        loop {
            tokio::select! {
                _ = beat.tick(), if leads => self.join[1..].iter().copied().for_each(send),
                arrived = incoming.recv() => match arrived {
                    Some(Incoming::Datagram { from, .. }) if !leads => send(from.addr),
                    Some(_) => {}
                    None => return Ok(()),
                },
            }
        }
    }
}
