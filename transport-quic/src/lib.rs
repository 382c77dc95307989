//! The QUIC [`Transport`](funk::transport::Transport) of funk, for nodes on real networks.
//!
//! A node uses one UDP port, and all connections use mutual TLS. The name of a node is in its certificate, and both ends of
//! every connection check it. They also tell each other which versions of the protocol they speak. If they have none in
//! common, the connection is refused, and the error names both ranges.
//!
//! [`Authority`] issues certificates, [`Credentials`] reads them, and [`QuicTransport`] is the transport itself.
//!
//! ```no_run
//! use funk::ids::NodeId;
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

mod authority;
mod batching;
mod buffers;
mod client_port;
mod config;
mod congestion;
mod connections;
mod counters;
mod credentials;
mod development;
mod dials;
mod endpoint;
#[doc(hidden)]
pub mod files;
#[doc(hidden)]
pub mod fuzzing;
mod hello;
mod holder;
mod link;
mod moving_socket;
mod mtu;
mod names;
mod own_address;
#[cfg(test)]
mod pair_tests;
mod pem;
mod readiness;
mod refusal;
mod reset;
mod runtime;
mod sending;
mod socket;
mod system_socket;
mod tls;
mod transport;
mod unknown_senders;
mod validity;
mod verifier;

pub use authority::{Authority, Issued, Validity};
pub use client_port::ClientPort;
pub use config::QuicConfig;
pub use credentials::Credentials;
#[doc(hidden)]
pub use development::directory as development_dir;
pub use names::{DnsSuffixes, NameMapping, PeerName};
pub use transport::QuicTransport;
