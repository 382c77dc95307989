//! The figures that the project has targets for, today and in the first release.

use std::collections::BTreeMap;

use crate::compare::Table;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Release {
    Today,
    First,
}

impl Release {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Today => "today",
            Self::First => "first release",
        }
    }
}

#[derive(Clone, Copy)]
enum Target {
    /// So many times as fast as the rival.
    Times(f64),
    /// At most so much of a unit.
    Below(f64, &'static str),
    /// No more milliseconds than this other figure, within [`ALIKE`].
    Like(&'static str),
}

use Target::{Below, Like, Times};

/// Medians of a few kills differ by about this factor from run to run.
const ALIKE: f64 = 1.1;

#[rustfmt::skip]
const TARGETS: &[(&str, Target)] = &[
    ("a call over one hop, 100 B, 1 in flight, beside tonic over TLS", Times(2.0)),
    ("a call over one hop, 100 B, 32 in flight, beside tonic over TLS", Times(2.0)),
    ("a call over one hop, 10000 B, 32 in flight, beside tonic over TLS", Times(1.3)),
    ("a call over one hop, 1000000 B, 32 in flight, beside tonic over TLS", Times(1.0)),
    ("a client's call, 100 B, 32 in flight, beside a node's", Times(1.0)),
    ("a request here, 100 B, 32 in flight, beside the bare handler", Times(0.95)),
    ("a request forwarded, 100 B, 1 in flight, beside a plain proxy", Times(1.0)),
    ("a request forwarded, 100 B, 32 in flight, beside a plain proxy", Times(1.0)),
    ("5 idle nodes, 10000 shards: the leader", Below(1.0, "%")),
    ("5 idle nodes, 10000 shards: a follower", Below(0.5, "%")),
    ("5 idle nodes, 10000 shards: the leader's memory", Below(40.0, "MB")),
    ("5 nodes, lan, a node joins: the other shards", Below(10.0, "ms")),
    ("20 nodes, lan, a node joins: the other shards", Below(10.0, "ms")),
    ("50 nodes, lan, a node joins: the other shards", Below(10.0, "ms")),
    ("50 nodes, lan, a node is killed: its shards", Like("5 nodes, lan, a node is killed: its shards")),
    ("1000 nodes, 1000000 shards, one goes: the leader's time", Below(50.0, "ms")),
    ("1000 nodes, 1000000 shards, one goes: to each node", Below(16.0, "KiB")),
];

pub(crate) fn has_target(line: &str) -> bool {
    TARGETS.iter().any(|(what, _)| *what == line)
}

/// What was measured, by its line.
#[derive(Default)]
pub(crate) struct Figures(BTreeMap<(String, Release), f64>);

impl Figures {
    pub(crate) fn note(&mut self, what: String, release: Release, figure: f64) {
        self.0.insert((what, release), figure);
    }

    fn of(&self, what: &str, release: Release) -> Option<f64> {
        self.0.get(&(what.to_owned(), release)).copied()
    }

    fn row(&self, what: &str, target: Target) -> Option<Vec<String>> {
        let today = self.of(what, Release::Today)?;
        let shown = |figure: f64| match target {
            Times(_) => format!("{figure:.2} x"),
            Below(_, unit) => format!("{figure:.1} {unit}"),
            Like(_) => format!("{figure:.0} ms"),
        };
        let (wanted, is_reached) = match target {
            Times(least) => (shown(least), (today * 100.0).round() >= least * 100.0),
            Below(most, _) => (shown(most), today <= most),
            Like(other) => {
                let other = self.of(other, Release::Today)?;
                (
                    format!("as with 5 nodes ({}), within a tenth", shown(other)),
                    today <= other * ALIKE,
                )
            }
        };
        let first = self.of(what, Release::First).map_or("-".to_owned(), shown);
        let reached = if is_reached { "yes" } else { "no" };
        Some(vec![
            what.to_owned(),
            first,
            shown(today),
            wanted,
            reached.to_owned(),
        ])
    }

    pub(crate) fn table(&self) -> Table {
        Table {
            title: "Targets",
            about: "\
Medians from the sections below, beside those of the first release (commit 7b1e7f9) in the same run. A dash means that there is no figure \
for that release. [Scale](scale.md#what-limits-the-speed) says what is in the way where a target is not reached.",
            head: &["what", "first release", "today", "target", "reached"],
            rows: TARGETS
                .iter()
                .filter_map(|(what, target)| self.row(what, *target))
                .collect(),
        }
    }
}
