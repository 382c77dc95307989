//! Members that lag: they lack entries which the leader has had for a while, so they cannot acknowledge a write soon (rule M24).
//!
//! Only the leader knows each member's progress. It tells the other nodes in a tag.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use super::membership::{Member, MemberState};
use super::{Engine, RaftMembers};
use crate::types::ids::{LogIndex, NodeId, RaftId};
use crate::types::tags::LAG_TAG;
use crate::types::time::Time;
use crate::types::timing::Timing;

/// A member may lack an entry for this long, or for a lease if that is longer. Load and slow fsyncs cause shorter lags.
const MIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the end of the log is recorded within one timeout.
const MARKS_PER_TIMEOUT: u32 = 8;
/// A member that has just returned is reported only after this time, so that an ordinary restart causes no warning.
const REPORT_DELAY: Duration = Duration::from_secs(1);
/// The most members that fit into the value of a tag.
const MAX_REPORTED: usize = 9;

fn timeout(timing: &Timing) -> Duration {
    MIN_TIMEOUT.max(timing.lease)
}

/// What a leader knows about the age of its entries.
#[derive(Debug)]
pub(super) struct Lags {
    elected_at: Time,
    /// A member that lacks this entry lags. `None` until raft has reported any progress in this term.
    due: Option<LogIndex>,
    /// The last index at the times since `due` was the last, oldest first.
    marks: VecDeque<(Time, LogIndex)>,
    /// The members in the latest report, each with the first index that it had acknowledged in a report.
    reported: BTreeMap<RaftId, Option<LogIndex>>,
}

impl Lags {
    pub(super) fn new(elected_at: Time) -> Self {
        Self {
            elected_at,
            due: None,
            marks: VecDeque::new(),
            reported: BTreeMap::new(),
        }
    }

    pub(super) fn advance(&mut self, now: Time, raft: &RaftMembers, timing: &Timing) {
        if raft.matched.is_empty() {
            return;
        }
        // The age of the entries of earlier terms is unknown, so they are all due.
        let due = self.due.get_or_insert(raft.last_index);
        *due = raft.last_index.min(*due);
        let timeout = timeout(timing);
        let needs_mark = match self.marks.back() {
            Some(&(at, index)) => {
                index < raft.last_index && now >= at + timeout / MARKS_PER_TIMEOUT
            }
            None => *due < raft.last_index,
        };
        if needs_mark {
            self.marks.push_back((now, raft.last_index));
        }
        while let Some((_, index)) = self.marks.pop_front_if(|(at, _)| now >= *at + timeout) {
            *due = index.min(raft.last_index);
        }
    }

    /// Whether the member has acknowledged every entry that is due, to this leader.
    pub(super) fn keeps_up(&self, raft: &RaftMembers, id: &RaftId) -> bool {
        let matched = raft.matched.get(id);
        matched
            .zip(self.due)
            .is_some_and(|(matched, due)| *matched >= due)
    }

    /// Whether the member does not keep up, although this leader has led for long enough to tell.
    pub(super) fn lags(&self, now: Time, raft: &RaftMembers, id: &RaftId, timing: &Timing) -> bool {
        !self.keeps_up(raft, id) && now >= self.elected_at + timeout(timing)
    }
}

/// How far a lagging member has come, as the leader reports it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Report<'a> {
    pub(crate) node: &'a str,
    /// The entries that it has received since it was first reported.
    done: u64,
    /// Those, and the entries that it still lacks. 0 if the leader does not know what it has.
    total: u64,
}

impl<'a> Report<'a> {
    /// The reports in a member's tag. Whatever is malformed there is skipped.
    pub(crate) fn all_of(member: &'a Member) -> impl Iterator<Item = Self> {
        let tag = member.tags.get(LAG_TAG).filter(|_| member.state.is_there());
        tag.unwrap_or_default().split(' ').filter_map(Self::parse)
    }

    fn parse(text: &'a str) -> Option<Self> {
        let (node, progress) = text.split_once('=')?;
        let (done, total) = progress.split_once('/')?;
        Some(Self {
            node,
            done: done.parse().ok()?,
            total: total.parse().ok()?,
        })
    }

    fn encode(self) -> String {
        format!("{}={}/{}", self.node, self.done, self.total)
    }
}

impl fmt::Display for Report<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, done, total } = *self;
        match done.saturating_mul(100).checked_div(total) {
            Some(percent) => write!(
                f,
                "{node} is catching up with the log: {} % of {total} entries",
                percent.min(99)
            ),
            None => write!(
                f,
                "{node} is catching up with the log, and has acknowledged no entry of this leader yet"
            ),
        }
    }
}

impl Engine {
    /// The value for this node's [`LAG_TAG`]: the running members that lag, voters first. `None` unless it leads.
    pub(crate) fn report_lags(&mut self) -> Option<String> {
        let lags = &mut self.leader_state.as_mut()?.lags;
        let (now, raft, timing) = (self.now, &self.raft, &self.config.settings.timing);
        let is_reported = |id: &&RaftId| {
            let member = self.membership.members().get(&id.node);
            let member = member.filter(|member| member.store == id.store && member.is_present());
            let has_run = |member: &Member| {
                member.state == MemberState::Alive && now >= member.since + REPORT_DELAY
            };
            id.node != self.config.instance.node
                && lags.lags(now, raft, id, timing)
                && member.is_some_and(|member| has_run(member) || lags.reported.contains_key(id))
        };
        let mut lagging: Vec<&RaftId> = raft.members.keys().filter(is_reported).collect();
        lagging.sort_by_key(|id| !raft.voters.iter().any(|voters| voters.contains(id)));
        lagging.truncate(MAX_REPORTED);
        lags.reported.retain(|id, _| lagging.contains(&id));
        let mut reports = Vec::new();
        for id in lagging {
            let matched = raft.matched.get(id).copied();
            let first = lags.reported.entry(id.clone()).or_default();
            *first = first.or(matched).min(matched);
            let since_first =
                |index: LogIndex| first.map_or(0, |first| index.0.saturating_sub(first.0));
            let report = Report {
                node: id.node.as_str(),
                done: matched.map_or(0, since_first),
                total: since_first(raft.last_index),
            };
            reports.push(report.encode());
        }
        (!reports.is_empty()).then(|| reports.join(" "))
    }

    /// Whether a leader reports that this node lags. Every voter is consulted, because a node that lags may know no leader.
    pub(super) fn is_reported_lagging(&self, node: &NodeId) -> bool {
        let voters = self.raft.voters.iter().flatten().map(|id| &id.node);
        let leaders = voters.chain(&self.leader);
        let leaders = leaders.filter_map(|leader| self.membership.members().get(leader));
        leaders
            .flat_map(Report::all_of)
            .any(|report| report.node == node.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::StoreId;

    #[test]
    fn m24_only_a_lag_that_lasts_counts() {
        let id = RaftId {
            node: NodeId::new("n2").unwrap(),
            store: StoreId(1),
        };
        let mut lags = Lags::new(Time::default());
        let mut keeps_up = |ms, matched, last| {
            let raft = RaftMembers {
                matched: [(id.clone(), LogIndex(matched))].into(),
                last_index: LogIndex(last),
                ..RaftMembers::default()
            };
            let now = Time::default() + Duration::from_millis(ms);
            lags.advance(now, &raft, &Timing::lan());
            lags.keeps_up(&raft, &id)
        };
        assert!(!keeps_up(0, 5, 10), "it lacks entries of earlier terms");
        assert!(keeps_up(10, 10, 10));
        // A steady load keeps it a second and 1,000 entries behind.
        for ms in (100..10_000).step_by(100) {
            assert!(keeps_up(ms, ms.saturating_sub(1_000).max(10), ms));
        }
        assert!(keeps_up(10_800, 8_900, 9_900));
        assert!(!keeps_up(11_300, 8_900, 9_900));
        assert!(keeps_up(11_400, 9_900, 9_900));
    }

    #[test]
    fn a_report_is_read_as_it_was_written_and_garbage_is_skipped() {
        let report = Report::parse("n3=42/400").unwrap();
        assert_eq!(report.encode(), "n3=42/400");
        assert_eq!(
            report.to_string(),
            "n3 is catching up with the log: 10 % of 400 entries"
        );
        for garbage in ["", "n3", "n3=4", "n3=a/1", "n3=1/-1"] {
            assert_eq!(Report::parse(garbage), None);
        }
    }
}
