//! Follows the program's handlers: writes what they do to the timeline, counts them, and offers their moments to the [aim](super::aim).

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use funk_history::trace::{self, Activity, Handler, Hold, Source, Stage};

use super::aim::{Phase, hold, label};
use super::recording::{Recording, with};
use super::timeline::Topic;
use crate::fault_list::{Fault, Kind};

/// Of a state or an error in the timeline.
const MAX_TEXT_BYTES: usize = 300;

#[derive(Default)]
pub(super) struct Handlers {
    running: BTreeMap<u64, Running>,
    begun: u64,
    /// The node that has last served each key.
    owners: BTreeMap<String, String>,
}

#[derive(Clone)]
struct Running {
    activity: Activity,
    node: String,
    /// Names its handler in faults and in the summary.
    label: String,
    /// Whether an aimed fault has been counted for it in this step.
    is_target: bool,
}

impl Handlers {
    pub(super) fn labels(&self) -> Vec<String> {
        let labels = self.running.values().map(|running| running.label.clone());
        BTreeSet::from_iter(labels).into_iter().collect()
    }
}

pub(super) struct Observer;

impl trace::Observer for Observer {
    fn declare(&self, handler: Handler) {
        with(|run| run.coverage.declare(handler));
    }

    fn begin(&self, activity: Activity) -> u64 {
        with(|run| run.begin_activity(activity))
            .flatten()
            .unwrap_or(0)
    }

    fn reach(&self, activity: u64, stage: Stage) -> Option<Hold> {
        with(|run| run.reach(activity, stage))?.as_ref().map(hold)
    }
}

impl Recording {
    fn begin_activity(&mut self, activity: Activity) -> Option<u64> {
        let node = self.runtimes.running_node()?;
        let label = label(&self.coverage.identify(&activity));
        self.coverage.counts(&label).runs += 1;
        let previous = self
            .handlers
            .owners
            .insert(activity.key.clone(), node.clone());
        let moved_from = previous.filter(|previous| *previous != node && !activity.key.is_empty());
        let mut text = "begins".to_owned();
        if activity.attempt > 1 {
            text += &format!(", attempt {}", activity.attempt);
        }
        if let Some(previous) = &moved_from {
            text += &format!("; the key has moved from {previous}");
        }
        let phase = match (moved_from, activity.handler.source) {
            (_, Source::Step) => Phase::DuringAction,
            (Some(_), _) => Phase::AfterMove,
            (None, _) => Phase::During,
        };
        let running = Running {
            activity,
            node,
            label,
            is_target: false,
        };
        self.describe(&running, Topic::Handler, &text);
        self.handlers.begun += 1;
        let number = self.handlers.begun;
        self.handlers.running.insert(number, running);
        // The handler is not held, so the fault finds it where it first waits.
        self.visit(number, phase);
        Some(number)
    }

    fn reach(&mut self, number: u64, stage: Stage) -> Option<Fault> {
        let running = self.handlers.running.get(&number)?.clone();
        let (mut fault, is_step) = (None, running.activity.handler.source == Source::Step);
        match stage {
            Stage::Returned if is_step => return self.visit(number, Phase::AfterAction),
            Stage::Returned => return self.visit(number, Phase::BeforeCommit),
            Stage::Writes(content) => {
                self.describe(
                    &running,
                    Topic::Commit,
                    &format!("writes {}", shortened(&content)),
                );
                return None;
            }
            Stage::Committed => {
                self.describe(&running, Topic::Commit, "is committed");
                fault = self.visit(number, Phase::AfterCommit);
            }
            Stage::Ended(_) if running.activity.handler.source == Source::Message => self.describe(
                &running,
                Topic::Handler,
                "ends; a crash can still lose its commit",
            ),
            Stage::Ended(text) => self.describe(&running, Topic::Handler, &text),
            Stage::Failed(error) => self.describe(
                &running,
                Topic::Error,
                &format!("fails: {}", shortened(&error)),
            ),
            Stage::Dropped => self.describe(&running, Topic::Handler, "is cut off"),
        }
        self.handlers.running.remove(&number);
        fault
    }

    fn visit(&mut self, number: u64, phase: Phase) -> Option<Fault> {
        let running = self.handlers.running.get_mut(&number)?;
        let fault = self
            .aim
            .visit(self.now, &running.node, phase, &running.label)?;
        running.is_target = true;
        let running = running.clone();
        self.count_hit(&running, fault.kind);
        Some(fault)
    }

    /// Records that a fault begins for the handlers that run on its nodes.
    pub(crate) fn hit(&mut self, fault: &Fault) {
        let mut hit = Vec::new();
        for running in self.handlers.running.values_mut() {
            if fault.nodes.iter().any(|node| node.as_str() == running.node)
                && !std::mem::take(&mut running.is_target)
            {
                hit.push(running.clone());
            }
        }
        hit.iter()
            .for_each(|running| self.count_hit(running, fault.kind));
    }

    /// Forgets the handlers of a node that has stopped.
    pub(crate) fn forget(&mut self, node: &str) {
        self.handlers
            .running
            .retain(|_, running| running.node != node);
    }

    fn count_hit(&mut self, running: &Running, kind: Kind) {
        self.coverage.counts(&running.label).hit(kind);
        self.describe(
            running,
            Topic::Hit,
            &format!("is hit by the fault `{}`", kind.name()),
        );
    }

    fn describe(&mut self, running: &Running, topic: Topic, text: &str) {
        let Activity { handler, key, .. } = &running.activity;
        let text =
            format!("{} {} {text}", handler.source, handler.name).replace(char::is_control, " ");
        self.push(Some(running.node.clone()), topic, key, text);
    }
}

/// A long text ends with its hash, so that two runs still differ in the line in which their states do.
fn shortened(text: &str) -> String {
    if text.len() <= MAX_TEXT_BYTES {
        return text.to_owned();
    }
    let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(text) as u32;
    format!(
        "{}... (hash {hash:08x})",
        &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
    )
}
