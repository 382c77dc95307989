//! The current failover time and its cause. For operators only: the protocol does not use it.

use std::fmt;
use std::time::Duration;

use crate::types::ids::NodeId;

/// A failover time that slow disks have made longer than this is a warning. Pauses and idleness cause none so long.
const WARNING_THRESHOLD: Duration = Duration::from_secs(3);

/// About how long the shards of a dead node would be unserved now.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Failover {
    pub(crate) time: Duration,
    pub(crate) cause: Cause,
}

/// What decides the timeout scale (rule L7).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) enum Cause {
    #[default]
    Configured,
    Quiet,
    Idle,
    Network(Duration),
    /// The time that the leader or a majority takes to respond, with their fsyncs.
    Disks(Duration),
    Pause(NodeId, Duration),
    /// Only the leader knows why.
    Leader,
    EarlierLeader,
    NoLeader,
}

impl Failover {
    /// What an operator should know before a node fails.
    pub(crate) fn warning(&self) -> Option<String> {
        (matches!(self.cause, Cause::Disks(_)) && self.time > WARNING_THRESHOLD).then(|| {
            format!(
                "a failover now takes about {:.1} s, because {}; check `funk_log_write_seconds` on the voters",
                self.time.as_secs_f64(),
                self.cause
            )
        })
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Configured => f.write_str("the timing is fixed"),
            Self::Quiet => f.write_str("responses are fast"),
            Self::Idle => f.write_str("the cluster is idle"),
            Self::Network(took) => write!(f, "round trips took {} ms", took.as_millis()),
            Self::Disks(took) => write!(
                f,
                "the leader or a majority took {} ms to write to disk and respond",
                took.as_millis()
            ),
            Self::Pause(node, length) => {
                write!(f, "{node} paused for {} ms", length.as_millis())
            }
            Self::Leader => f.write_str("the leader chose that, and its status says why"),
            Self::EarlierLeader => f.write_str("an earlier leader chose that"),
            Self::NoLeader => f.write_str("no leader was elected with shorter timeouts"),
        }
    }
}
