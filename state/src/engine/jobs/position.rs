//! [`Tracker`]: compares an attempt with the job's stored position (rules W23, W26 and W31 to W33).
//!
//! An attempt *replays* until it reaches that position. It gets the [`Reads`] of its predecessors, which have committed all that it does.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::branches::Landmarks;
use super::reads::Reads;
use crate::format::position::{Branches, Counts, Point, Position, Segment};
use crate::mutants::{Mutant, mutated};

/// So many explicit commits before the first step or wait are recognised.
const MAX_FIRST_COMMITS: usize = 64;
/// So many of the last transactions that steps and waits have committed are recognised under another name.
const MAX_CARRIED: usize = 16;

/// What a transaction of a job's own code has changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub struct Effects {
    /// The number of changes and messages.
    pub changes: u32,
    /// The number of those that the program has asked for. An SDK adds the terms of indexes by itself.
    pub writes: u32,
    /// Equal transactions of two attempts have the same.
    pub fingerprint: u64,
}

#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
impl Effects {
    /// Those of a transaction that has at most read.
    pub const NONE: Self = Self {
        changes: 0,
        writes: 0,
        fingerprint: 0,
    };
}

/// What is stored of a step or a wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Found {
    Nothing,
    /// An outcome that another call may have stored: a signal of an earlier wait, or for the handler of a failure, a row of its job.
    Shared,
    /// The step has begun or queued, and is to run again. So are the steps of a race without an outcome.
    Begun,
    /// The step yields a stored error.
    Error,
    /// The step has a result, or the wait has a row.
    Outcome,
}

/// The job's own code calls a step or a wait.
pub(crate) struct Arrival<'a> {
    pub(crate) name: &'a str,
    pub(crate) is_wait: bool,
    /// How many errors the step has yielded in this attempt.
    pub(crate) errors: u32,
    pub(crate) found: Found,
    /// Whether another step or wait runs or is pending.
    pub(crate) is_parallel: bool,
    /// Whether the owner would know of parallel steps. A plain caller does not report when its tries fail.
    pub(crate) is_ordered: bool,
    pub(crate) awaits_event: bool,
    /// Whether it does so in a job that has consumed events.
    pub(crate) takes_events: bool,
    /// Whether any step has yielded an error in this attempt. Another attempt may then take another path.
    pub(crate) follows_error: bool,
    pub(crate) now_ms: u64,
}

/// What becomes of a transaction of the job's own code.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub enum Verdict {
    /// Its changes are new.
    Commit,
    /// An earlier attempt has committed its changes.
    Discard,
}

/// Why the owner fails an attempt, whatever the program does next. That uses up none.
pub(crate) type Halt = String;

#[derive(Default)]
pub(crate) struct Tracker {
    pub(crate) reads: Reads,
    /// Whether all nodes keep positions up to date.
    is_enabled: bool,
    position: Position,
    is_changed: bool,
    /// Whether the attempt has yet to reach the position's step or wait.
    is_behind: bool,
    /// Whether it has passed an earlier use of that name.
    has_passed_name: bool,
    /// Whether it has come to something new instead.
    has_left: bool,
    /// The version of the job's code.
    version: u32,
    /// Whether the program would say so if that had risen.
    reports_version: bool,
    /// The explicit commits with changes, and the changes that have come with steps and waits, in this attempt.
    commits: u32,
    carried: u32,
    has_read: bool,
    /// For each step, its errors when it was last called.
    step_uses: BTreeMap<String, u32>,
    /// The last call of each wait.
    waits: BTreeMap<String, Point>,
    landmarks: Landmarks,
    counts: Counts,
    /// Whether another attempt of the same code may have other counts.
    is_irregular: bool,
    /// Whether anything has run beside the last wait.
    is_wait_shared: bool,
}

impl Tracker {
    /// `failures` counts the attempts that have failed since the job's last progress.
    pub(crate) fn new(position: Position, segments: Vec<Segment>, failures: u32) -> Self {
        Self {
            landmarks: Landmarks::new(&position.branches, failures),
            reads: Reads::new(segments),
            is_enabled: true,
            is_behind: position.point.is_some(),
            version: 1,
            position,
            ..Self::default()
        }
    }

    /// Whether earlier attempts have come further.
    pub(crate) fn is_replaying(&self) -> bool {
        let has_commits_ahead = self.commits < self.position.commits || self.has_flush_ahead();
        self.is_behind || self.reads.is_replaying() || has_commits_ahead
    }

    /// Whether the attempt has yet to reach a position that newer code has stored. The job has `begun` under this version.
    pub(crate) fn is_behind_newer_code(&self, begun: u32) -> bool {
        self.is_behind && self.position.version > self.version.max(begun)
    }

    /// The steps and waits at which the owner must see a replay arrive.
    ///
    /// Each has its name, and whether it is known to be a wait.
    pub(crate) fn landmarks(&self) -> impl Iterator<Item = (&str, bool)> {
        let points = self.reads.ends().chain(&self.position.point);
        let names = self.landmarks.unreached().chain(&self.position.missed);
        let branches = names.map(|name| (&**name, false));
        points.map(|it| (&*it.name, it.is_wait)).chain(branches)
    }

    /// Whether it matters what is stored of the next step or wait.
    pub(crate) fn compares_calls(&self) -> bool {
        self.is_replaying() || self.landmarks.lie_ahead()
    }

    /// Whether a higher version has left the old path, and not returned to it.
    pub(crate) fn is_off_path(&self) -> bool {
        self.position.missed.is_some()
    }

    /// Whether the step or wait that has just arrived must ask again in a moment (rule W31).
    pub(crate) fn is_early(&self, name: &str) -> bool {
        self.landmarks.is_held(name)
    }

    /// Rule W32: the job's own code calls an entity. `is_certain` is false if the call may come from a try.
    pub(crate) fn call(&mut self, is_certain: bool) -> Result<(), Halt> {
        if !is_certain {
            self.is_irregular = true;
            self.is_changed |= self.position.counts.take().is_some();
            return Ok(());
        }
        self.counts.calls = self.counts.calls.saturating_add(1);
        let is_new = |stored: Counts| self.counts.calls > stored.calls;
        if self.stored_counts().is_some_and(is_new) && !mutated(Mutant::NewCallUnnoticed) {
            return Err(format!("{NEW_CALL}; {KEEP_PATH}; {NO_CHANCE}"));
        }
        Ok(())
    }

    /// Those that this attempt must have when it reaches the position.
    fn stored_counts(&self) -> Option<Counts> {
        let is_same_code = self.version == self.position.version;
        let is_comparable = self.is_behind && is_same_code && !self.is_irregular;
        self.position.counts.filter(|_| is_comparable)
    }

    /// The position, if it has changed since this was last called, or if records have yet to be stored with it.
    pub(crate) fn take_change(&mut self) -> Option<Position> {
        let is_changed = std::mem::take(&mut self.is_changed) || !self.reads.unstored().is_empty();
        self.position.records = self.reads.rows();
        (is_changed && self.is_enabled).then(|| self.position.clone())
    }

    pub(crate) fn declare_version(&mut self, version: u32) {
        self.version = version;
    }

    pub(super) fn rely_on_version(&mut self) {
        self.reports_version = true;
    }

    /// The job's own code reads something, to which the entity now has this `reply`.
    pub(crate) fn observe(&mut self, key: u64, reply: Bytes) -> Bytes {
        match self.is_enabled {
            true => self.reads.observe(key, reply),
            false => reply,
        }
    }

    /// The job's own code has read the entity. Before its first step or wait, it may then continue from progress that it has saved there.
    pub(crate) fn note_read(&mut self) {
        self.has_read = true;
    }

    /// Whether this only repeats the last call of the step, as for a retry by its policy.
    pub(crate) fn is_retry(&self, step: &str, errors: u32) -> bool {
        self.step_uses.get(step) == Some(&errors)
    }

    /// Decides about the changes that a step or a wait would commit.
    pub(crate) fn arrive(&mut self, arrival: &Arrival, effects: Effects) -> Result<Verdict, Halt> {
        self.is_irregular |= arrival.follows_error || arrival.is_parallel || !arrival.is_ordered;
        self.is_wait_shared = arrival.is_parallel || (self.is_wait_shared && !arrival.is_wait);
        self.counts.writes = self.counts.writes.saturating_add(effects.writes);
        if self.has_new_version() {
            self.landmarks.abandon();
            self.is_changed |= std::mem::take(&mut self.position.branches) != Branches::default();
        }
        if self.comes_early(arrival) {
            return self.hold(arrival, effects);
        }
        let is_landmark = self.landmarks.is_unreached(arrival.name);
        self.landmarks.release(arrival.name);
        let (was_behind, expected) = (self.is_behind, self.stored_counts());
        let was_parallel = self.position.is_parallel && arrival.is_ordered;
        if effects != Effects::NONE && self.has_flush_ahead() {
            self.reads.pass_commit()?;
        }
        let mut point = self.count(arrival);
        let is_position = self.pass(&point, arrival.found, arrival.is_parallel)?;
        if is_position && let Some(expected) = expected {
            check_writes(arrival.name, expected.writes, self.counts.writes)?;
        }
        let is_new = !is_position
            && match arrival.found {
                Found::Nothing => true,
                _ if was_behind => false,
                Found::Shared => true,
                // This attempt may have stored these.
                Found::Begun => point.uses > 0,
                Found::Outcome => point.uses > 0 && point.is_wait,
                Found::Error => false,
            };
        if is_new && !is_landmark {
            self.landmarks.abandon();
            if self.is_behind {
                self.leave_path(Some(arrival))?;
            }
        }
        if is_new && arrival.awaits_event {
            self.check_path(arrival)?;
        }
        if is_new && !self.has_ahead(effects) {
            self.check_doubt(effects)?;
        }
        point.commits = self.commits;
        if point.is_wait {
            self.waits.insert(point.name.clone(), point.clone());
        }
        // A new try may have another outcome, so all that follows is new.
        let starts_over = arrival.found == Found::Begun && !was_parallel;
        if starts_over {
            self.position.commits = self.commits;
            self.is_changed = true;
        }
        if (is_new || starts_over) && !arrival.is_parallel {
            self.reads.skip_all(&point);
        }
        self.reads.end_segment(Some(&point));
        self.reads.check_size()?;
        // Which of several parallel steps carries a change differs between attempts, and an earlier attempt may have held it back.
        let is_surplus = was_parallel && !self.is_behind && !self.has_changes_ahead();
        let is_repeat = match is_new {
            true if self.has_left || self.position.is_in_doubt => self.has_ahead(effects),
            true => self.was_flushed(effects)?,
            false => !is_surplus && !mutated(Mutant::ReplayedChangeRepeats),
        };
        self.carry(effects, is_repeat);
        if !self.is_behind && !self.landmarks.lie_ahead() {
            self.move_on(arrival, point);
        }
        Ok(verdict(is_repeat))
    }

    /// Rule W31: whether a new call precedes stored ones of other branches. Either those are slower now, or the code has changed.
    fn comes_early(&self, arrival: &Arrival) -> bool {
        let is_position = |point: &Point| point.name == arrival.name;
        let is_new = arrival.found == Found::Nothing
            && !self.landmarks.is_unreached(arrival.name)
            && !self.position.point.as_ref().is_some_and(is_position);
        let has_same_path = self.reports_version
            && arrival.is_ordered
            && !(arrival.follows_error || (self.is_behind && self.has_passed_name))
            && (arrival.takes_events || !self.has_new_version());
        let has_branches = self.position.is_parallel || arrival.is_parallel;
        let is_ahead = (self.is_behind && has_branches) || self.landmarks.lie_ahead();
        is_new && has_same_path && is_ahead && !mutated(Mutant::EarlyStepRuns)
    }

    /// Off the old path, a new wait could take the event of a later round, as it could in place of the position.
    fn check_path(&mut self, wait: &Arrival) -> Result<(), Halt> {
        match &self.position.missed {
            Some(missed) if wait.takes_events && !mutated(Mutant::NewWaitTakesEvents) => {
                Err(describe_miss(missed, wait))
            }
            _ => {
                self.is_changed |= self.position.missed.take().is_some();
                Ok(())
            }
        }
    }

    /// The call must ask again. Its transaction ends all the same, so that it holds no lock meanwhile.
    fn hold(&mut self, arrival: &Arrival, effects: Effects) -> Result<Verdict, Halt> {
        if !self.landmarks.hold(arrival.name, arrival.now_ms) {
            let point = self.position.point.iter().filter(|_| self.is_behind);
            let mut missed = point.map(|it| &it.name).chain(self.landmarks.unreached());
            return Err(describe_miss(
                missed.next().map_or("", String::as_str),
                arrival,
            ));
        }
        let is_repeat = self.has_ahead(effects);
        self.carry(effects, is_repeat);
        self.has_left = true;
        Ok(verdict(is_repeat))
    }

    /// A step inside a race or another step is called, or a result is read. That can end the replay, but is no new position.
    pub(crate) fn visit(&mut self, step: &str, errors: u32, found: Found) -> Result<(), Halt> {
        self.pass(&self.step(step, errors), found, false).map(drop)
    }

    /// A step has won a race, or has run with a permit. So the job has come that far without calling it here.
    pub(crate) fn note_finished(&mut self, step: &str) {
        if !self.is_behind {
            let point = self.step(step, 0);
            self.reads.end_segment(Some(&point));
            self.move_to(point);
        }
    }

    /// The attempt ends for this wait, and nothing else is pending. So the job has no other branch left.
    pub(crate) fn suspend(&mut self, wait: &str) {
        if let Some(point) = self.waits.get(wait).filter(|_| !self.is_behind).cloned() {
            self.move_to(point);
            self.is_changed |= self.position.is_parallel || self.has_changes_ahead();
            let is_landmark = self.position.branches.names.iter().any(|it| it == wait);
            self.position.had_branches |= self.is_wait_shared || is_landmark;
            self.is_changed |= self.position.branches.forget_passed();
            self.position.is_parallel = false;
            // New code may have removed changes.
            if !self.position.is_in_doubt && !self.has_flush_ahead() {
                self.position.carried = self.carried;
            }
        }
    }

    /// Rule W33: decides about changes that are committed beside a pending step or wait.
    pub(crate) fn flush(&mut self, effects: Effects) -> Result<Verdict, Halt> {
        if effects == Effects::NONE
            || !(self.is_enabled && self.reports_version)
            || mutated(Mutant::FlushedChangeRepeats)
        {
            return Ok(Verdict::Commit);
        }
        self.is_irregular = true;
        if self.has_changes_ahead() {
            let ahead = self.position.carried - self.carried;
            if effects.changes > ahead {
                return Err(MIXED_CHANGES.to_owned());
            }
            self.reads.pass_commit()?;
            self.carry(effects, true);
            return Ok(Verdict::Discard);
        }
        // An earlier attempt has committed these with the result of a step.
        if self.must_arrive() {
            return Ok(Verdict::Discard);
        }
        self.check_doubt(effects)?;
        self.reads.end_segment(None);
        self.reads.check_size()?;
        self.carry(effects, false);
        let position = &mut self.position;
        (position.carried, position.flushed, position.counts) = (self.carried, self.carried, None);
        Ok(Verdict::Commit)
    }

    fn has_flush_ahead(&self) -> bool {
        self.carried < self.position.flushed
    }

    /// Whether an earlier attempt has flushed these changes, which now come with something new.
    fn was_flushed(&self, effects: Effects) -> Result<bool, Halt> {
        match effects != Effects::NONE && self.has_flush_ahead() {
            true if !self.has_ahead(effects) => Err(MIXED_CHANGES.to_owned()),
            is_ahead => Ok(is_ahead),
        }
    }

    /// Whether the position is certain to follow, so that all changes until then are repeats.
    fn must_arrive(&self) -> bool {
        self.is_behind && !self.is_unordered() && !self.has_new_version()
    }

    /// Decides about an explicit commit. `is_parallel` says whether a step or a wait runs or is pending.
    pub(crate) fn commit(&mut self, effects: Effects, is_parallel: bool) -> Result<Verdict, Halt> {
        if effects == Effects::NONE {
            return Ok(Verdict::Commit);
        }
        // Changes beside a pending wait are a branch. A replay makes them after it has passed that wait.
        self.is_irregular |= is_parallel;
        self.is_wait_shared |= is_parallel;
        self.commits = self.commits.saturating_add(1);
        self.counts.writes = self.counts.writes.saturating_add(effects.writes);
        if self.position.point.is_none() {
            return Ok(self.commit_before_steps(effects.fingerprint));
        }
        self.reads.pass_commit()?;
        let is_repeat = self.must_arrive() || self.commits <= self.position.commits;
        if is_repeat && !mutated(Mutant::ReplayedCommitRepeats) {
            return Ok(Verdict::Discard);
        }
        if self.was_flushed(effects)? {
            // It has had no number in that attempt.
            self.commits -= 1;
            self.carry(effects, true);
            return Ok(Verdict::Discard);
        }
        self.reads.end_segment(None);
        self.reads.check_size()?;
        if let Some(point) = self.position.point.as_mut().filter(|_| self.is_behind) {
            point.commits += 1;
        }
        if !mutated(Mutant::LastCommitRepeats) {
            self.position.commits = self.commits;
            self.position.is_parallel |= is_parallel;
            self.is_changed = true;
        }
        Ok(Verdict::Commit)
    }

    /// A job that has had no step or wait reads the present entity. So it may continue from saved progress.
    fn commit_before_steps(&mut self, fingerprint: u64) -> Verdict {
        let (earlier, index) = (&mut self.position.fingerprints, self.commits as usize - 1);
        let resumes = self.has_read && !mutated(Mutant::SavedProgressDiscarded);
        if resumes && !earlier.is_empty() {
            return Verdict::Commit;
        }
        if earlier.get(index) == Some(&fingerprint) && !mutated(Mutant::FirstCommitRepeats) {
            return Verdict::Discard;
        }
        if index < MAX_FIRST_COMMITS {
            earlier.truncate(index);
            earlier.push(fingerprint);
            self.is_changed = true;
        }
        Verdict::Commit
    }

    /// The job is about to end, with a transaction that has these effects.
    pub(crate) fn end(&mut self, effects: Effects) -> Result<Verdict, Halt> {
        if self.is_behind && !mutated(Mutant::EarlyEndUnnoticed) {
            self.leave_path(None)?;
        }
        self.check_doubt(effects)?;
        self.was_flushed(effects).map(verdict)
    }

    fn step(&self, name: &str, uses: u32) -> Point {
        Point {
            name: name.to_owned(),
            is_wait: false,
            uses,
            commits: self.commits,
        }
    }

    /// Counts a call of a step or a wait.
    fn count(&mut self, arrival: &Arrival) -> Point {
        let mut point = self.step(arrival.name, arrival.errors);
        if arrival.is_wait {
            let last = self.waits.get(arrival.name);
            (point.is_wait, point.uses) = (true, last.map_or(0, |last| last.uses + 1));
        } else {
            self.step_uses.insert(point.name.clone(), point.uses);
        }
        point
    }

    /// Compares a call with those of earlier attempts. Returns whether it is that of the position.
    fn pass(&mut self, call: &Point, found: Found, is_parallel: bool) -> Result<bool, Halt> {
        let is_same = |point: &Point| point.name == call.name && point.is_wait == call.is_wait;
        // The errors of a step that was repeated at once are not stored (rule W6).
        let is_last_use = !call.is_wait && found != Found::Error;
        let is_reached = |point: &Point| is_same(point) && (is_last_use || call.uses >= point.uses);
        self.reads.pass(&call.name, is_reached)?;
        self.landmarks.reach(&call.name);
        self.is_changed |= self
            .position
            .missed
            .take_if(|it| *it == call.name)
            .is_some();
        let point = self.position.point.as_ref().filter(|_| self.is_behind);
        self.has_passed_name |= point.is_some_and(is_same);
        let reached = point.filter(|point| is_reached(point));
        // New code may have added or removed a commit.
        let has_branches = is_parallel || self.position.is_parallel || self.position.had_branches;
        if let Some(point) = reached.filter(|_| !has_branches) {
            self.commits = point.commits;
        }
        self.is_behind &= reached.is_none() && found != Found::Begun;
        Ok(reached.is_some())
    }

    /// Counts the changes that have come with a step or a wait.
    fn carry(&mut self, effects: Effects, is_repeat: bool) {
        let position = &mut self.position;
        if position.point.is_none() && self.carried == 0 {
            position.fingerprints.clear();
        }
        self.carried = self.carried.saturating_add(effects.changes);
        position.is_in_doubt &= self.carried < position.carried;
        if effects != Effects::NONE && !is_repeat {
            position.carried = position.carried.saturating_add(effects.changes);
            if position.fingerprints.len() >= MAX_CARRIED {
                position.fingerprints.remove(0);
            }
            position.fingerprints.push(effects.fingerprint);
            self.is_changed = true;
        }
    }

    /// Whether steps or waits of earlier attempts have committed changes that this one has not passed.
    fn has_changes_ahead(&self) -> bool {
        self.carried < self.position.carried
    }

    /// Whether these changes are among them.
    fn has_ahead(&self, effects: Effects) -> bool {
        self.has_changes_ahead() && self.position.fingerprints.contains(&effects.fingerprint)
    }

    /// Fails for changes that may or may not be among them.
    fn check_doubt(&self, effects: Effects) -> Result<(), Halt> {
        match self.position.is_in_doubt && effects != Effects::NONE {
            true => Err(DOUBTFUL_CHANGE.to_owned()),
            false => Ok(()),
        }
    }

    fn is_unordered(&self) -> bool {
        self.position.is_parallel || self.has_passed_name
    }

    fn has_new_version(&self) -> bool {
        self.version > self.position.version
    }

    fn move_on(&mut self, arrival: &Arrival, point: Point) {
        // Of parallel steps, the first one stays the position. A replay reaches it before the others.
        if !arrival.is_parallel || self.position.point.is_none() {
            self.move_to(point);
        } else if arrival.is_ordered && !arrival.follows_error {
            let (first, branches) = (&self.position.point, &mut self.position.branches);
            for name in first.iter().map(|it| &*it.name).chain([arrival.name]) {
                self.is_changed |= branches.add(name);
            }
        }
        if arrival.is_parallel || !arrival.is_ordered {
            self.is_changed |= !std::mem::replace(&mut self.position.is_parallel, true);
            self.is_changed |= self.position.counts.take().is_some();
        }
    }

    fn move_to(&mut self, point: Point) {
        // Any later attempt of a program that does not report its version may have a higher one.
        let is_known = self.reports_version || mutated(Mutant::UnreportedVersionStops);
        let version = if is_known { self.version } else { 0 };
        let position = &mut self.position;
        let is_regular = position.counts.is_some() || position.point.is_none();
        let counts = (is_regular && !self.is_irregular).then_some(self.counts);
        self.is_changed |= position.point.as_ref() != Some(&point) || position.version != version;
        self.is_changed |= std::mem::replace(&mut position.counts, counts) != counts;
        if position
            .point
            .as_ref()
            .is_none_or(|it| it.name != point.name)
        {
            position.had_branches = false;
            position.branches.passed = position.branches.names.len();
            if !position.is_parallel {
                position.branches = Branches::default();
            }
        }
        position.commits = position.commits.max(self.commits);
        (position.point, position.version) = (Some(point), version);
    }

    /// The replay has come to something new, or without an `arrival` to the job's end. Fails unless rule W26 allows that.
    fn leave_path(&mut self, arrival: Option<&Arrival>) -> Result<(), Halt> {
        let is_unordered =
            self.is_unordered() || arrival.is_some_and(|arrival| arrival.is_parallel);
        if let Some(missed) = self.position.point.as_ref().filter(|_| !is_unordered) {
            let what = if missed.is_wait { "wait" } else { "step" };
            let missed = format!(
                "the job has not reached its stored {what} {:?}",
                missed.name
            );
            let takes_events = arrival.is_some_and(|arrival| arrival.takes_events)
                && !mutated(Mutant::NewWaitTakesEvents);
            if takes_events || !(self.has_new_version() || mutated(Mutant::RenamedStepRunsAgain)) {
                return Err(format!("{missed}, {}", harm(arrival)));
            }
            self.position.is_in_doubt = self.has_changes_ahead();
        }
        // The rest of the old path would get the present entity, although its changes and steps have used the recorded one.
        let loses_reads = self.position.version > 0
            && self.has_new_version()
            && self.reads.has_unserved()
            && !mutated(Mutant::NewStepLosesReads);
        if let Some(new) = arrival.filter(|_| loses_reads) {
            return Err(format!("the new step or wait {:?} {LOST_READS}", new.name));
        }
        if self.has_new_version() && self.position.version > 0 && self.position.missed.is_none() {
            self.position.missed = self.position.point.as_ref().map(|it| it.name.clone());
            self.is_changed = true;
        }
        (self.is_behind, self.has_left) = (false, true);
        Ok(())
    }
}

fn verdict(is_repeat: bool) -> Verdict {
    match is_repeat {
        true => Verdict::Discard,
        false => Verdict::Commit,
    }
}

/// Rule W32: a change that new code has moved past the position would be lost, or made twice.
fn check_writes(position: &str, stored: u32, own: u32) -> Result<(), Halt> {
    if own == stored || mutated(Mutant::MovedChangeUnnoticed) {
        return Ok(());
    }
    Err(format!(
        "the job has made {stored} changes and messages outside steps before {position:?}, and now makes {own}, \
         so one could be lost or repeated; {KEEP_PATH}; {NO_CHANCE}"
    ))
}

const NEW_CALL: &str = "the job makes more calls outside steps than it has made up to this place, so one could repeat an action";
const KEEP_PATH: &str = "after a change of the code, restore it, or raise the job's version and keep the old path for jobs of the old version";
const NO_CHANCE: &str = "if the job's path depends on the time, on chance or on anything outside its entity, get that in a step";
const LOST_READS: &str = "comes before reads that the job has made under its old version, which would now get other values; use `job.version` to keep the old path for jobs of the old version";
const MIXED_CHANGES: &str = "the job has made changes beside a pending step or wait, and now makes them together with others, so one could be lost or repeated; move what it awaits between them into a step, or after a change of the code, restore it";
const DOUBTFUL_CHANGE: &str = "the job has left the path of its old version, so its change outside a step may have been made before; keep the old path for jobs of the old version";

fn describe_miss(missed: &str, new: &Arrival) -> String {
    let harm = harm(Some(new));
    format!("the job has not reached its stored step or wait {missed:?}, {harm}")
}

fn harm(arrival: Option<&Arrival>) -> String {
    let harm = match arrival {
        Some(new) if new.is_wait => format!("the new wait {:?} could lose an event", new.name),
        Some(new) => format!("the new step {:?} could repeat an action", new.name),
        None => "its end could leave work undone".to_owned(),
    };
    let version = match arrival {
        // The higher version alone would let a renamed wait miss its signal, and a renamed step run again.
        Some(new) if new.is_wait => {
            "raise the job's version and keep the old wait for jobs of the old version"
        }
        Some(_) => "raise the job's version and keep the old steps for jobs of the old version",
        None => "raise the job's version",
    };
    format!(
        "and {harm}; after a change of the code, restore the old names or {version}; {NO_CHANCE}"
    )
}
