//! What the seeds of a test have covered.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use funk_history::trace::{Activity, Handler, Source};

use super::recording::with;
use crate::fault_list::Kind;

/// Of the printed table. A program may name its jobs or timers after its data.
const MAX_ROWS: usize = 100;

/// How often a handler has run, and how often each kind of fault has hit it.
#[derive(Clone, Default, Debug)]
pub(super) struct Counts {
    pub(super) runs: u64,
    hits: BTreeMap<&'static str, u64>,
}

impl Counts {
    pub(super) fn hit(&mut self, kind: Kind) {
        *self.hits.entry(kind.name()).or_default() += 1;
    }
}

#[derive(Clone, Default, Debug)]
pub(super) struct Coverage {
    counts: BTreeMap<String, Counts>,
    /// The program's handlers, and whether each has run.
    declared: BTreeMap<Handler, bool>,
    /// The conditions of [`sometimes`], and whether each has been true.
    conditions: BTreeMap<String, bool>,
    pub(super) warnings: BTreeSet<String>,
}

impl Coverage {
    pub(super) fn declare(&mut self, handler: Handler) {
        self.declared.entry(handler).or_default();
    }

    pub(super) fn counts(&mut self, label: &str) -> &mut Counts {
        self.counts.entry(label.to_owned()).or_default()
    }

    /// The labels of the handlers that this kind of fault has hit.
    pub(super) fn hit_by(&self, kind: Kind) -> impl Iterator<Item = &str> {
        let counts = self.counts.iter();
        let hit = counts.filter(move |(_, counts)| counts.hits.contains_key(kind.name()));
        hit.map(|(label, _)| label.as_str())
    }

    /// Notes that the handler of an activity has run, and returns its name without the key.
    pub(super) fn identify(&mut self, Activity { handler, key, .. }: &Activity) -> String {
        let Handler { source, kind, name } = handler;
        if *source == Source::Route {
            let (method, path) = name.split_once(' ').unwrap_or_default();
            return format!("{source} {method} {}", self.route(path, key));
        }
        if is_of_core(*source) {
            self.declared
                .entry(handler.clone())
                .and_modify(|has_run| *has_run = true);
            return core_name(handler);
        }
        // One handler takes a message, whether it is asked or sent.
        let declared = if *source == Source::Call {
            Source::Message
        } else {
            *source
        };
        let mut candidates = [name, ""]
            .into_iter()
            .map(|name| Handler::new(declared, kind, name));
        if let Some(found) = candidates.find(|handler| self.declared.contains_key(handler)) {
            self.declared.insert(found, true);
        }
        format!("{source} {kind}/{name}")
    }

    fn route(&mut self, path: &str, key: &str) -> String {
        let routes = self
            .declared
            .iter_mut()
            .filter(|(route, _)| route.source == Source::Route && matches(&route.name, path));
        // A literal segment wins over a parameter, and that over a wildcard.
        let rank = |route: &str| {
            Vec::from_iter(
                route
                    .split('/')
                    .map(|part| (part.contains('{'), part.starts_with("{*"))),
            )
        };
        if let Some((route, has_run)) = routes.min_by_key(|(route, _)| rank(&route.name)) {
            *has_run = true;
            return route.name.clone();
        }
        let segments = path.split('/').map(|segment| {
            if segment == key && !key.is_empty() {
                "{key}"
            } else {
                segment
            }
        });
        Vec::from_iter(segments).join("/")
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.warnings.extend(other.warnings.iter().cloned());
        for (label, counts) in &other.counts {
            let sum = self.counts(label);
            sum.runs += counts.runs;
            for (kind, hits) in &counts.hits {
                *sum.hits.entry(kind).or_default() += hits;
            }
        }
        for (handler, has_run) in &other.declared {
            *self.declared.entry(handler.clone()).or_default() |= has_run;
        }
        for (name, was_true) in &other.conditions {
            *self.conditions.entry(name.clone()).or_default() |= was_true;
        }
    }

    /// Whether the summary must be shown even if the test passes.
    pub(super) fn needs_attention(&self) -> bool {
        let mut declared = self.declared.iter();
        !self.warnings.is_empty()
            || declared.any(|(handler, has_run)| !has_run && is_of_core(handler.source))
    }

    pub(super) fn never_true(&self) -> Vec<&String> {
        self.conditions
            .iter()
            .filter(|(_, was_true)| !**was_true)
            .map(|(name, _)| name)
            .collect()
    }
}

/// Whether the handler belongs to a service on the core, and not to entities or routes.
pub(super) fn is_of_core(source: Source) -> bool {
    matches!(
        source,
        Source::Service | Source::Hook | Source::Task | Source::Proposal | Source::Write
    )
}

/// Such as `call default/Add`, `call default` or `proposal`.
fn core_name(Handler { source, kind, name }: &Handler) -> String {
    format!("{source} {kind}/{name}")
        .trim_end_matches(['/', ' '])
        .to_owned()
}

/// Whether a path fits a route such as `/orders/{id}` or `/files/{*rest}`.
fn matches(route: &str, path: &str) -> bool {
    let mut segments = path.split('/');
    for part in route.split('/') {
        match segments.next() {
            Some(_) if part.starts_with("{*") => return true,
            Some(segment) if segment == part || part.contains('{') => {}
            _ => return false,
        }
    }
    segments.next().is_none()
}

/// Asserts that `condition` is true at least once, in at least one seed. Calls with the same name count together.
pub fn sometimes(name: &str, condition: bool) {
    with(|run| *run.coverage.conditions.entry(name.to_owned()).or_default() |= condition);
}

/// What a test has tried without a failure. It prints as a table of the handlers.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Summary {
    /// The seeds that have run.
    pub seeds: Range<u64>,
    /// Their simulated time, without what was skipped.
    pub simulated: Duration,
    pub(super) coverage: Coverage,
    /// The faults that had a time.
    pub(super) planned_faults: usize,
    /// Those of them that have begun.
    pub(super) injected_faults: usize,
}

impl Summary {
    pub(super) fn warn_of_uninjected_faults(&mut self) {
        let planned = self.planned_faults;
        let missed = planned.saturating_sub(self.injected_faults);
        if missed > 0 {
            self.coverage.warnings.insert(format!(
                "{missed} of {planned} planned faults were never injected; keep the test running until the faults have ended"
            ));
        }
    }

    /// The routes, handlers and hooks of the program that no seed has run.
    pub fn never_ran(&self) -> Vec<String> {
        let unused = self
            .coverage
            .declared
            .iter()
            .filter(|(_, has_run)| !**has_run);
        let describe =
            |handler @ Handler { source, kind, name }: &Handler| match (source, name.is_empty()) {
                _ if is_of_core(*source) => core_name(handler),
                (Source::Route, _) => format!("{source} {name}"),
                (_, true) => format!("{source} {kind}/*"),
                (_, false) => format!("{source} {kind}/{name}"),
            };
        unused.map(|(handler, _)| describe(handler)).collect()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "seeds {:?} held: {:.1} s simulated",
            self.seeds,
            self.simulated.as_secs_f64()
        )?;
        let all = &self.coverage.counts;
        let width = all
            .keys()
            .take(MAX_ROWS)
            .map(|label| label.chars().count())
            .max()
            .unwrap_or(0);
        if !all.is_empty() {
            write!(f, "\n  {:width$} {:>7}  hit by", "handler", "runs")?;
        }
        for (label, Counts { runs, hits }) in all.iter().take(MAX_ROWS) {
            let hits = Vec::from_iter(hits.iter().map(|(kind, hits)| format!("{kind} {hits}")));
            let hits = if hits.is_empty() {
                "no fault".to_owned()
            } else {
                hits.join(", ")
            };
            write!(f, "\n  {label:width$} {runs:7}  {hits}")?;
        }
        if all.len() > MAX_ROWS {
            write!(f, "\n  and {} more", all.len() - MAX_ROWS)?;
        }
        for warning in self.coverage.warnings.iter().take(MAX_ROWS) {
            write!(f, "\n  warning: {warning}")?;
        }
        self.never_ran()
            .iter()
            .try_for_each(|handler| write!(f, "\n  never ran: {handler}"))
    }
}
