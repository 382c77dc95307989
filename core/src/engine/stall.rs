//! Diagnoses why a node is stalled before it becomes operational. For operators only: the protocol does not use the result.

use std::collections::BTreeMap;
use std::time::Duration;

use super::membership::{Member, MemberState};
use super::{Engine, Event, NodeState, Timer};
use crate::types::backoff::Backoff;
use crate::types::ids::{MemberKind, NodeId, RaftId};
use crate::types::stall::Standstill;
use crate::types::time::Time;

/// Time until the first diagnosis, and between later ones.
const CHECK_INTERVAL: Duration = Duration::from_secs(8);
/// How long before each diagnosis the voters are probed directly, and at what interval.
const PROBE_WINDOW: Duration = Duration::from_secs(4);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A node that has missed this many probes is unreachable.
const MISSED_PROBES: u32 = 3;
/// Maximum number of members that are probed.
const MAX_PROBED: usize = 9;
/// Initial delay before an unchanged diagnosis is reported again. It doubles each time.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(3_600));

/// The schedule and the latest result of the diagnosis.
#[derive(Debug)]
pub(super) struct StallDetector {
    check_at: Time,
    probe_at: Time,
    /// Direct probes sent to each node since the last diagnosis.
    probes: BTreeMap<NodeId, u32>,
    found: Option<Standstill>,
    report_at: Time,
    report_backoff: Duration,
}

impl StallDetector {
    pub(super) fn new(now: Time) -> Self {
        Self {
            check_at: now + CHECK_INTERVAL,
            probe_at: now + (CHECK_INTERVAL - PROBE_WINDOW),
            probes: BTreeMap::new(),
            found: None,
            report_at: now,
            report_backoff: BACKOFF.first,
        }
    }
}

impl Engine {
    /// Why the node is stalled, if it has been for a while.
    pub fn standstill(&self) -> Option<&Standstill> {
        self.stall_detector.found.as_ref()
    }

    fn is_waiting_for_leader(&self) -> bool {
        matches!(self.state, NodeState::Joining | NodeState::Voting)
    }

    pub(super) fn stall_timer(&self) -> Option<(Time, Timer)> {
        let waits = self.is_waiting_for_leader();
        let at = self
            .stall_detector
            .check_at
            .min(self.stall_detector.probe_at);
        waits.then_some((at, Timer::StallCheck))
    }

    pub(super) fn check_for_stall(&mut self) {
        if !self.is_waiting_for_leader() {
            self.stall_detector = StallDetector::new(self.now);
            return;
        }
        if self.now < self.stall_detector.check_at {
            return self.probe_possible_leaders();
        }
        let found = self.diagnose();
        self.stall_detector.check_at = self.now + CHECK_INTERVAL;
        self.stall_detector.probe_at = self.stall_detector.check_at - PROBE_WINDOW;
        self.stall_detector.probes.clear();
        let has_changed = found != self.stall_detector.found;
        if has_changed {
            self.stall_detector.report_backoff = BACKOFF.first;
        }
        if let Some(standstill) = &found
            && (has_changed || self.now >= self.stall_detector.report_at)
        {
            self.stall_detector.report_at = self.now + self.stall_detector.report_backoff;
            self.stall_detector.report_backoff = BACKOFF.after(self.stall_detector.report_backoff);
            self.emit(Event::StandsStill(standstill.clone()));
        }
        self.stall_detector.found = found;
    }

    /// Other nodes that gossip sees and that could lead: the voters, or all that may vote if this node knows no voters.
    fn possible_leaders(&self) -> Vec<&Member> {
        let voters = self.voters();
        let could_lead = |member: &&Member| {
            let node = &member.instance.node;
            let votes =
                voters.contains(node) || voters.is_empty() && member.kind == MemberKind::Voter;
            votes && member.is_present() && *node != self.config.instance.node
        };
        let members = self.membership.members().values();
        members.filter(could_lead).take(MAX_PROBED).collect()
    }

    /// Direct probes reveal a broken link, which gossip hides by also probing through other members.
    fn probe_possible_leaders(&mut self) {
        if self.now < self.stall_detector.probe_at {
            return;
        }
        self.stall_detector.probe_at = self.now + PROBE_INTERVAL;
        let nodes = self.possible_leaders().into_iter();
        let nodes: Vec<NodeId> = nodes.map(|member| member.instance.node.clone()).collect();
        for node in nodes {
            self.membership.probe_directly(&node);
            *self.stall_detector.probes.entry(node).or_default() += 1;
        }
        self.drain_membership();
    }

    /// Possible leaders that gossip shows as alive but that have responded to no direct probe.
    fn unreachable(&self) -> Option<Standstill> {
        let since = self.stall_detector.check_at - PROBE_WINDOW;
        let alive = self.possible_leaders().into_iter();
        let alive = alive.filter(|member| member.state == MemberState::Alive);
        let nodes = alive.map(|member| &member.instance.node).filter(|node| {
            self.stall_detector.probes.get(*node) >= Some(&MISSED_PROBES)
                && !self.membership.has_answered(node, since)
        });
        let nodes: Vec<NodeId> = nodes.cloned().collect();
        (!nodes.is_empty()).then_some(Standstill::Unreachable { nodes })
    }

    /// Whether enough voters are present, with their original stores, to elect a leader.
    pub(super) fn sees_majority(&self) -> bool {
        let Some(voters) = self.raft.voters.last() else {
            return false;
        };
        let (me, members) = (&self.config.instance.node, self.membership.members());
        let is_there = |id: &&RaftId| {
            let member = members.get(&id.node);
            id.node == *me
                || member.is_some_and(|member| member.is_present() && member.store == id.store)
        };
        voters.iter().filter(is_there).count() * 2 > voters.len()
    }

    fn diagnose(&self) -> Option<Standstill> {
        let me = &self.config.instance.node;
        let members = self.membership.members();
        if let Some(voters) = self.raft.voters.last().filter(|voters| !voters.is_empty()) {
            let others = voters.iter().filter(|id| id.node != *me);
            let is_present = |node: &NodeId| members.get(node).is_some_and(Member::is_present);
            let (there, gone): (Vec<_>, Vec<_>) = others.partition(|id| is_present(&id.node));
            let has_other_store = |id: &&RaftId| {
                let member = members.get(&id.node);
                member.is_some_and(|member| member.store != id.store)
            };
            let emptied: Vec<_> = there.into_iter().filter(has_other_store).collect();
            let names = |ids: Vec<&RaftId>| ids.iter().map(|id| id.node.clone()).collect();
            if (gone.len() + emptied.len()) * 2 < voters.len() {
                let missing =
                    (!gone.is_empty()).then(|| Standstill::VotersMissing { gone: names(gone) });
                let voters = voters.len();
                return self
                    .unreachable()
                    .or(missing)
                    .or(Some(Standstill::NoLeader { voters }));
            }
            return Some(Standstill::NoMajority {
                voters: voters.len(),
                gone: names(gone),
                emptied: names(emptied),
            });
        }
        let is_member = self.config.settings.kind != MemberKind::NonMember;
        // Non-members cannot help each other.
        let others = members.values().filter(|member| {
            member.instance.node != *me && (is_member || member.kind != MemberKind::NonMember)
        });
        let others: Vec<&Member> = others.filter(|member| member.is_present()).collect();
        if others.is_empty() {
            let seeds = self.seeds();
            let names = &self.config.settings.seed_names;
            if seeds.is_empty() && !names.is_empty() {
                let names = names.clone();
                return Some(Standstill::UnknownHosts { names });
            }
            let others = seeds.into_iter().filter(|addr| *addr != self.config.addr);
            let addresses: Vec<_> = others.collect();
            return (!addresses.is_empty()).then_some(Standstill::NobodyAnswers { addresses });
        }
        let names = |members: &[&Member]| {
            let names = members.iter().map(|member| member.instance.node.clone());
            names.collect::<Vec<_>>()
        };
        if self.membership.heard_cluster().is_some() {
            let nodes = names(&others);
            return self.unreachable().or(Some(match is_member {
                true => Standstill::NotTakenIn { nodes },
                false => Standstill::NoLeaderReported { nodes },
            }));
        }
        let may_found = |member: &&Member| member.kind == MemberKind::Voter && member.expect > 0;
        let here: Vec<&Member> = members
            .values()
            .filter(|member| member.is_present())
            .filter(may_found)
            .collect();
        match here.iter().map(|member| member.expect).max() {
            None => Some(Standstill::NoClusterToJoin {
                nodes: names(&others),
            }),
            Some(expected) if here.len() < usize::from(expected) => {
                Some(Standstill::FoundersMissing {
                    here: names(&here),
                    expected,
                })
            }
            Some(_) => None,
        }
    }
}
