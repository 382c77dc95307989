//! How many more voters can fail, and whether it is safe to stop one (rule M17). Diagnostic only: the protocol does not use
//! it.

use std::collections::BTreeSet;

use super::Engine;
use super::membership::Member;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{MemberKind, NodeId, RaftId};
use crate::types::stall::list;

/// The voters, as one node sees them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Quorum {
    /// Size of the set of voters.
    pub voters: usize,
    /// How many more of them can fail before the cluster stops.
    pub fault_tolerance: u32,
    /// Why no voter should be stopped now, and what helps.
    pub risk: Option<String>,
}

impl Engine {
    /// The voters as this node sees them; `None` if it knows no raft configuration.
    pub fn quorum(&self) -> Option<Quorum> {
        let voters = self.raft.voters.last().filter(|last| !last.is_empty())?;
        let tolerance = |voters: &BTreeSet<RaftId>| {
            let live = voters
                .iter()
                .filter(|id| self.is_live(id) && !self.lags(id))
                .count();
            live.saturating_sub(voters.len() / 2 + 1) as u32
        };
        let fault_tolerance = self.raft.voters.iter().map(tolerance).min()?;
        let risk = self.risk(voters, fault_tolerance);
        Some(Quorum {
            voters: voters.len(),
            fault_tolerance,
            risk: risk.filter(|_| !mutated(Mutant::SettledWithoutTolerance)),
        })
    }

    fn risk(&self, voters: &BTreeSet<RaftId>, fault_tolerance: u32) -> Option<String> {
        // The leader knows of a change before it shows in any raft configuration.
        let is_changing = self
            .leader_state
            .as_ref()
            .is_some_and(|l| l.is_changing_members());
        if is_changing || self.raft.voters.len() > 1 {
            return Some("the raft configuration is changing".to_owned());
        }
        if fault_tolerance > 0 {
            return None;
        }
        let missing = voters.iter().filter(|id| !self.is_live(id));
        let is_slow = |node: &&NodeId| {
            let member = self.membership.members().get(*node);
            member.is_some_and(|member| member.is_present() && member.is_slow())
        };
        let (slow, missing): (Vec<_>, Vec<_>) = missing.map(|id| &id.node).partition(is_slow);
        let lagging = voters.iter().filter(|id| self.is_live(id) && self.lags(id));
        let lagging: Vec<&NodeId> = lagging.map(|id| &id.node).collect();
        let mut causes = Vec::new();
        if !missing.is_empty() {
            causes.push(format!(
                "{} of {} are missing: {}; start them, add a node, or run `funk ctl remove NAME` for one that is gone for good",
                missing.len(),
                voters.len(),
                list(&missing)
            ));
        }
        if !slow.is_empty() {
            causes.push(format!(
                "{} of {} are slow: {}; their conditions name the cause, so repair that or add a node",
                slow.len(),
                voters.len(),
                list(&slow)
            ));
        }
        if !lagging.is_empty() {
            causes.push(format!(
                "{} of {} are still catching up: {}; wait for them",
                lagging.len(),
                voters.len(),
                list(&lagging)
            ));
        }
        if !causes.is_empty() {
            let causes = causes.join(". Also, ");
            let working = voters.len() - missing.len() - slow.len() - lagging.len();
            let effect = match !lagging.is_empty() && working <= voters.len() / 2 {
                true => "writes are delayed",
                false => "the cluster stops if another voter fails",
            };
            return Some(format!("{effect}, because {causes}"));
        }
        let waits_for_vote = |member: &&Member| {
            let votes = voters.iter().any(|id| id.node == member.instance.node);
            member.kind == MemberKind::Voter && member.is_present() && !votes
        };
        let has_vacancy = voters.len() < self.config.settings.voters;
        let waiting = self.membership.members().values().find(waits_for_vote);
        let waiting = waiting.filter(|_| has_vacancy)?;
        Some(format!("{} has no vote yet", waiting.instance.node))
    }

    /// Whether the voter cannot acknowledge a write soon (rule M24).
    fn lags(&self, id: &RaftId) -> bool {
        match &self.leader_state {
            Some(_) if id.node == self.config.instance.node => false,
            Some(leader) => !leader.lags.keeps_up(&self.raft, id),
            None => self.is_reported_lagging(&id.node) && !mutated(Mutant::ReportedLagIgnored),
        }
    }

    /// Whether the voter is running with the store that holds its vote, can write to it, and is not leaving.
    fn is_live(&self, id: &RaftId) -> bool {
        let timing = &self.config.settings.timing;
        let answers = || {
            let leader = self.leader_state.as_ref();
            id.node == self.config.instance.node
                || leader.is_none_or(|leader| leader.answers(&id.node, self.now, timing))
        };
        let member = self.membership.members().get(&id.node);
        member.is_some_and(|member| {
            member.is_present() && member.store == id.store && member.can_vote()
        }) && answers()
    }
}
