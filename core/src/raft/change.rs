//! Raft membership changes: by joint consensus, one at a time (rule M1).
//!
//! Openraft's own changes skip the joint configuration whenever old and new quorums intersect, so one of two voters could remove
//! the other alone. They can also join three sets of voters. [`Step`] therefore computes each configuration itself.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::MembershipError;
use openraft::membership::RaftMembershipEdit;
use openraft::raft::Precondition;
use openraft::vote::leader_id_std::CommittedLeaderId;

use super::LocalMember;
use super::types::{MemberAddr, Membership, Metrics};
use crate::engine::MemberChange;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::collect::CollectMap;
use crate::types::ids::RaftId;

/// One entry of a change. The new configuration shares a set of voters with the present one, so openraft appends it as it is.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// To this configuration if its voters are one of the present sets, otherwise to the joint one.
    Towards(MemberChange),
    /// To the newer set of voters. Former voters stay as learners, and the engine removes them if it still wants to. Those whose
    /// node has rejoined with another store are removed here, because the engine would not.
    LeaveJoint,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl RaftMembershipEdit<Membership> for Step {
    type Error = Infallible;

    fn apply(
        self,
        present: &Membership,
        _retain: bool,
    ) -> Result<Membership, MembershipError<RaftId, Infallible>> {
        let sets = present.get_joint_config();
        let last = sets.last().cloned().unwrap_or_default();
        let mut members: BTreeMap<_, _> = present
            .nodes()
            .map(|(id, addr)| (id.clone(), *addr))
            .collect_map();
        let voters = match self {
            Self::Towards(wanted) => {
                let is_direct = sets.contains(&wanted.voters) || mutated(Mutant::JointStepSkipped);
                let voters = match is_direct {
                    true => vec![wanted.voters],
                    false => vec![last, wanted.voters],
                };
                // Old voters stay members while the configuration is joint.
                members.retain(|id, _| voters[0].contains(id));
                let wanted = wanted.members.into_iter();
                members.extend(wanted.map(|(id, addr)| (id, MemberAddr(addr))));
                voters
            }
            Self::LeaveJoint => {
                members.retain(|id, _| {
                    last.contains(id) || last.iter().all(|voter| voter.node != id.node)
                });
                vec![last]
            }
        };
        Ok(Membership::new(voters, members)?)
    }
}

impl LocalMember {
    /// Changes the configuration. Returns whether that succeeded.
    pub(super) async fn change_members(&self, wanted: MemberChange) -> bool {
        if self.changing.swap(true, Ordering::SeqCst) {
            return false;
        }
        let done = self.execute(Step::Towards(wanted)).await;
        self.changing.store(false, Ordering::SeqCst);
        done
    }

    /// The term in which this node leads, once it has committed an entry in it. `None` if it does not lead, or if that takes
    /// longer than an election.
    async fn established_term(&self) -> Option<u64> {
        let mut metrics = self.raft.metrics();
        let established = async {
            loop {
                {
                    let seen = metrics.borrow_and_update();
                    let committed = seen.local_committed.map(|id| id.leader_id.term);
                    if seen.state != ServerState::Leader {
                        return None;
                    } else if committed == Some(seen.current_term) {
                        return Some(seen.current_term);
                    }
                }
                metrics.changed().await.ok()?;
            }
        };
        let timeout = self.election_max();
        self.environment.timeout(timeout, established).await?
    }

    /// Takes the step, and again if that led to a joint configuration. Returns whether all was committed.
    async fn execute(&self, step: Step) -> bool {
        // Openraft rejects an earlier change (rule R4), and logs that as an error.
        let Some(term) = self.established_term().await else {
            tracing::info!(
                "the raft configuration was not changed: this node is not an established leader"
            );
            return false;
        };
        loop {
            let in_term = Precondition::CommittedLeaderId {
                committed_leader_id: CommittedLeaderId::new(term),
            };
            let changed = self
                .raft
                .change_membership_if(step.clone(), true, [in_term]);
            match changed.await {
                Ok(response) if response.membership.as_ref().is_some_and(is_joint) => {}
                Ok(_) => return true,
                Err(error) => {
                    tracing::info!(%error, "the raft configuration was not changed");
                    return false;
                }
            }
        }
    }

    /// Completes a joint configuration that a failed leader left behind, which openraft does not do.
    pub(super) fn finish_abandoned_change(self: &Arc<Self>, seen: &Metrics) {
        let is_due = is_joint(seen.membership_config.membership())
            && seen.committed_membership_config == seen.membership_config;
        if !is_due || self.changing.swap(true, Ordering::SeqCst) {
            return;
        }
        let local = self.clone();
        self.environment.spawn(async move {
            if !local.execute(Step::LeaveJoint).await {
                // This leader was just elected or is about to be deposed: back off before the retry.
                local.environment.sleep(local.heartbeat()).await;
            }
            local.changing.store(false, Ordering::SeqCst);
        });
    }
}

fn is_joint(membership: &Membership) -> bool {
    membership.get_joint_config().len() > 1
}
