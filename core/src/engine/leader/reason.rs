//! The human-readable reason that accompanies a proposed map.

use std::collections::{BTreeMap, BTreeSet};

use super::{Context, LeaderState};
use crate::engine::map::placement::Candidate;
use crate::engine::membership::Member;
use crate::types::ids::{Instance, NodeId};
use crate::types::tags::VERSION_TAG;

/// Maximum number of nodes or shards named in one list. There may be thousands.
const MAX_NAMED: usize = 5;
/// How much of a version is quoted. Enough for a git commit.
const MAX_VERSION_CHARS: usize = 40;

impl LeaderState {
    /// Describes why shards move: which nodes went and why, which came, and which pins apply.
    pub(super) fn reason(
        &self,
        cx: &Context<'_>,
        held: &BTreeSet<Instance>,
        next: &BTreeSet<Instance>,
        wanted: &[Candidate],
    ) -> String {
        let has = |all: &BTreeSet<Instance>, node: &NodeId| {
            all.iter().any(|instance| instance.node == *node)
        };
        let went = held.difference(next).map(|gone| {
            let node = &gone.node;
            let is_unready = |member: &Member| member.instance == *gone && !member.ready;
            let why = if has(next, node) {
                "was restarted"
            } else if !self.is_alive(cx, gone) {
                "does not answer"
            } else if cx.cordons.contains_key(node) {
                "is drained"
            } else if cx.members.get(node).is_some_and(is_unready) {
                "is not ready"
            } else {
                "leaves"
            };
            let member = cx.members.get(node).filter(|member| is_unready(member));
            match member.and_then(Member::slow_cause) {
                Some(cause) => format!("{node} {why} ({cause})"),
                None => format!("{node} {why}"),
            }
        });
        let new = next
            .difference(held)
            .filter(|instance| !has(held, &instance.node));
        let new = summarise(new.map(|instance| instance.node.to_string()));
        let came = new.map(|new| format!("{new} can take shards"));
        let pinned = self.pinned_by_order(cx, wanted).filter(|(shard, node)| {
            let owner = cx.committed.owner(*shard);
            owner.is_none_or(|owner| owner.node != **node)
        });
        let pinned = pinned.map(|(shard, node)| format!("shard {shard} is pinned to {node}"));
        let causes = [summarise(went), came, summarise(pinned)];
        let causes: Vec<String> = causes.into_iter().flatten().collect();
        let cause = match (&causes[..], &self.weights) {
            ([], Some(_)) => "new weights".to_owned(),
            ([], None) if self.uses_measured_loads(cx) => "measured load".to_owned(),
            ([], None) => "balance".to_owned(),
            _ => causes.join(", "),
        };
        match versions(cx, held.union(next)) {
            Some(versions) => format!("{cause} (rollout: {versions})"),
            None => cause,
        }
    }
}

/// How many of these nodes have each version of the application; `None` if all have the same.
fn versions<'a>(cx: &Context<'_>, nodes: impl Iterator<Item = &'a Instance>) -> Option<String> {
    let mut counts: BTreeMap<Option<&str>, usize> = BTreeMap::new();
    for member in nodes.filter_map(|instance| cx.member(instance)) {
        *counts.entry(member.tags.get(VERSION_TAG)).or_default() += 1;
    }
    let described = counts.iter().map(|(version, count)| match version {
        Some(version) => {
            let start: String = version.chars().take(MAX_VERSION_CHARS).collect();
            format!("{count} on {start:?}")
        }
        None => format!("{count} without a version"),
    });
    summarise(described).filter(|_| counts.len() > 1)
}

/// Joins the items, abbreviating a long list with "and N more"; `None` if it is empty.
fn summarise(mut all: impl Iterator<Item = String>) -> Option<String> {
    let mut named: Vec<String> = all.by_ref().take(MAX_NAMED).collect();
    let more = all.count();
    if more > 0 {
        named.pop();
        return Some(format!("{} and {} more", named.join(", "), more + 1));
    }
    (!named.is_empty()).then(|| named.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_names_all_of_a_few_and_some_of_many() {
        let names = |count: usize| summarise((1..=count).map(|n| format!("n{n}")));
        assert_eq!(names(0), None);
        assert_eq!(names(5).unwrap(), "n1, n2, n3, n4, n5");
        assert_eq!(names(6).unwrap(), "n1, n2, n3, n4 and 2 more");
    }
}
