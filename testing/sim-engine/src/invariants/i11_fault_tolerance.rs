//! I11: a cluster of three or more live nodes that may vote, which reports itself settled, survives the loss of any one.

use std::collections::BTreeSet;

use funk::ids::RaftId;
use funk::{MemberKind, MemberState, NodeStatus};

use super::{Verdict, Violation};

/// Checks the status of a node that reports itself settled against the leader's `voters` and the stores that really run.
pub fn check(
    status: &NodeStatus,
    voters: &[BTreeSet<RaftId>],
    live: &BTreeSet<&RaftId>,
) -> Verdict {
    let capable = status.members.iter().filter(|member| {
        let runs = live.iter().any(|id| id.node == member.node);
        runs && member.kind == MemberKind::Voter && member.state == MemberState::Alive
    });
    if capable.count() < 3 {
        return Ok(());
    }
    for voters in voters {
        let running = voters.iter().filter(|id| live.contains(id)).count();
        if running.saturating_sub(1) * 2 <= voters.len() {
            let what = format!(
                "{} reports the cluster settled, but only {running} of the voters {voters:?} run",
                status.node
            );
            return Err(Violation::new("I11", what));
        }
    }
    Ok(())
}
