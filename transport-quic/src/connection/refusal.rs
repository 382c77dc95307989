//! Why connections are refused or closed: error codes for the wire, and messages that name the remedy.

use std::net::SocketAddr;

use funk::ids::{BootId, ClusterName};
use funk::transport::ForeignCluster;
use funk::versions::NoCommonVersion;
use funk::{Instance, NodeId};
use quinn::{ConnectionError, VarInt};

use crate::connection::hello::HelloError;

/// The node is stopping.
pub(crate) const STOPPING: u32 = 1;
/// Another connection of the pair is kept.
pub(crate) const SPARE: u32 = 2;
/// A newer incarnation of the peer has connected.
pub(crate) const REPLACED: u32 = 3;
/// The node has reached itself.
pub(crate) const MYSELF: u32 = 4;
/// The names do not fit: of the cluster, or of the node and its certificate.
pub(crate) const WRONG_NAME: u32 = 5;
/// A newer incarnation of the node is known.
pub(crate) const STALE_INCARNATION: u32 = 6;
/// The hello was malformed or late.
pub(crate) const BAD_HELLO: u32 = 7;
/// The node has too many clients.
pub(crate) const BUSY: u32 = 9;
/// The closing side timed out during the exchange of hellos.
pub(crate) const GIVEN_UP: u32 = 10;

/// The two have no version of the protocol in common.
pub(crate) const OTHER_VERSION: u32 = 11;
/// The certificate that the peer showed on this connection is no longer trusted; another one may be.
pub(crate) const NOT_TRUSTED: u32 = 12;

/// Another process has the node's name, and answers.
pub(crate) const NAME_TAKEN: u32 = 13;
/// The peer is a newer incarnation of this node. The other nodes, if there are any, decide which one wins.
pub(crate) const NEWER_DUPLICATE: u32 = 14;
/// The peer is an older incarnation of this node, and stops now.
pub(crate) const GIVES_WAY: u32 = 15;

/// Application error code of a stream half that was dropped before its end.
pub(crate) const ABANDONED: VarInt = VarInt::from_u32(8);

/// TLS alerts become these transport error codes (RFC 9001, 4.8).
const CRYPTO_ERRORS: std::ops::Range<u64> = 0x100..0x200;
/// Transport error code by which a busy endpoint turns a peer away (RFC 9000, 20.1).
const CONNECTION_REFUSED: u64 = 2;
/// Transport error codes for packets against the rules: of flow control, streams, frames and parameters.
const PROTOCOL_ERRORS: std::ops::RangeInclusive<u64> = 0x3..=0xa;

/// Why a peer with a trusted certificate is rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "wrong cluster: {theirs} is configured with `{their_cluster}`, {ours} with `{our_cluster}`; \
         give both the same cluster name, or remove the address from the seeds"
    )]
    Cluster {
        theirs: Instance,
        their_cluster: ClusterName,
        ours: Instance,
        our_cluster: ClusterName,
    },
    #[error(
        "{claimed} introduced itself with the certificate of {certificate}; \
         start it with a certificate for its own name"
    )]
    Name {
        claimed: Instance,
        certificate: String,
    },
    #[error(
        "node `{expected}` was expected at this address, but node `{}` answered",
        theirs.node
    )]
    Unexpected { expected: NodeId, theirs: Instance },
    #[error(
        "two nodes run under the name `{}` (incarnations {ours} and {theirs}); give each node a name of its own",
        ours.node
    )]
    SameName {
        ours: Instance,
        theirs: Instance,
        /// This node stops, because no other node can decide which of the two wins.
        gives_way: bool,
    },
    #[error(
        "{theirs} is an old incarnation: incarnation {known} of that node is newer; stop the old process"
    )]
    StaleRun { theirs: Instance, known: BootId },
    #[error("{theirs} and {ours} (this node) cannot talk to each other: {none}")]
    Version {
        theirs: Instance,
        ours: Instance,
        none: NoCommonVersion,
    },
    #[error(
        "node `{}` runs at {rival}, and took the name over from the process at this address; give each process a name of its own, \
         or stop one of them",
        theirs.node
    )]
    NameTaken { theirs: Instance, rival: SocketAddr },
    #[error("this process waits until {theirs}, which has its name, is gone")]
    Waits { theirs: Instance },
    #[error("{0}")]
    Foreign(ForeignCluster),
    #[error("{0}")]
    BadHello(HelloError),
    #[error("this is the node itself")]
    Myself,
    #[error("too many clients are connected to this node; connect to another node")]
    TooManyClients,
}

impl Refusal {
    pub(crate) fn code(&self) -> VarInt {
        VarInt::from_u32(match self {
            Self::SameName {
                gives_way: true, ..
            } => GIVES_WAY,
            Self::SameName { ours, theirs, .. } if theirs.boot < ours.boot => NEWER_DUPLICATE,
            Self::Cluster { .. }
            | Self::Foreign(_)
            | Self::Name { .. }
            | Self::Unexpected { .. }
            | Self::Waits { .. }
            | Self::SameName { .. } => WRONG_NAME,
            Self::NameTaken { .. } => NAME_TAKEN,
            Self::StaleRun { .. } => STALE_INCARNATION,
            Self::Version { .. } => OTHER_VERSION,
            Self::BadHello(_) => BAD_HELLO,
            Self::Myself => MYSELF,
            Self::TooManyClients => BUSY,
        })
    }
}

/// How an attempt to connect failed.
#[derive(Clone, Debug)]
pub(crate) enum Failure {
    /// The peer is not the one, or refused us: counted and logged.
    Refused(String),
    /// As `Refused`, because another process has the name of this node.
    NameTaken(String),
    /// As `Refused`, by a newer incarnation of this node.
    NewerDuplicate(String),
    /// As `Refused`, by an older incarnation of this node, which stops.
    GivesWay(String),
    /// As `Refused`, because the peer has seen a newer incarnation of this node.
    Superseded { reason: String, by: Option<BootId> },
    /// As `Refused`, and the peer sent nonsense.
    Malformed(String),
    /// Nobody answers, or the connection broke.
    Unreachable(String),
    /// The node has reached itself: of no interest.
    Myself,
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::BadHello(HelloError::Lost(error)) => Self::from(&error),
            Refusal::BadHello(_) => Self::Malformed(refusal.to_string()),
            Refusal::Myself => Self::Myself,
            Refusal::SameName {
                ref theirs,
                gives_way: true,
                ..
            } => Self::Superseded {
                by: Some(theirs.boot),
                reason: refusal.to_string(),
            },
            other => Self::Refused(other.to_string()),
        }
    }
}

impl From<&ConnectionError> for Failure {
    fn from(error: &ConnectionError) -> Self {
        match error {
            ConnectionError::VersionMismatch => {
                Self::Refused("the peer speaks another version of QUIC".to_owned())
            }
            ConnectionError::TransportError(error) => {
                let code = u64::from(error.code);
                if CRYPTO_ERRORS.contains(&code) {
                    Self::Refused(tls_reason(code, &error.reason))
                } else if PROTOCOL_ERRORS.contains(&code) {
                    Self::Malformed(format!("the peer sent invalid QUIC packets: {error}"))
                } else {
                    Self::Unreachable(error.to_string())
                }
            }
            ConnectionError::ConnectionClosed(close) => {
                let code = u64::from(close.error_code);
                let reason = String::from_utf8_lossy(&close.reason);
                if CRYPTO_ERRORS.contains(&code) {
                    Self::Refused(format!(
                        "the peer refused the connection: {}",
                        tls_reason(code, &reason)
                    ))
                } else if code == CONNECTION_REFUSED {
                    Self::Unreachable("the peer has too many connections".to_owned())
                } else {
                    Self::Unreachable(format!("the peer ended the connection: {close}"))
                }
            }
            ConnectionError::ApplicationClosed(close) => {
                let reason = String::from_utf8_lossy(&close.reason);
                match u32::try_from(close.error_code.into_inner()) {
                    Ok(WRONG_NAME | BAD_HELLO | OTHER_VERSION) => {
                        Self::Refused(format!("the peer refused the connection: {reason}"))
                    }
                    Ok(NAME_TAKEN) => {
                        Self::NameTaken(format!("the peer refused the connection: {reason}"))
                    }
                    Ok(NEWER_DUPLICATE) => {
                        Self::NewerDuplicate(format!("the peer refused the connection: {reason}"))
                    }
                    Ok(GIVES_WAY) => {
                        Self::GivesWay(format!("the peer refused the connection: {reason}"))
                    }
                    Ok(STALE_INCARNATION | REPLACED) => Self::Superseded {
                        reason: format!("the peer refused the connection: {reason}"),
                        by: None,
                    },
                    Ok(MYSELF) => Self::Myself,
                    Ok(STOPPING) => Self::Unreachable("the peer is stopping".to_owned()),
                    _ => Self::Unreachable(format!("the peer closed the connection: {reason}")),
                }
            }
            ConnectionError::Reset => Self::Unreachable("the peer has restarted".to_owned()),
            ConnectionError::TimedOut => Self::Unreachable("the peer does not answer".to_owned()),
            ConnectionError::LocallyClosed => {
                Self::Unreachable("the connection was closed".to_owned())
            }
            ConnectionError::CidsExhausted => {
                Self::Unreachable("there are too many connections".to_owned())
            }
        }
    }
}

/// Whether the peer closed the connection deliberately; other close frames are part of connection setup.
pub(crate) fn is_peers_close(error: &ConnectionError) -> bool {
    match error {
        ConnectionError::ApplicationClosed(close) => {
            ![SPARE, BUSY, GIVEN_UP, NOT_TRUSTED].contains(&(close.error_code.into_inner() as u32))
                && matches!(Failure::from(error), Failure::Unreachable(_))
        }
        ConnectionError::ConnectionClosed(_) => {
            matches!(Failure::from(error), Failure::Unreachable(_))
        }
        _ => false,
    }
}

/// Transport error code of a TLS alert, for people.
fn tls_reason(code: u64, reason: &str) -> String {
    // rustls wraps the reasons of our own verifiers.
    let reason = reason
        .strip_prefix("invalid peer certificate: ")
        .unwrap_or(reason);
    let reason = reason
        .strip_prefix("Other(OtherError(")
        .and_then(|inner| inner.strip_suffix("))"))
        .unwrap_or(reason);
    match code - CRYPTO_ERRORS.start {
        45 => "the certificate has expired or is not valid yet; renew it, and compare the clocks"
            .to_owned(),
        48 | 51 => format!(
            "the certificate was issued by another authority ({reason}); \
             issue certificates for all nodes with the authority of the cluster"
        ),
        116 => {
            "no certificate was presented; issue one with the authority of the cluster".to_owned()
        }
        120 => format!(
            "no version of the protocol in common (this node speaks `{}`); \
             run releases that overlap on all nodes",
            String::from_utf8_lossy(crate::certificates::tls::PROTOCOL)
        ),
        _ => reason.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quinn::ApplicationClose;

    use super::*;

    fn closed(code: u32) -> ConnectionError {
        ConnectionError::ApplicationClosed(ApplicationClose {
            error_code: VarInt::from_u32(code),
            reason: Vec::new().into(),
        })
    }

    #[test]
    fn every_code_means_one_thing() {
        let codes = [
            STOPPING,
            SPARE,
            REPLACED,
            MYSELF,
            WRONG_NAME,
            STALE_INCARNATION,
            BAD_HELLO,
            BUSY,
            GIVEN_UP,
            OTHER_VERSION,
            NOT_TRUSTED,
            NAME_TAKEN,
            NEWER_DUPLICATE,
            GIVES_WAY,
        ];
        let numbers: BTreeSet<u64> = codes.into_iter().map(u64::from).collect();
        assert_eq!(numbers.len(), codes.len());
        // Quinn closes with 0 when a connection is dropped.
        assert!(!numbers.contains(&0) && !numbers.contains(&ABANDONED.into_inner()));
    }

    #[test]
    fn only_a_farewell_counts_as_one() {
        assert!(is_peers_close(&closed(STOPPING)));
        assert!(is_peers_close(&closed(0)), "the process dropped it");
        for code in [
            SPARE,
            BUSY,
            GIVEN_UP,
            WRONG_NAME,
            STALE_INCARNATION,
            REPLACED,
            MYSELF,
            OTHER_VERSION,
            NOT_TRUSTED,
            NAME_TAKEN,
            NEWER_DUPLICATE,
            GIVES_WAY,
        ] {
            assert!(!is_peers_close(&closed(code)), "{code}");
        }
        assert!(!is_peers_close(&ConnectionError::TimedOut));
    }
}
