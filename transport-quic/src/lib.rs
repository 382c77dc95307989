//! The QUIC [`Transport`](funk::transport::Transport) of funk, for nodes on real networks.
//!
//! A node uses one UDP port, and all connections use mutual TLS. The name of a node is in its certificate, and both ends of
//! every connection check it. They also tell each other which versions of the protocol they speak. If they have none in
//! common, the connection is refused, and the error names both ranges.
//!
//! [`Authority`] issues certificates, [`Credentials`] reads them, and [`QuicTransport`] is the transport itself.
//!
//! ```no_run
//! use funk::NodeId;
//! use funk_quic::{Authority, QuicConfig, QuicTransport};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let authority = Authority::new()?;
//! let credentials = authority.node_credentials(&NodeId::new("n1")?)?;
//! let transport = QuicTransport::bind("127.0.0.1:0".parse()?, credentials, QuicConfig::default())?;
//! # let _ = transport;
//! # Ok(())
//! # }
//! ```

mod api;
mod certificates;
mod connection;
mod endpoint;
#[doc(hidden)]
pub mod internal;
mod runtime;
mod udp;

pub use api::client_port::ClientPort;
pub use api::config::QuicConfig;
pub use api::transport::QuicTransport;
pub use certificates::authority::{Authority, Issued, Validity};
pub use certificates::credentials::Credentials;
pub use certificates::names::{DnsSuffixes, NameMapping, PeerName};
