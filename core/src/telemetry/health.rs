//! Health checks for orchestrators, load balancers and rolling restarts.

use super::status::{MemberStatus, NodeStatus};
use crate::types::conditions::CATCHING_UP;
pub use crate::types::conditions::{Condition, Effect};
use crate::types::cordons::Cordon;
use crate::types::events::{MemberState, NodeState, Role};
use crate::types::ids::MemberKind;

/// The result of a health check, with the reason if it fails.
#[doc(alias = "HealthCheck")]
pub type Verdict = Result<(), String>;

/// The health of a node at one moment: see [`Cluster::health`](crate::Cluster::health).
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Health {
    /// Liveness: fails only if the node has stopped because of an error. Restart the process then.
    #[doc(alias("liveness", "livez"))]
    pub live: Verdict,
    /// Readiness: whether the node should receive requests. See [`NodeStatus::ready`].
    #[doc(alias("readiness", "readyz"))]
    pub ready: Verdict,
    /// Whether a rolling restart may stop the next node. See [`NodeStatus::settled`].
    #[doc(alias = "settledz")]
    pub settled: Verdict,
}

impl NodeStatus {
    /// Checks that the node can serve or forward calls. It stays ready during a hand-over, since the other shards are still
    /// served. It is not ready while it is [unhealthy](Self::unhealthy). A non-member also needs an owner of shards that is ready.
    ///
    /// # Errors
    ///
    /// Returns the reason if the node is not ready.
    pub fn ready(&self) -> Verdict {
        self.healthy()?;
        let is_up = matches!(self.state, NodeState::Operational | NodeState::Resharding);
        if is_up && (self.lease_left_ms > 0 || self.role == Role::NonMember) {
            return Ok(());
        }
        let Some(waits_for) = &self.waits_for else {
            return Err(format!("the node is {}", self.state));
        };
        // The transport may know the cause, such as a rejected certificate or a small MTU.
        let reasons = std::iter::once(waits_for).chain(&self.warnings);
        Err(reasons.map(String::as_str).collect::<Vec<_>>().join("\n"))
    }

    /// Checks that it is safe to stop the next node, as far as this node knows. A rolling restart waits for that.
    ///
    /// All of these must hold:
    ///
    /// - The node has no [condition](Self::conditions) other than warnings, and so serves all its shards.
    /// - No shard has to move: every node that may own shards has its share, and no other node has any.
    /// - The cluster [tolerates](Self::fault_tolerance) the loss of a voter, or has only one or two voters and all are alive.
    ///
    /// # Errors
    ///
    /// Returns the reason if the cluster is not settled.
    pub fn settled(&self) -> Verdict {
        self.healthy()?;
        if self.leader.is_none() {
            return Err("no leader is known".to_owned());
        }
        if let Some(pending) = self.pending {
            return Err(format!(
                "shards are moving until map {pending} is committed"
            ));
        }
        for member in &self.members {
            if let Some(why) = unsettled(member) {
                let lags = self.conditions.iter().find(|it| it.name == CATCHING_UP);
                let cause = lags.map(|lags| format!("; {}", lags.reason));
                return Err(format!(
                    "{} {why}{}",
                    member.node,
                    cause.unwrap_or_default()
                ));
            }
        }
        if let Some(risk) = &self.quorum_risk {
            return Err(risk.clone());
        }
        if let Some(found) = self
            .conditions
            .iter()
            .find(|found| found.effect >= Effect::Unsettled)
        {
            return Err(found.reason.clone());
        }
        let owned: usize = self.members.iter().map(|member| member.shards).sum();
        let shards = self.shards as usize;
        if owned != shards || shards == 0 {
            return Err(format!("{owned} of {shards} shards have an owner"));
        }
        // A node that returns from a cut hears the leader before it has the entries that it has missed.
        match self.state {
            NodeState::Resharding => {
                Err("the node has no lease, so its view may be outdated".to_owned())
            }
            _ => Ok(()),
        }
    }

    fn healthy(&self) -> Verdict {
        self.unhealthy.clone().map_or(Ok(()), Err)
    }
}

/// Why shards have to move to or from this member.
fn unsettled(member: &MemberStatus) -> Option<String> {
    let is_owner = member.worker.is_some();
    match member.state {
        MemberState::Alive => {}
        MemberState::Left | MemberState::Failed if !is_owner => return None,
        state => return Some(format!("is {state}")),
    }
    if !member.ready {
        return Some("is not ready".to_owned());
    }
    match member.cordon {
        Some(Cordon::Drained) if member.shards > 0 => Some("is being drained".to_owned()),
        Some(_) => None,
        None if is_owner || member.kind == MemberKind::NonMember => None,
        None => Some("has no shards yet".to_owned()),
    }
}
