//! [`Tracker`]: compares an attempt with the job's stored position (rules W23 and W26).
//!
//! An attempt *replays* until it reaches the last step or wait of its predecessors. They have committed all that it does before that.

use std::collections::BTreeMap;

use crate::format::position::{Effects, Point, Position};
use crate::mutants::{Mutant, mutated};

/// So many explicit commits after the last step or wait are recognised.
const MAX_FINGERPRINTS: usize = 64;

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
    /// Whether it waits for an event, in a job that has consumed events.
    pub(crate) takes_events: bool,
    /// Whether the last step of the position has a result.
    pub(crate) has_finished_step: bool,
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

/// Why the owner ends an attempt, whatever the program does next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Halt {
    /// The position has changed, and the job runs again at once.
    Rerun,
    /// The attempt fails with this reason, and is not counted.
    Fail(String),
}

#[derive(Default)]
pub(crate) struct Tracker {
    /// Whether all nodes keep positions up to date.
    is_enabled: bool,
    position: Position,
    is_changed: bool,
    is_replaying: bool,
    /// Whether the replay has passed the position's step.
    has_passed_step: bool,
    /// Whether the replay has passed an earlier use of the last point's name.
    has_passed_name: bool,
    /// The effects of the explicit commits that were discarded since the last point that the replay has passed.
    discarded: Effects,
    /// The version of the job's code.
    version: u32,
    /// The explicit commits of this attempt, and how many of them belong to the replay.
    commits: u32,
    replayed_commits: u32,
    /// The explicit commits with effects since the last step or wait.
    commits_since_point: usize,
    /// The effects of all commits up to here, whichever attempt has made them.
    committed: Effects,
    /// The sum of the changes that have come with the steps and waits of this attempt.
    carried: Effects,
    has_read: bool,
    /// For each step, its errors when it was last called. For each wait, how often it was called before.
    step_uses: BTreeMap<String, u32>,
    wait_uses: BTreeMap<String, u32>,
}

/// Whether two names are the same apart from a number, like those of two rounds of a loop.
fn are_rounds(first: &str, second: &str) -> bool {
    let stem = |name: &str| name.replace(|letter: char| letter.is_ascii_digit(), "");
    let (stem, other) = (stem(first), stem(second));
    stem == other && stem != first && stem != second
}

fn effects_at(point: Option<&Point>) -> Effects {
    point.map_or(Effects::NONE, |point| point.effects)
}

impl Tracker {
    pub(crate) fn new(position: Position) -> Self {
        let last = position.last();
        Self {
            is_enabled: true,
            is_replaying: last.is_some(),
            replayed_commits: last.map_or(0, |point| point.commits),
            committed: effects_at(last),
            version: 1,
            position,
            ..Self::default()
        }
    }

    pub(crate) fn position(&self) -> &Position {
        &self.position
    }

    pub(crate) fn is_replaying(&self) -> bool {
        self.is_replaying
    }

    /// The position, if it has changed since this was last called.
    pub(crate) fn take_change(&mut self) -> Option<Position> {
        (std::mem::take(&mut self.is_changed) && self.is_enabled).then(|| self.position.clone())
    }

    pub(crate) fn declare_version(&mut self, version: u32) {
        self.version = version;
    }

    /// The job's own code has read the entity, so it may continue from progress that it has saved there.
    pub(crate) fn note_read(&mut self) {
        self.has_read = true;
    }

    /// Whether this only repeats the last call of the step, as for a retry by its policy.
    pub(crate) fn is_retry(&self, step: &str, errors: u32) -> bool {
        self.step_uses.get(step) == Some(&errors)
    }

    /// Decides about the changes that a step or a wait would commit.
    pub(crate) fn arrive(&mut self, arrival: &Arrival, effects: Effects) -> Result<Verdict, Halt> {
        let was_parallel = self.position.is_parallel && arrival.is_ordered;
        let mut verdict = self.compare(arrival, effects)?;
        // Which of several parallel steps carries a change differs between attempts, and an earlier attempt may have held it back.
        let has_repeated_all = self.position.carried.since(self.carried) == Effects::NONE;
        if was_parallel && has_repeated_all && !self.is_replaying {
            verdict = Verdict::Commit;
        }
        self.carried.include(effects);
        if verdict == Verdict::Commit && effects != Effects::NONE {
            self.position.carried.include(effects);
            self.is_changed = true;
        }
        Ok(verdict)
    }

    fn compare(&mut self, arrival: &Arrival, effects: Effects) -> Result<Verdict, Halt> {
        let name = arrival.name.to_owned();
        let uses = match arrival.is_wait {
            true => {
                let uses = self.wait_uses.entry(name);
                *uses.and_modify(|uses| *uses += 1).or_default()
            }
            false => {
                self.step_uses.insert(name, arrival.errors);
                arrival.errors
            }
        };
        let verdict = match arrival.found {
            found if self.is_replaying => {
                let is_last = self.pass(arrival.name, arrival.is_wait, uses, found);
                match found {
                    // A new try may have another outcome, so all that follows is new.
                    Found::Begun => self.end_replay(),
                    Found::Nothing if !is_last => {
                        let verdict = self.leave_path(Some(arrival), effects)?;
                        return Ok(self.move_on(arrival, uses, verdict, effects));
                    }
                    _ => return Ok(Self::repeated()),
                }
                Self::repeated()
            }
            Found::Nothing | Found::Shared => Verdict::Commit,
            // This attempt may have stored these.
            Found::Begun if uses > 0 => Verdict::Commit,
            Found::Outcome if uses > 0 && arrival.is_wait => Verdict::Commit,
            Found::Begun | Found::Error | Found::Outcome => Self::repeated(),
        };
        Ok(self.move_on(arrival, uses, verdict, effects))
    }

    /// A step inside a race or another step is called, or a result is read. That can end the replay, but is no new position.
    pub(crate) fn visit(&mut self, step: &str, errors: u32, found: Found) {
        if self.is_replaying {
            self.pass(step, false, errors, found);
            if found == Found::Begun {
                self.end_replay();
                self.position.commits.clear();
            }
        }
    }

    /// A step has won a race, or has run with a permit. So the job has come that far without calling it here.
    pub(crate) fn note_finished(&mut self, step: &str) {
        if !self.is_replaying {
            self.move_to(step, false, 0);
        }
    }

    /// The attempt ends for this wait. If nothing else is pending, the job has no other branch left.
    pub(crate) fn suspend(&mut self, wait: &str, is_alone: bool) {
        self.end_replay();
        self.move_to(wait, true, self.wait_uses.get(wait).copied().unwrap_or(0));
        if is_alone {
            let position = &mut self.position;
            position.step = position.parallel_step.take().or(position.step.take());
            self.is_changed |= std::mem::take(&mut position.is_parallel);
        }
    }

    /// Decides about an explicit commit. Equal commits of two attempts have the same `fingerprint`.
    pub(crate) fn commit(&mut self, effects: Effects, fingerprint: u64) -> Verdict {
        self.commits = self.commits.saturating_add(1);
        if effects == Effects::NONE {
            return Verdict::Commit;
        }
        if self.commits <= self.replayed_commits && !mutated(Mutant::ReplayedCommitRepeats) {
            self.discarded.include(effects);
            return Verdict::Discard;
        }
        self.committed.include(effects);
        if self.is_replaying {
            return Verdict::Commit;
        }
        let (earlier, index) = (&mut self.position.commits, self.commits_since_point);
        self.commits_since_point += 1;
        let resumes = self.has_read && !mutated(Mutant::SavedProgressDiscarded);
        if resumes && !earlier.is_empty() {
            return Verdict::Commit;
        }
        if earlier.get(index) == Some(&fingerprint) && !mutated(Mutant::LastCommitRepeats) {
            return Verdict::Discard;
        }
        if index < MAX_FINGERPRINTS {
            earlier.truncate(index);
            earlier.push(fingerprint);
            self.is_changed = true;
        }
        Verdict::Commit
    }

    /// The job is about to end, with a transaction that has these effects.
    pub(crate) fn end(&mut self, effects: Effects) -> Result<(), Halt> {
        let is_in_doubt = self.discarded != Effects::NONE || effects.messages > 0;
        if self.is_replaying && is_in_doubt {
            self.leave_path(None, effects)?;
        }
        Ok(())
    }

    fn repeated() -> Verdict {
        match mutated(Mutant::ReplayedChangeRepeats) {
            true => Verdict::Commit,
            false => Verdict::Discard,
        }
    }

    /// Compares a step or a wait with the position. Returns whether it is the last point, which ends the replay.
    fn pass(&mut self, name: &str, is_wait: bool, uses: u32, found: Found) -> bool {
        let Position { step, wait, .. } = &self.position;
        let own = if is_wait { wait } else { step };
        let Some(point) = own.as_ref().filter(|point| point.name == name) else {
            return false;
        };
        // The errors of a step that was repeated at once are not stored (rule W6).
        let is_reached = uses >= point.uses || !(is_wait || found == Found::Error);
        if !is_wait && wait.is_some() {
            (self.has_passed_step, self.discarded) = (true, Effects::NONE);
            return false;
        }
        self.has_passed_name = true;
        if is_reached {
            self.end_replay();
        }
        is_reached
    }

    fn end_replay(&mut self) {
        self.is_replaying = false;
        self.commits = self.commits.max(std::mem::take(&mut self.replayed_commits));
    }

    fn move_on(
        &mut self,
        arrival: &Arrival,
        uses: u32,
        verdict: Verdict,
        effects: Effects,
    ) -> Verdict {
        if verdict == Verdict::Commit {
            self.committed.include(effects);
        }
        // Of parallel steps, the first one stays the position. A replay reaches it before the others.
        if !arrival.is_parallel {
            self.move_to(arrival.name, arrival.is_wait, uses);
        } else if !arrival.is_wait {
            let point = Some(self.point(arrival.name, uses));
            self.is_changed |= point != self.position.parallel_step;
            self.position.parallel_step = point;
        }
        if arrival.is_parallel || !arrival.is_ordered {
            self.is_changed |= !std::mem::replace(&mut self.position.is_parallel, true);
        }
        verdict
    }

    fn point(&self, name: &str, uses: u32) -> Point {
        Point {
            name: name.to_owned(),
            uses,
            commits: self.commits,
            effects: self.committed,
        }
    }

    fn move_to(&mut self, name: &str, is_wait: bool, uses: u32) {
        let point = Some(self.point(name, uses));
        let mut position = self.position.clone();
        match is_wait {
            true => position.wait = point,
            false => (position.step, position.wait, position.parallel_step) = (point, None, None),
        }
        position.commits.clear();
        (position.version, position.checks_step) = (self.version, false);
        self.is_changed |= position != self.position;
        (self.position, self.commits_since_point) = (position, 0);
    }

    /// The replay has come to something new, or without an `arrival` to the job's end. Its code or its data must have changed.
    fn leave_path(&mut self, arrival: Option<&Arrival>, effects: Effects) -> Result<Verdict, Halt> {
        let Position { step, wait, .. } = &self.position;
        let is_unordered = arrival.is_some_and(|arrival| {
            let is_parallel = self.position.is_parallel || arrival.is_parallel;
            is_parallel || !arrival.is_ordered || self.has_passed_name
        });
        if is_unordered && self.discarded == Effects::NONE {
            self.end_replay();
            return Ok(Verdict::Commit);
        }
        let missed = step.as_ref().filter(|_| !self.has_passed_step);
        // A page has had the step's result, so the program may have passed the step without telling.
        if missed.is_some() && wait.is_some() && !self.position.checks_step {
            self.position.checks_step = true;
            return Err(Halt::Rerun);
        }
        let passed = step.as_ref().filter(|_| self.has_passed_step);
        // The replay may have repeated any of these.
        let earlier = effects_at(self.position.last()).since(effects_at(passed));
        let last = self.position.last().map_or("", |point| &point.name);
        let mut is_next_round = false;
        if let Some(arrival) = arrival {
            let may_skip_events = arrival.takes_events && !mutated(Mutant::NewWaitTakesEvents);
            if self.version > self.position.version && !may_skip_events {
                // If the new code has removed the wait, one write may combine a change before it with one after it.
                let is_repeat = effects.since(earlier) == Effects::NONE
                    && (missed.is_some() || effects.changes == 0);
                if !is_repeat && earlier.messages > 0 && effects.messages > 0 {
                    return Err(Halt::Fail(doubtful_message(last)));
                }
                // The explicit commits that the old code has made before its position are still discarded.
                self.is_replaying = false;
                return Ok(match is_repeat {
                    true => Verdict::Discard,
                    false => Verdict::Commit,
                });
            }
            if let Some(missed) =
                missed.filter(|_| !is_unordered && !mutated(Mutant::RenamedStepRunsAgain))
            {
                is_next_round = are_rounds(&missed.name, arrival.name);
                let was_between_steps = wait.is_none() && arrival.has_finished_step;
                if may_skip_events || !(self.has_read && (is_next_round || was_between_steps)) {
                    return Err(Halt::Fail(missed_step(&missed.name, arrival)));
                }
            }
        }
        let sends = self.discarded.messages > 0 || effects.messages > 0;
        if sends && earlier.messages > 0 && !is_next_round {
            return Err(Halt::Fail(doubtful_message(last)));
        }
        if missed.is_some() {
            self.position.step = None;
        }
        self.position.wait = None;
        self.position.commits.clear();
        if self.discarded != Effects::NONE && !mutated(Mutant::DiscardedCommitLost) {
            return Err(Halt::Rerun);
        }
        self.end_replay();
        Ok(Verdict::Commit)
    }
}

fn missed_step(missed: &str, arrival: &Arrival) -> String {
    let (what, harm) = match arrival.is_wait {
        true => ("wait", "lose an event"),
        false => ("step", "repeat an action"),
    };
    let version = match arrival.takes_events {
        true => "raise the job's version and keep the old wait for jobs of the old version",
        false => "raise the job's version",
    };
    format!(
        "the job has not reached its stored step {missed:?}, and the new {what} {:?} could {harm}; \
         after a change of the code, restore the old names or {version}; \
         if the job's path depends on its entity, read that in a step such as update_once",
        arrival.name
    )
}

fn doubtful_message(missed: &str) -> String {
    format!(
        "the job no longer reaches {missed:?}, so its message outside a step may have been sent before; \
         after a change of the code, keep the old path for jobs of the old version; \
         if the job's path depends on its entity, read that in a step such as update_once"
    )
}
