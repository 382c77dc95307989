//! Raft membership changes: by joint consensus, one at a time (rule M1).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::Precondition;
use openraft::vote::leader_id_std::CommittedLeaderId;
use openraft::{ChangeMembers, ServerState};

use super::LocalMember;
use super::types::{MemberAddr, Metrics, StoredMembership};
use crate::engine::MemberChange;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::RaftId;

type Change = ChangeMembers<RaftId, MemberAddr>;

/// The calls to openraft: the main change, then the removal of any members that it leaves behind.
#[derive(Debug, PartialEq)]
struct Plan {
    change: Change,
    /// Whether removed voters stay as learners.
    retain: bool,
    then_remove: BTreeSet<RaftId>,
}

/// Plans the steps from the `present` configuration to the `wanted` one.
fn plan(present: &StoredMembership, wanted: &MemberChange) -> Plan {
    let members: BTreeMap<RaftId, MemberAddr> = wanted
        .members
        .iter()
        .map(|(id, addr)| (id.clone(), MemberAddr(*addr)))
        .collect();
    let voters: BTreeSet<RaftId> = present.voter_ids().collect();
    let gone = present
        .nodes()
        .map(|(id, _)| id)
        .filter(|id| !members.contains_key(*id));
    let (gone_voters, gone_learners): (BTreeSet<RaftId>, BTreeSet<RaftId>) =
        gone.cloned().partition(|id| voters.contains(id));
    // Old voters must stay members while the configuration is joint, so they cannot be removed by name. In its second step
    // openraft drops either all former voters or none.
    let demoted = voters
        .iter()
        .any(|id| !wanted.voters.contains(id) && members.contains_key(id));
    Plan {
        change: ChangeMembers::Batch(vec![
            ChangeMembers::SetNodes(members),
            ChangeMembers::RemoveNodes(gone_learners),
            ChangeMembers::ReplaceAllVoters(wanted.voters.clone()),
        ]),
        retain: demoted,
        then_remove: if demoted {
            gone_voters
        } else {
            BTreeSet::new()
        },
    }
}

impl LocalMember {
    /// Changes the configuration. Returns whether that succeeded.
    pub(super) async fn change_members(&self, wanted: MemberChange) -> bool {
        if self.changing.swap(true, Ordering::SeqCst) {
            return false;
        }
        let present = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.clone()
        };
        let plan = plan(&present, &wanted);
        let done = self.execute(plan).await;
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
                    } else if committed == Some(seen.current_term)
                        || mutated(Mutant::VotersChangedBeforeFirstCommit)
                    {
                        return Some(seen.current_term);
                    }
                }
                metrics.changed().await.ok()?;
            }
        };
        let timeout = self.election_max();
        self.environment.timeout(timeout, established).await?
    }

    async fn execute(&self, plan: Plan) -> bool {
        // Rule R4. An earlier leader may hold an uncommitted configuration whose quorums do not intersect the new one's. An entry
        // of this term, committed under the present configuration, keeps it from being elected.
        let Some(term) = self.established_term().await else {
            tracing::info!(
                "the raft configuration was not changed: this node is not an established leader"
            );
            return false;
        };
        let change_in_term = |change: Change, retain| {
            let committed_leader_id = CommittedLeaderId::new(term);
            let in_term = Precondition::CommittedLeaderId {
                committed_leader_id,
            };
            self.raft.change_membership_if(change, retain, [in_term])
        };
        let changed = change_in_term(plan.change, plan.retain).await;
        if let Err(error) = changed {
            tracing::info!(%error, "the raft configuration was not changed");
            return false;
        }
        if plan.then_remove.is_empty() {
            return true;
        }
        let removal = ChangeMembers::RemoveNodes(plan.then_remove);
        let removed = change_in_term(removal, true).await;
        removed
            .inspect_err(|error| tracing::info!(%error, "members were not removed"))
            .is_ok()
    }

    /// Completes a joint configuration that a failed leader left behind, which openraft does not do.
    ///
    /// Former voters stay as learners, and the engine removes them if it still wants to. Those whose node has rejoined with
    /// another store are removed here, because the engine would not.
    pub(super) fn finish_abandoned_change(self: &Arc<Self>, seen: &Metrics) {
        let joint = seen.membership_config.membership().get_joint_config();
        let [.., last] = joint.as_slice() else { return };
        let is_committed = seen.committed_membership_config == seen.membership_config;
        if joint.len() < 2 || !is_committed || self.changing.swap(true, Ordering::SeqCst) {
            return;
        }
        let replaced = seen
            .membership_config
            .nodes()
            .map(|(id, _)| id)
            .filter(|id| !last.contains(*id) && last.iter().any(|voter| voter.node == id.node));
        let plan = Plan {
            change: ChangeMembers::AddVoterIds(BTreeSet::new()),
            retain: true,
            then_remove: replaced.cloned().collect(),
        };
        let local = self.clone();
        self.environment.spawn(async move {
            if !local.execute(plan).await {
                // This leader was just elected or is about to be deposed: back off before the retry.
                local.environment.sleep(local.heartbeat()).await;
            }
            local.changing.store(false, Ordering::SeqCst);
        });
    }
}
