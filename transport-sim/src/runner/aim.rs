//! Aims faults at the moments at which a program is most likely to be wrong.
//!
//! The moments of a program are not known before it runs. So the first run of a seed chooses its faults as it meets them, and names
//! each by its moment and the number of the visit. Later runs of that seed get those faults as a list.

use std::collections::BTreeMap;
use std::time::Duration;

use funk::NodeId;
use funk::runtime::Environment;
use funk_history::trace::Hold;

use super::recording::with;
use super::summary::Coverage;
use super::tasks::unharmed_periods;
use super::timeline::Topic;
use crate::fault_list::{Fault, Kind, Target, Theme};
use crate::network::scramble;
use crate::random::Random;

/// From the end of one fault to the next. Faults that overlap take the quorum away, and then no key moves.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// Bounds the cost of a program with many moments.
const MAX_CHOSEN: usize = 24;
/// How long a handler waits for its shard to move. Timers and messages are cut off after 250 ms.
const MOVE_HOLD: Duration = Duration::from_millis(400);
/// Crashes come most often, because they lose the most.
const KINDS: [Kind; 6] = [
    Kind::Kill,
    Kind::Kill,
    Kind::Kill,
    Kind::Kill,
    Kind::PowerCut,
    Kind::Pause,
];
const KINDS_WITHOUT_CRASH: [Kind; 3] = [Kind::Pause, Kind::Move, Kind::Move];

/// Where in a handler a moment is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    During,
    /// A step's action has begun, and waits for something outside.
    DuringAction,
    /// The first handler of a key on its new owner.
    AfterMove,
    /// A step's action has succeeded, and its result is not stored yet.
    AfterAction,
    BeforeCommit,
    AfterCommit,
    /// A service on the core has returned its reply, and that is not sent yet.
    BeforeReply,
    BeforeHook,
    /// The next owner has an older copy of the shard's state, and the last changes are not sent yet.
    BeforeFinalExport,
    /// A hook has returned, and the node has not acted on that yet.
    AfterHook,
    DuringProposal,
    /// The leader has applied another node's entry, and has not responded yet.
    AfterProposal,
    /// A write is on its way to the mock of an outside store.
    DuringWrite,
    /// The same two, outside any call or hook.
    DuringTask,
    /// The node has just become the leader.
    AfterElection,
    /// The program has marked it.
    Marked,
}

impl Phase {
    /// Its name, and the share of the seeds that aim at one such moment. A run has time for only a few faults.
    fn describe(self) -> (&'static str, f64) {
        match self {
            Self::During => ("during", 0.05),
            Self::DuringAction => ("during", 0.8),
            Self::AfterMove => ("after-move", 0.05),
            Self::AfterAction => ("after-action", 0.6),
            Self::BeforeCommit => ("before-commit", 0.6),
            Self::AfterCommit => ("after-commit", 0.1),
            Self::BeforeReply => ("before-reply", 0.3),
            Self::BeforeHook => ("before", 0.15),
            Self::BeforeFinalExport => ("before", 0.9),
            Self::AfterHook => ("after", 0.15),
            Self::DuringProposal => ("during", 0.3),
            Self::AfterProposal => ("after-commit", 0.7),
            Self::DuringWrite => ("during", 0.8),
            Self::DuringTask => ("during", 0.8),
            Self::AfterElection => ("after-election", 0.3),
            Self::Marked => ("moment", 0.7),
        }
    }

    /// How often a seed hits such a moment. These two do harm only together with other requests, so one hit often shows nothing.
    fn max_hits(self) -> usize {
        match self {
            Self::BeforeFinalExport => 3,
            Self::DuringWrite => 2,
            _ => 1,
        }
    }

    /// The kinds of faults that a seed chooses from.
    fn kinds(self, theme: Theme) -> &'static [Kind] {
        // A move would only wait for a hook or a write.
        let ignores_moves = matches!(
            self,
            Self::BeforeHook
                | Self::BeforeFinalExport
                | Self::AfterHook
                | Self::DuringProposal
                | Self::AfterProposal
                | Self::DuringWrite
                | Self::DuringTask
                | Self::AfterElection
        );
        match theme {
            Theme::Moves if ignores_moves => &[Kind::Pause],
            Theme::Moves => &KINDS_WITHOUT_CRASH,
            Theme::AimedCrashes | Theme::Disorder => &KINDS,
        }
    }
}

#[derive(Default)]
pub(crate) struct Aim {
    /// The nodes that may be hit now.
    pub(crate) nodes: Vec<NodeId>,
    /// The faults that wait for their moments.
    pub(crate) planned: Vec<Fault>,
    /// Those whose moment has come in this step, each with its node.
    pub(crate) due: Vec<Fault>,
    /// The seed, if this run chooses faults.
    pub(super) seed: Option<u64>,
    pub(super) chosen: Vec<Fault>,
    /// How many faults have begun at their times. Aimed ones do not count.
    pub(crate) timed: usize,
    visits: BTreeMap<String, u32>,
    next_choice: Duration,
}

impl Aim {
    /// Counts a visit of a moment, and returns the fault that is aimed at it.
    pub(super) fn visit(
        &mut self,
        now: Duration,
        node: &str,
        phase: Phase,
        label: &str,
    ) -> Option<Fault> {
        let node = self
            .nodes
            .iter()
            .find(|known| known.as_str() == node)?
            .clone();
        let (name, _) = phase.describe();
        let moment = format!("{name} {label}").trim_end().to_owned();
        let visits = self.visits.entry(moment.clone()).or_default();
        *visits += 1;
        let target = Target {
            moment,
            visit: *visits,
        };
        let planned = self
            .planned
            .iter()
            .find(|fault| fault.target.as_ref() == Some(&target));
        let mut fault = planned
            .cloned()
            .or_else(|| self.choose(now, target, phase))?;
        fault.nodes = vec![node];
        self.due.push(fault.clone());
        Some(fault)
    }

    /// Describes the planned faults whose moments have not come.
    pub(super) fn missed(&self) -> impl Iterator<Item = String> {
        let is_missed = |target: &Target| {
            self.visits
                .get(&target.moment)
                .is_none_or(|visits| *visits < target.visit)
        };
        let missed = self
            .planned
            .iter()
            .filter(move |fault| fault.target.as_ref().is_some_and(is_missed));
        missed.map(|fault| format!("`{fault}` did not happen, because its moment did not come"))
    }

    /// Faults that might each do the harm of this whole run: one for each moment of each handler that it has hit.
    pub(super) fn direct_faults(&self, coverage: &Coverage) -> Vec<Fault> {
        let mut faults = Vec::new();
        for kind in [Kind::Kill, Kind::PowerCut, Kind::Pause, Kind::Move] {
            for label in coverage.hit_by(kind) {
                let suffix = format!(" {label}");
                let moments = self.visits.keys();
                let own = moments.filter(|moment| *moment == label || moment.ends_with(&suffix));
                faults.extend(own.map(|moment| {
                    let moment = moment.clone();
                    aimed(kind, Target { moment, visit: 1 }, millis_of(kind).1)
                }));
            }
        }
        faults
    }

    /// Each seed picks some of the moments, and hits most of those once. So a rare moment is hit as often as a frequent one.
    fn choose(&mut self, now: Duration, target: Target, phase: Phase) -> Option<Fault> {
        let (_, share) = phase.describe();
        let mix = |hash, byte| scramble(hash) ^ u64::from(byte);
        let mut random = Random::new(target.moment.bytes().fold(self.seed?, mix));
        let targets = self.chosen.iter().flat_map(|fault| &fault.target);
        let hits = targets.filter(|hit| hit.moment == target.moment).count();
        if !random.chance(share)
            || hits == phase.max_hits()
            || now < self.next_choice
            || self.chosen.len() == MAX_CHOSEN
        {
            return None;
        }
        // Mostly the first visit, because there may be no second.
        let first_visits: &[u64] = match phase {
            Phase::DuringTask => &[unharmed_periods(self.seed?) + 1],
            _ => &[1, 1, 1, 1, 1, 2, 3, 6],
        };
        if u64::from(target.visit) < random.pick(first_visits) {
            return None;
        }
        let kind = random.pick(phase.kinds(Theme::of(self.seed?)));
        let (shortest, longest) = millis_of(kind);
        let fault = aimed(kind, target, random.between(shortest, longest));
        self.next_choice = now
            + MIN_INTERVAL
            + if kind == Kind::Move {
                MOVE_HOLD
            } else {
                fault.duration
            };
        self.chosen.push(fault.clone());
        Some(fault)
    }
}

/// The shortest and the longest duration of an aimed fault.
fn millis_of(kind: Kind) -> (u64, u64) {
    match kind {
        // Long enough for another node to take over.
        Kind::Pause | Kind::Move => (600, 1_200),
        _ => (20, 300),
    }
}

fn aimed(kind: Kind, target: Target, millis: u64) -> Fault {
    Fault {
        kind,
        nodes: Vec::new(),
        at: Duration::ZERO,
        duration: Duration::from_millis(millis),
        target: Some(target),
    }
}

/// Keeps the running task at its moment. The fault itself follows at the end of the step.
pub(super) fn hold(fault: &Fault) -> Hold {
    let node = Environment::current();
    if fault.kind == Kind::Move {
        return Box::pin(node.sleep(MOVE_HOLD));
    }
    node.pause();
    match fault.kind {
        Kind::Pause => Box::pin(node.sleep(fault.duration)),
        _ => Box::pin(std::future::pending()),
    }
}

/// Marks a moment at which some seeds crash or pause the node, or move its shards.
pub async fn moment(name: &str) {
    let fault = with(|run| {
        let (node, label) = (run.runtimes.running_node()?, label(name));
        let fault = run.aim.visit(run.now, &node, Phase::Marked, &label);
        let counts = run.coverage.counts(&format!("moment {label}"));
        counts.runs += 1;
        fault.iter().for_each(|fault| counts.hit(fault.kind));
        run.push_in_activity(Some(node), Topic::Note, format!("moment {name:?}"));
        fault
    });
    if let Some(fault) = fault.flatten() {
        hold(&fault).await;
    }
}

/// Notes that the running node has become the leader, among the faults. The node is not held at that moment.
pub(crate) fn elected() {
    with(|run| {
        let node = run.runtimes.running_node()?;
        run.push(
            Some(node.clone()),
            Topic::Fault,
            "",
            "is elected".to_owned(),
        );
        run.aim.visit(run.now, &node, Phase::AfterElection, "")
    });
}

/// The running node is the first to apply an entry, and so leads. A fault here leaves the proposer without an outcome.
pub(super) fn committed() {
    let fault = with(|run| {
        let node = run.runtimes.running_node()?;
        let is_awaited = run.handlers.has_call_proposing_beside(&node);
        is_awaited.then(|| {
            run.aim
                .visit(run.now, &node, Phase::AfterProposal, "proposal")
        })?
    });
    // The node's tasks stop at once, although this one cannot wait.
    drop(fault.flatten().as_ref().map(hold));
}

/// A name as it stands in a list of faults. Numbers and ids become `*`, so that `page-1` and `page-2` are one handler.
pub(super) fn label(name: &str) -> String {
    let mut label = String::new();
    for piece in name.split_inclusive(|c: char| !c.is_alphanumeric()) {
        let word = piece.trim_end_matches(|c: char| !c.is_alphanumeric());
        let is_id = word.chars().all(|c| c.is_ascii_hexdigit())
            && word.contains(|c: char| c.is_ascii_digit());
        label += if is_id { "*" } else { word };
        // These would end a fault, or the quoted list in the command that replays it.
        label +=
            &piece[word.len()..].replace(|c: char| c == ';' || c == '\'' || c.is_control(), " ");
    }
    Vec::from_iter(label.split_whitespace()).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_have_no_ids_and_nothing_that_ends_a_list() {
        assert_eq!(label("send/page-17"), "send/page-*");
        assert_eq!(label("/v1/add/9f3c-é"), "/v1/add/*-é");
        assert_eq!(label(" it's;\n done "), "it s done");
    }
}
