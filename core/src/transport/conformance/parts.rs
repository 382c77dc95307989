//! The optional parts of a transport, and how the suite reports one that is missing.

use std::fmt;

/// A part of the contract that a cluster can run without.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum Part {
    /// An older incarnation is refused, and gets [`Incoming::Superseded`](crate::transport::Incoming::Superseded).
    Superseded,
    /// Handshakes pass the [`ClusterGate`](crate::transport::ClusterGate).
    Gate,
    /// [Clients](crate::transport::PeerKind::Client) can call nodes.
    Clients,
    /// [`may_operate`](crate::transport::Transport::may_operate) tells operators from other clients.
    Operators,
}

impl Part {
    fn remedy(self) -> &'static str {
        match self {
            Self::Superseded => {
                "A process whose name another has taken may keep running. Refuse an older `BootId` than the newest seen, and deliver \
                 `Incoming::Superseded` on the refused side"
            }
            Self::Gate => {
                "A node of another cluster with the same name can supersede a member. Implement `Transport::set_gate`, and call \
                 `ClusterGate::check_ranked` on both sides of each handshake"
            }
            Self::Clients => {
                "`funk::Client` may not work. Implement `Fixture::bind_client`, report `PeerKind::Client`, and never compare the \
                 incarnations of clients"
            }
            Self::Operators => {
                "Either no client or every client may send admin commands. Implement `Fixture::bind_operator` and \
                 `Transport::may_operate`"
            }
        }
    }
}

/// A transport has failed a case of an optional [`Part`]. It is displayed with the consequence and the remedy.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Missing {
    /// The part.
    pub part: Part,
    /// The name of the case.
    pub case: &'static str,
    /// What the case has observed.
    pub reason: String,
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { part, case, reason } = self;
        let remedy = part.remedy();
        write!(
            f,
            "transport conformance, {case}: the optional part {part:?} is missing: {reason}. {remedy}"
        )
    }
}

impl std::error::Error for Missing {}
