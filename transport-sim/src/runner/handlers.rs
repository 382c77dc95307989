//! Follows the program's handlers: writes what they do to the timeline, counts them, and offers their moments to the [aim](super::aim).

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::time::Duration;

use funk::runtime::Environment;
use funk_history::copies::Application;
use funk_history::trace::{self, Activity, Called, Handler, Hold, Source, Stage};

use super::aim::{Phase, hold, label};
use super::evidence::add_defect;
use super::recording::{Recording, with};
use super::summary::is_of_core;
use super::timeline::{ALL_SHARDS, Subject, TASK, Topic};
use super::{copies, tasks};
use crate::fault_list::{Fault, Kind};

/// Of a state or an error in the timeline.
const MAX_TEXT_BYTES: usize = 300;
/// Under a `Runner`, each `prepare` hook waits this long. A real one takes time too, in which requests change the shard's state.
const PREPARATION_DELAY: Duration = Duration::from_millis(60);

#[derive(Default)]
pub(crate) struct Handlers {
    running: BTreeMap<u64, Running>,
    begun: u64,
    /// The activity whose code is running, or 0.
    current: u64,
    /// The node that has last served each key.
    owners: BTreeMap<String, String>,
    /// The shards that have had a call since their last export.
    changed_shards: BTreeSet<u32>,
}

#[derive(Clone)]
struct Running {
    activity: Activity,
    node: String,
    /// Names its handler in faults and in the summary.
    label: String,
    /// Whether an aimed fault has been counted for it in this step.
    is_target: bool,
    begun: Duration,
    /// Whether it began after the cluster had recovered.
    began_calm: bool,
    /// What its lines concern.
    subject: Subject,
}

impl Handlers {
    pub(super) fn labels(&self) -> Vec<String> {
        let labels = self.running.values().map(|running| running.label.clone());
        BTreeSet::from_iter(labels).into_iter().collect()
    }

    /// That of the activity whose code is running.
    pub(super) fn current_subject(&self) -> Subject {
        let current = self.running.get(&self.current);
        current.map(|it| it.subject.clone()).unwrap_or_default()
    }

    /// Whether a call on another node waits for its proposal.
    pub(super) fn has_call_proposing_beside(&self, node: &str) -> bool {
        self.running.values().any(|it| {
            it.activity.handler.source == Source::Proposal
                && it.subject.key != TASK
                && it.node != node
        })
    }

    fn current_source(&self) -> Option<Source> {
        Some(self.running.get(&self.current)?.activity.handler.source)
    }

    /// The final export of an idle shard is not dangerous, because the copy that was sent earlier is current.
    fn enter_hook(&mut self, hook: &Running) -> Phase {
        let mut take_changes = || {
            hook.subject
                .shards
                .iter()
                .any(|shard| self.changed_shards.remove(shard))
        };
        match &*hook.activity.handler.name {
            "export" => _ = take_changes(),
            "final-export" if take_changes() => return Phase::BeforeFinalExport,
            _ => {}
        }
        Phase::BeforeHook
    }

    fn is_preparation(&self, activity: u64) -> bool {
        let running = self.running.get(&activity);
        running.is_some_and(|it| {
            it.activity.handler.source == Source::Hook && it.activity.handler.name == "prepare"
        })
    }

    /// The subject of the activity that began last, if a fault is aimed at it.
    pub(crate) fn latest_if_hit(&self) -> Option<Subject> {
        let latest = self.running.get(&self.begun)?;
        latest.is_target.then(|| latest.subject.clone())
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
        let is_slowed = matches!(stage, Stage::Entered)
            && with(|run| run.is_one_of_many && run.handlers.is_preparation(activity))?;
        match with(|run| run.reach(activity, stage))? {
            Some(fault) => Some(hold(&fault)),
            None if is_slowed => Some(Box::pin(Environment::current().sleep(PREPARATION_DELAY))),
            None => None,
        }
    }

    fn switch_to(&self, activity: u64) -> u64 {
        with(|run| std::mem::replace(&mut run.handlers.current, activity)).unwrap_or(0)
    }

    fn defect(&self, text: String) {
        add_defect(text);
    }

    fn applied(&self, application: Application) {
        copies::compare(application);
    }

    fn sleeps(&self, span: Duration) {
        if with(|run| run.handlers.current_source()) == Some(Some(Source::Task)) {
            tasks::note_sleep(span);
        }
    }

    fn called(&self, key: String, outcome: Called) {
        with(|run| {
            let (topic, text) = match outcome {
                Called::Answered(owner) => {
                    let text = format!("gets the reply of {owner}");
                    run.answered_by = Some(owner);
                    (Topic::Handler, text)
                }
                Called::Failed(error) => (
                    Topic::Error,
                    format!("gets an error: {}", shortened(&error)),
                ),
            };
            run.push(
                run.runtimes.running_node(),
                topic,
                &key,
                text.replace(char::is_control, " "),
            );
        });
    }
}

impl Recording {
    fn begin_activity(&mut self, activity: Activity) -> Option<u64> {
        let node = self.runtimes.running_node()?;
        let mut name = self.coverage.identify(&activity);
        let source = activity.handler.source;
        let mut subject = Subject {
            key: activity.key.clone(),
            row: String::new(),
            shards: Vec::from_iter(activity.shards.iter().map(|(shard, _)| *shard)),
        };
        let (mut moved_from, mut topic, mut is_of_task) = (None, Topic::Handler, false);
        match source {
            Source::Proposal | Source::Write => {
                // Tasks and hooks act rarely. With moments of their own, they are hit as often as calls are.
                match self.handlers.current_source() {
                    None | Some(Source::Task) if self.tasks.runs_on(&node) => {
                        name += &format!(" of task {}", activity.key);
                        (subject.key, is_of_task) = (TASK.to_owned(), true);
                    }
                    None => {}
                    Some(caller) => {
                        name += if caller == Source::Hook {
                            " of hook"
                        } else {
                            ""
                        };
                        subject = self.handlers.current_subject();
                    }
                }
                if source == Source::Write {
                    (subject.row, topic) = (activity.key.clone(), Topic::Write);
                    self.writes = hash((self.writes, &activity.detail));
                }
            }
            Source::Task => {
                subject.key = TASK.to_owned();
                self.tasks.note_begin(self.now);
            }
            Source::Hook if activity.handler.name == "restore" => {
                subject.shards.push(ALL_SHARDS);
                topic = Topic::Restore;
            }
            _ if activity.key.is_empty() => {}
            _ => {
                let previous = self
                    .handlers
                    .owners
                    .insert(activity.key.clone(), node.clone());
                moved_from = previous.filter(|previous| *previous != node);
            }
        }
        let label = label(&name);
        self.coverage.counts(&label).runs += 1;
        let text = describe_begin(&activity, moved_from.as_deref());
        let phase = match (moved_from, source) {
            _ if is_of_task => Some(Phase::DuringTask),
            (_, Source::Hook | Source::Task) => None,
            (_, Source::Step) => Some(Phase::DuringAction),
            (_, Source::Proposal) => Some(Phase::DuringProposal),
            (_, Source::Write) => Some(Phase::DuringWrite),
            (Some(_), _) => Some(Phase::AfterMove),
            (None, _) => Some(Phase::During),
        };
        let running = Running {
            activity,
            node,
            label,
            is_target: false,
            begun: self.now,
            began_calm: self.evidence.is_calm,
            subject,
        };
        self.describe(&running, topic, &text);
        self.handlers.begun += 1;
        let number = self.handlers.begun;
        self.handlers.running.insert(number, running);
        // The handler is not held, so the fault finds it where it first waits.
        let fault = phase.and_then(|phase| self.visit(number, phase));
        if is_of_task {
            self.tasks.note_action(self.now, fault.is_some());
        }
        Some(number)
    }

    /// Records how an activity of a service on the core has ended.
    fn add_evidence(&mut self, running: &Running, stage: &Stage) {
        let Activity { handler, key, .. } = &running.activity;
        let evidence = &mut self.evidence;
        let was_calm = running.began_calm && evidence.is_calm;
        match (handler.source, stage) {
            (Source::Service, Stage::Ended(_)) => evidence.add_success(was_calm, key),
            (Source::Service, Stage::Failed(error)) => {
                evidence.served.add(was_calm, Err(error.clone()))
            }
            (Source::Service, Stage::Dropped) => {
                evidence.add_cut_off(was_calm, key, &running.label, self.now - running.begun)
            }
            (Source::Proposal | Source::Write, Stage::Ended(_)) => evidence.has_written = true,
            _ => {}
        }
    }

    fn reach(&mut self, number: u64, stage: Stage) -> Option<Fault> {
        let running = self.handlers.running.get(&number)?.clone();
        self.add_evidence(&running, &stage);
        let mut fault = None;
        match stage {
            Stage::Entered => {
                let phase = self.handlers.enter_hook(&running);
                return self.visit(number, phase);
            }
            Stage::Returned => {
                let phase = match running.activity.handler.source {
                    Source::Step => Phase::AfterAction,
                    Source::Service => {
                        self.handlers.changed_shards.extend(&running.subject.shards);
                        Phase::BeforeReply
                    }
                    Source::Hook => Phase::AfterHook,
                    _ => Phase::BeforeCommit,
                };
                return self.visit(number, phase);
            }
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
        let handler = &running.activity.handler;
        let text = match is_of_core(handler.source) {
            true => format!("{} {text}", running.label),
            false => format!("{} {} {text}", handler.source, handler.name),
        };
        let (node, subject) = (Some(running.node.clone()), running.subject.clone());
        self.push_about(node, topic, subject, text.replace(char::is_control, " "));
    }
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

fn describe_begin(activity: &Activity, moved_from: Option<&str>) -> String {
    let mut text = "begins".to_owned();
    if activity.attempt > 1 {
        text += &format!(", attempt {}", activity.attempt);
    }
    let shards = activity.shards.iter().map(|(shard, token)| match token {
        Some(token) => format!("shard {shard} (token {token})"),
        None => format!("shard {shard}"),
    });
    if !activity.shards.is_empty() {
        text += &format!(" on {}", shortened(&Vec::from_iter(shards).join(", ")));
    }
    if !activity.detail.is_empty() {
        text += &format!(" {}", shortened(&activity.detail));
    }
    if let Some(previous) = moved_from {
        text += &format!("; the key has moved from {previous}");
    }
    text
}

/// A long text ends with its hash, so that two runs still differ in the line in which their states do.
pub(super) fn shortened(text: &str) -> String {
    if text.len() <= MAX_TEXT_BYTES {
        return text.to_owned();
    }
    let hash = hash(text) as u32;
    format!(
        "{}... (hash {hash:08x})",
        &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
    )
}
