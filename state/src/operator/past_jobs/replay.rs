//! Turns an entity's commits into the events of its jobs: the inverse of "Stored format" in `docs/internals/steps.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::commit::{Commit, Written};
use super::{Happening, JobEvent, PastJob};
use crate::format::head::Head;
use crate::format::record::{BYTES_VERSION, State};
use crate::format::runs::{Child, Family, Run, child_rows_in, family_row, function_of, run_row};
use crate::format::steps::{
    Begun, Deadline, FAILURE, Progress, SHARED_MAP, StoredError, failed_step, failure_row,
    kept_map_of, parse_unread, result_row,
};
use crate::operator::jobs::RelatedJob;
use crate::operator::views::Shown;
use crate::types::ids::{CollectionId, JobId};

fn parse<T: DeserializeOwned>(row: &State) -> Option<T> {
    serde_json::from_slice(&row.data).ok()
}

fn lossy(row: &State) -> String {
    String::from_utf8_lossy(&row.data).into_owned()
}

fn shown(data: Bytes) -> Shown {
    let version = BYTES_VERSION;
    Shown::of_state(&State { version, data })
}

/// The map with a job's steps. It keeps its id while the job is kept.
fn steps_of(head: &Head, job: &str) -> Option<CollectionId> {
    let kept = || head.maps.get(&kept_map_of(job)).map(|map| map.id);
    head.steps(job).map(|map| map.id).or_else(kept)
}

/// A job whose end has not been read.
#[derive(Default)]
struct Open {
    is_partial: bool,
    events: Vec<JobEvent>,
    time_ms: u64,
    steps: Option<CollectionId>,
    /// How often the attempts under its present id have failed.
    failures: Option<(JobId, u32)>,
    /// The last mark of each step without a result.
    marks: BTreeMap<String, Begun>,
    /// The rows of errors, waits and children, which are written repeatedly.
    known: BTreeSet<String>,
    /// The prefix of the rows of its open children.
    children: Option<String>,
    is_kept: bool,
    has_failed: bool,
    result: Option<Shown>,
}

impl Open {
    fn add(&mut self, happening: Happening, name: Option<&str>) -> &mut JobEvent {
        self.events.push_mut(JobEvent {
            is_compensation: self.has_failed && name.is_some(),
            related: None,
            time_ms: self.time_ms,
            happening,
            name: name.map(str::to_owned),
            try_number: None,
            value: None,
            error: None,
        })
    }

    fn fail(&mut self, reason: String) {
        if !std::mem::replace(&mut self.has_failed, true) {
            self.events.pop_if(|last| {
                let is_reason = |error: &String| reason.ends_with(error);
                last.happening == Happening::AttemptFailed && last.error.iter().all(is_reason)
            });
            self.add(Happening::Failed, None).error = Some(reason);
        }
    }

    fn fail_step(&mut self, step: &str, number: u32, error: String) {
        let event = self.add(Happening::StepFailed, Some(step));
        (event.try_number, event.error) = (Some(number), Some(error));
    }

    fn try_number(&self, step: &str) -> u32 {
        self.marks.get(step).map_or(1, Begun::try_number)
    }

    /// Returns whether the step is new.
    fn read_mark(&mut self, step: &str, mark: Begun) -> bool {
        let earlier = self.marks.insert(step.to_owned(), mark.clone());
        let failures = earlier.as_ref().map_or(0, |it| it.failures);
        let number = mark.try_number() - 1;
        if let Some(error) = mark.error.filter(|_| mark.failures > failures) {
            self.fail_step(step, number, error);
        }
        earlier.is_none()
    }

    fn read_wait(&mut self, item: &str, name: &str, deadline: Deadline) {
        let is_new = self.known.insert(item.to_owned());
        match deadline.winner {
            _ if deadline.timed_out => _ = self.add(Happening::WaitTimedOut, Some(name)),
            None if is_new => _ = self.add(Happening::WaitBegan, Some(name)),
            // The wait for an event is a race with one source.
            Some(winner) if deadline.sources.len() > 1 => {
                let winner = format!("{} {}", winner.label(), winner.name());
                self.add(Happening::RaceWon, Some(name)).value = Some(shown(winner.into()));
            }
            _ => {}
        }
    }

    fn read_outcome(&mut self, item: &str, value: &State) -> Option<()> {
        match item.split_once('/').unwrap_or((item, "")) {
            ("error", rest) if self.known.insert(item.to_owned()) => {
                let step = failed_step(rest)?;
                let number = self.try_number(step).max(2) - 1;
                self.fail_step(step, number, parse::<StoredError>(value)?.message);
            }
            ("step", step) => {
                let number = self.try_number(step);
                self.marks.remove(step);
                let event = self.add(Happening::StepFinished, Some(step));
                (event.try_number, event.value) = (Some(number), Some(Shown::of_state(value)));
            }
            ("signal" | "event", name) => {
                self.add(Happening::SignalRead, Some(name)).value = Some(Shown::of_state(value));
            }
            ("wait", name) => self.read_wait(item, name, parse(value)?),
            _ => {}
        }
        Some(())
    }

    /// The rows of a commit have no order. A commit stores the outcome of one step before it begins the next.
    fn read_steps<'a>(&mut self, rows: impl Iterator<Item = &'a Written> + Clone) {
        let (mut begun, mut failure) = (Vec::new(), None);
        for Written { item, value, .. } in rows.clone() {
            match (item.strip_prefix("begun/"), value) {
                (Some(step), Some(value)) => {
                    let is_new = parse(value).is_some_and(|mark| self.read_mark(step, mark));
                    begun.extend(is_new.then_some(step));
                }
                (None, Some(reason)) if item == FAILURE => failure = Some(lossy(reason)),
                (_, None) => _ = self.known.remove(item),
                _ => {}
            }
        }
        for Written { item, value, .. } in rows {
            value.iter().for_each(|it| _ = self.read_outcome(item, it));
        }
        for step in begun {
            self.add(Happening::StepBegan, Some(step));
        }
        failure.into_iter().for_each(|reason| self.fail(reason));
    }

    fn read_shared(&mut self, job: &str, Written { item, value, .. }: &Written) {
        if *item == result_row(job) {
            self.result = value.as_ref().map(Shown::of_state);
        }
        let Some(value) = value else {
            self.known.remove(item);
            return;
        };
        if self
            .children
            .as_ref()
            .is_some_and(|it| item.starts_with(it))
            && self.known.insert(item.clone())
            && let Ok(child) = postcard::from_bytes::<Child>(&value.data)
        {
            let event = self.add(Happening::StepAwaitsJob, Some(&child.step));
            event.related = Some(Box::new(RelatedJob::new((child.entity, child.job))));
        } else if *item == failure_row(job) {
            self.fail(lossy(value));
        } else if let Some((_, name)) = parse_unread(job, item.as_bytes()) {
            let event = self.add(Happening::SignalArrived, Some(name));
            (event.value, event.is_compensation) = (Some(Shown::of_state(value)), false);
        } else if *item == run_row(job)
            && let Ok(run) = postcard::from_bytes::<Run>(&value.data)
            && let Some(start) = self.events.first_mut()
            && start.happening == Happening::Started
        {
            start.value.get_or_insert_with(|| shown(run.argument));
            let parent = run.parent.map(|parent| (parent.entity, parent.job));
            let parent = parent.map(RelatedJob::new).map(Box::new);
            start.related = start.related.take().or(parent);
        }
    }

    fn read(&mut self, job: &str, commit: &Commit, head: &Head, shared: Option<CollectionId>) {
        self.time_ms = commit.time_ms;
        let (was_kept, is_present) = (self.is_kept, head.jobs.contains_key(job));
        self.is_kept = head.kept.contains_key(job);
        if was_kept && is_present {
            self.has_failed = false;
            self.add(Happening::Resumed, None);
        }
        self.steps = self.steps.or_else(|| steps_of(head, job));
        let (steps, rows) = (self.steps, commit.rows.iter());
        self.read_steps(rows.clone().filter(|row| Some(row.map) == steps));
        let (rows, family) = (rows.filter(|row| Some(row.map) == shared), family_row(job));
        if let Some(row) = rows.clone().find(|row| row.item == family)
            && let Some(value) = &row.value
            && let Ok(family) = postcard::from_bytes::<Family>(&value.data)
        {
            self.children = Some(child_rows_in(family.id, false));
        }
        rows.for_each(|row| self.read_shared(job, row));
        let mut records = commit.records.iter();
        if let Some((id, record)) = records.find(|(id, _)| head.jobs.get(job) == Some(id)) {
            let earlier = self.failures.replace((*id, record.timer.failures));
            let earlier = earlier.filter(|it| it.0 == *id).map_or(0, |it| it.1);
            if record.timer.failures > earlier && !self.has_error(&record.progress) {
                let event = self.add(Happening::AttemptFailed, record.progress.step.as_deref());
                event.error = record.progress.error.clone();
            }
        }
        if self.is_kept && !was_kept {
            self.add(Happening::Kept, None);
        }
    }

    /// Whether the job's record only repeats the error of a step that waits for its retry.
    fn has_error(&self, progress: &Progress) -> bool {
        let mark = progress.step.as_ref().and_then(|step| self.marks.get(step));
        progress.error.is_none() || mark.is_some_and(|mark| mark.error == progress.error)
    }

    fn end(mut self, job: String, commit: &Commit, is_replaced: bool) -> PastJob {
        self.time_ms = commit.time_ms;
        let is_own = |id: &str| function_of(&job).is_some() && job.ends_with(id);
        match commit.ends.iter().find(|(id, _)| is_own(id)) {
            Some((_, Ok(result))) => self.result = Some(shown(result.clone())),
            Some((_, Err(reason))) => self.fail(reason.clone()),
            None => {}
        }
        match self.result.take().filter(|_| !self.has_failed) {
            Some(result) => self.add(Happening::Succeeded, None).value = Some(result),
            None if is_replaced && !self.has_failed => _ = self.add(Happening::Replaced, None),
            None => _ = self.add(Happening::Ended, None),
        }
        self.into_job(job, true)
    }

    /// Steps without marks have no beginning. So only the steps without an outcome show theirs.
    fn into_job(mut self, job: String, has_ended: bool) -> PastJob {
        let with_outcome = |event: &&JobEvent| {
            use Happening::{AttemptFailed, StepAwaitsJob, StepFailed, StepFinished};
            matches!(
                event.happening,
                StepAwaitsJob | StepFailed | StepFinished | AttemptFailed
            )
        };
        let ended = self.events.iter().filter(with_outcome);
        let ended = BTreeSet::from_iter(ended.map(|event| event.name.clone()));
        self.events
            .retain(|it| it.happening != Happening::StepBegan || !ended.contains(&it.name));
        PastJob {
            job,
            has_ended,
            is_partial: self.is_partial,
            events: self.events,
        }
    }
}

/// Takes the commits of one entity, oldest first.
#[derive(Default)]
pub(in crate::operator) struct Replay {
    /// `None` until a commit has had one.
    head: Option<Arc<Head>>,
    open: BTreeMap<String, Open>,
}

impl Replay {
    /// Returns the jobs that the commit has ended.
    pub(in crate::operator) fn apply(&mut self, commit: Commit) -> Vec<PastJob> {
        let earlier = self.head.clone();
        self.head = commit.head.clone().or(earlier.clone());
        let Some(head) = self.head.clone() else {
            return Vec::new();
        };
        let shared = |head: &Head| head.maps.get(SHARED_MAP).map(|map| map.id);
        let shared = shared(&head).or(earlier.as_deref().and_then(shared));
        let mut ended = Vec::new();
        for (job, mut open) in std::mem::take(&mut self.open) {
            let exists = head.jobs.contains_key(&job) || head.kept.contains_key(&job);
            let is_replaced = open.steps.is_some() && open.steps != steps_of(&head, &job);
            if !exists || !is_replaced {
                open.read(&job, &commit, &head, shared);
            }
            match exists && !is_replaced {
                true => _ = self.open.insert(job, open),
                false => ended.push(open.end(job, &commit, exists)),
            }
        }
        for job in head.jobs.keys().chain(head.kept.keys()) {
            if self.open.contains_key(job) {
                continue;
            }
            // A job that has just been started has at most the row of its policy.
            let has_steps = head.steps(job).is_some_and(|map| map.len() > 1);
            let mut open = Open {
                is_partial: earlier.is_none() && (has_steps || head.kept.contains_key(job)),
                time_ms: commit.time_ms,
                ..Open::default()
            };
            if !open.is_partial {
                open.add(Happening::Started, None);
            }
            open.read(job, &commit, &head, shared);
            self.open.insert(job.clone(), open);
        }
        ended
    }

    /// The jobs that have not ended.
    pub(in crate::operator) fn finish(self) -> impl Iterator<Item = PastJob> {
        let open = self.open.into_iter();
        open.map(|(job, open)| open.into_job(job, false))
    }
}
