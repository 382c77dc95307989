//! The floor under an idle cluster: processes with a transport and nothing above it, one of which pings the others as a leader does.

use std::net::SocketAddr;

use bytes::Bytes;
use funk::ids::{BootId, ClusterName, PeerAddr};
use funk::transport::{Incoming, LocalNode, PeerKind, Transport};
use funk::versions::VersionRange;
use funk::{Instance, NodeId, Timing};
use funk_quic::{Authority, QuicConfig, QuicTransport};

use crate::Failure;

/// About the size of a ping.
const PING: Bytes = Bytes::from_static(&[7; 60]);

/// The arguments of `funk node`, as far as they matter here.
#[derive(clap::Args)]
pub(crate) struct Pinger {
    #[arg(long)]
    name: NodeId,
    #[arg(long)]
    listen: SocketAddr,
    /// The first of these pings the others
    #[arg(long, value_delimiter = ',')]
    join: Vec<SocketAddr>,
    #[arg(allow_hyphen_values = true)]
    ignored: Vec<String>,
}

impl Pinger {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let credentials = Authority::for_development()?.node_credentials(&self.name)?;
        let transport = QuicTransport::bind(self.listen, credentials, QuicConfig::default())?;
        let mut incoming = transport.start(LocalNode {
            versions: VersionRange::SPOKEN,
            kind: PeerKind::Node,
            cluster: ClusterName::new("pings")?,
            instance: Instance {
                node: self.name,
                boot: BootId(1),
            },
        })?;
        let leads = self.join.first() == Some(&self.listen);
        let send = |addr| transport.send_datagram(&PeerAddr { node: None, addr }, PING);
        let mut beat = tokio::time::interval(Timing::lan().ping);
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
