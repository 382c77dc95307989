//! [`Schedule`]: when a node scans the store for due records, and which timers it runs (rules E7, E11 and E32).
//!
//! A record that a scan has found is inspected. If it has a due timer, it waits for one of the limited places, and fires.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use funk::ShardId;
use funk::time::Time;

use super::invariants::Sampler;
use super::pace::Workload;
use super::{MIN_BACKOFF, Now};
use crate::format::key_type::KeyType;
use crate::format::record::RecordKey;
use crate::later;
use crate::mutants::{Mutant, mutated};

/// How many records are processed at once, not counting slow ones and retries that wait.
const MAX_ACTIVE: usize = 256;
const SLOW_AFTER: Duration = Duration::from_secs(1);
/// Further retries are deferred in the store, because each scan must read past all that wait here.
const MAX_WAITING_RETRIES: usize = 1_024;
/// How far a scan looks ahead at most. The next scan starts no later than that.
const HORIZON: Duration = Duration::from_secs(10);
/// A scan needs only the first record that is not due yet. After one that has found more than this, the next looks half as far.
const MAX_UPCOMING: usize = 8;
/// The pause after a scan, for each [`MAX_ACTIVE`] records that it has read again.
const SCAN_INTERVAL: Duration = Duration::from_millis(5);
const OVERDUE_AFTER_MS: u64 = 1_000;
/// How long a step counts against the pace. A longer one mostly waits, unless it moves or handles the messages of an inbox.
const PACED_FOR: Duration = Duration::from_millis(100);
/// While the pace holds steps back, it is asked again this often.
const PACE_INTERVAL: Duration = Duration::from_millis(10);
/// Bounds how long the work of the past counts against the credit of requests.
const MAX_DEBT: i64 = 256;
/// A load that requests have earned has up to this debt, because its work comes in batches.
const USUAL_DEBT: i64 = 16;

pub(crate) type Id = (ShardId, RecordKey);

#[derive(Debug)]
pub(crate) enum Input {
    /// A record may be due at this time.
    DueAt(u64),
    /// This record is probably due, so it need not wait for a scan.
    Hint(Id),
    /// What a scan has found, earliest first. `None` if it failed.
    Scanned(Option<Vec<(u64, Id)>>),
    /// A [`Step`] has ended.
    Ended(Id, Ended),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ended {
    /// The inspection has found a due timer.
    Ready {
        is_retry: bool,
    },
    Done,
    /// The store or the shard was not available.
    Failed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Look for a due timer, and sweep the record if it has none.
    Inspect,
    Fire,
    Defer,
}

#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Output {
    Scan { until_ms: u64, limit: usize },
    Process(Id, Step),
}

#[derive(Default)]
struct Job {
    /// When its last step began.
    since: Time,
    /// Until when that counts against the pace.
    paced_until: Time,
    /// The lane whose place it has.
    lane: Option<usize>,
    /// Whether a scan has found it again, perhaps for another timer.
    was_skipped: bool,
    /// For an inbox: the hint of messages that have arrived during its turn.
    arrivals: Option<Id>,
}

#[derive(Default)]
struct Lane {
    waiting: VecDeque<Id>,
    running: usize,
}

const FIRST_ATTEMPTS: usize = 0;
const RETRIES: usize = 1;

/// After each input, and when [`poll_timeout`](Self::poll_timeout) has passed, drain [`poll_output`](Self::poll_output).
#[derive(Default)]
pub(crate) struct Schedule {
    concurrency: usize,
    /// No record of this node is due earlier, in milliseconds since 1970.
    next_scan_ms: u64,
    lookahead: Duration,
    /// The limit of the scan in flight.
    scanning: Option<usize>,
    paused_until: Time,
    overdue: usize,
    jobs: BTreeMap<Id, Job>,
    /// The jobs whose step began less than [`SLOW_AFTER`] ago.
    active: BTreeSet<(Time, Id)>,
    lanes: [Lane; 2],
    last_lane: usize,
    sampler: Sampler,
    /// The steps that wait for the pace.
    ready: VecDeque<(Id, Step)>,
    /// The running steps that count against `max_paced`, each with its `paced_until`.
    paced: BTreeSet<(Time, Id)>,
    max_paced: usize,
    /// So many steps may begin beyond that limit.
    credit: i64,
    /// Whether steps were left when the outputs were last drained.
    is_held: bool,
}

impl Schedule {
    pub(crate) fn new(concurrency: usize) -> Self {
        Self {
            concurrency,
            next_scan_ms: u64::MAX,
            lookahead: HORIZON,
            max_paced: usize::MAX,
            ..Self::default()
        }
    }

    /// How many entities the last scan found more than a second late.
    pub(crate) fn overdue(&self) -> usize {
        self.overdue
    }

    /// Sets the limit of the [`Pace`](super::pace::Pace), and adds the credit that has accrued since the last call.
    pub(crate) fn set_pace(&mut self, limit: usize, credit: i64) {
        // Credit is not saved up, or a burst would begin with all of it.
        let usable = if self.is_held { self.ready.len() } else { 0 };
        self.credit = (self.credit + credit).clamp(-MAX_DEBT, usable as i64);
        self.max_paced = limit;
    }

    /// Valid once the outputs are drained.
    pub(crate) fn workload(&self) -> Workload {
        Workload {
            running: self.paced.len(),
            is_held: self.is_held,
            exceeds_credit: self.credit < -USUAL_DEBT,
        }
    }

    pub(crate) fn handle_input(&mut self, input: Input, now: Now) {
        match input {
            Input::DueAt(due_ms) => self.scan_at(due_ms),
            Input::Hint(id) => self.hint(id),
            Input::Scanned(Some(found)) => self.scanned(found, now),
            Input::Scanned(None) => {
                (self.scanning, self.paused_until) = (None, now.lease + MIN_BACKOFF);
                self.scan_at(0);
            }
            Input::Ended(id, ended) => self.ended(id, ended),
        }
        self.check_invariants();
    }

    /// Whether a step that runs is the retry of one that has failed.
    pub(crate) fn is_retry(&self, id: &Id) -> bool {
        let job = self.jobs.get(id);
        job.is_some_and(|job| job.lane == Some(RETRIES))
    }

    pub(crate) fn poll_output(&mut self, now: Now) -> Option<Output> {
        while self.next_slow().is_some_and(|at| at <= now.lease) {
            self.active.pop_first();
        }
        if let Some(output) = self.next_step(now) {
            return Some(output);
        }
        self.next_scan(now).filter(|at| *at <= now.lease)?;
        // A commit that the scan misses lowers the time again.
        self.next_scan_ms = later(now.wall_ms, self.lookahead);
        // More than it can skip, so that it finds new work if there is any.
        let limit = MAX_ACTIVE + self.jobs.len().max(MAX_ACTIVE);
        self.scanning = Some(limit);
        Some(Output::Scan {
            until_ms: self.next_scan_ms,
            limit,
        })
    }

    pub(crate) fn poll_timeout(&self, now: Now) -> Time {
        // Bounded, because the wall clock may step.
        let pace = self.is_held.then(|| now.lease + PACE_INTERVAL);
        let times = [self.next_scan(now), self.next_slow(), pace]
            .into_iter()
            .flatten();
        times.fold(now.lease + HORIZON, Time::min)
    }

    fn next_step(&mut self, now: Now) -> Option<Output> {
        while self
            .paced
            .first()
            .is_some_and(|(until, _)| *until <= now.lease)
        {
            self.paced.pop_first();
        }
        self.is_held =
            !self.ready.is_empty() && self.paced.len() >= self.max_paced && self.credit <= 0;
        if self.is_held {
            return None;
        }
        let (id, step) = self.ready.pop_front()?;
        let duration = match (id.1.key_type(), step) {
            (Some(KeyType::Inbox), Step::Fire) | (Some(KeyType::Arrival), _) => SLOW_AFTER,
            _ => PACED_FOR,
        };
        let job = self.jobs.get_mut(&id).expect("each step has a job");
        (job.since, job.paced_until) = (now.lease, now.lease + duration);
        self.active.insert((job.since, id.clone()));
        self.paced.insert((job.paced_until, id.clone()));
        self.credit -= 1;
        Some(Output::Process(id, step))
    }

    fn next_slow(&self) -> Option<Time> {
        let (since, _) = self
            .active
            .first()
            .filter(|_| !mutated(Mutant::SlowTimersBlockOthers))?;
        Some(*since + SLOW_AFTER)
    }

    fn next_scan(&self, now: Now) -> Option<Time> {
        // A scan is worth more once half of the places are free.
        let pause = if self.busy() > MAX_ACTIVE / 2 {
            MIN_BACKOFF
        } else {
            Duration::ZERO
        };
        let due = now.lease + Duration::from_millis(self.next_scan_ms.saturating_sub(now.wall_ms));
        (self.scanning.is_none() && self.busy() < MAX_ACTIVE)
            .then(|| due.max(self.paused_until + pause))
    }

    fn busy(&self) -> usize {
        self.active.len() + self.ready.len() + self.lanes[FIRST_ATTEMPTS].waiting.len()
    }

    fn scan_at(&mut self, due_ms: u64) {
        self.next_scan_ms = self.next_scan_ms.min(due_ms);
    }

    fn hint(&mut self, id: Id) {
        let has_room = self.busy() < MAX_ACTIVE / 2;
        // Rule E37: an inbox takes its messages in by itself, unless that could leave them due for long.
        if let (Some(KeyType::Arrival), Some((entity, _))) = (id.1.key_type(), id.1.as_part()) {
            let inbox = (id.0, entity.part(KeyType::Inbox, b""));
            match self.jobs.get_mut(&inbox) {
                Some(job) if self.active.contains(&(job.since, inbox.clone())) => {
                    return job.arrivals = Some(id);
                }
                None if has_room && self.lanes[FIRST_ATTEMPTS].waiting.is_empty() => {
                    self.jobs.insert(inbox.clone(), Job::default());
                    return self.ended(inbox, Ended::Ready { is_retry: false });
                }
                _ => {}
            }
        }
        match (has_room, self.jobs.get_mut(&id)) {
            (_, Some(job)) => job.was_skipped = true,
            (true, None) => self.start(id, Step::Inspect, None),
            // Scans take the oldest first, so hints cannot starve timers.
            (false, None) => self.scan_at(0),
        }
    }

    fn scanned(&mut self, found: Vec<(u64, Id)>, now: Now) {
        if let Some((last_ms, _)) = self.scanning.take().and_then(|limit| found.get(limit - 1)) {
            self.scan_at(*last_ms);
        }
        self.paused_until = now.lease + SCAN_INTERVAL * (1 + self.jobs.len() / MAX_ACTIVE) as u32;
        let late = found
            .iter()
            .take_while(|(due_ms, _)| due_ms.saturating_add(OVERDUE_AFTER_MS) < now.wall_ms);
        self.overdue = late
            .filter(|(_, (_, key))| key.as_entity().is_some())
            .count();
        self.lookahead = match found
            .iter()
            .filter(|(due_ms, _)| *due_ms > now.wall_ms)
            .count()
        {
            0 => (self.lookahead * 2).min(HORIZON),
            1..=MAX_UPCOMING => self.lookahead,
            _ => (self.lookahead / 2).max(SCAN_INTERVAL),
        };
        for (due_ms, id) in found {
            if due_ms > now.wall_ms || self.busy() >= MAX_ACTIVE {
                return self.scan_at(due_ms);
            }
            match self.jobs.get_mut(&id) {
                Some(job) => job.was_skipped = true,
                None => self.start(id, Step::Inspect, None),
            }
        }
    }

    fn start(&mut self, id: Id, step: Step, lane: Option<usize>) {
        self.jobs.entry(id.clone()).or_default().lane = lane;
        self.ready.push_back((id, step));
    }

    fn ended(&mut self, id: Id, ended: Ended) {
        let job = self.jobs.get_mut(&id).expect("each step ends once");
        self.active.remove(&(job.since, id.clone()));
        self.paced.remove(&(job.paced_until, id.clone()));
        if let Some(lane) = job.lane.take() {
            self.lanes[lane].running -= 1;
        }
        match ended {
            Ended::Ready { is_retry: false } => self.lanes[FIRST_ATTEMPTS].waiting.push_back(id),
            Ended::Ready { .. } if self.lanes[RETRIES].waiting.len() < MAX_WAITING_RETRIES => {
                self.lanes[RETRIES].waiting.push_back(id);
            }
            Ended::Ready { .. } => self.start(id, Step::Defer, None),
            Ended::Done | Ended::Failed => {
                if job.was_skipped || ended == Ended::Failed {
                    self.scan_at(0);
                }
                if let Some(arrivals) = self.jobs.remove(&id).and_then(|job| job.arrivals) {
                    self.hint(arrivals);
                }
            }
        }
        // The lanes take turns, so that neither starves.
        while let Some(lane) = [1 - self.last_lane, self.last_lane]
            .into_iter()
            .find(|lane| self.can_start(*lane))
        {
            let id = self.lanes[lane].waiting.pop_front().expect("one waits");
            self.lanes[lane].running += 1;
            self.last_lane = lane;
            self.start(id, Step::Fire, Some(lane));
        }
    }

    fn can_start(&self, lane: usize) -> bool {
        let [first, retries] = &self.lanes;
        !self.lanes[lane].waiting.is_empty()
            && first.running + retries.running < self.concurrency
            && (lane != RETRIES || retries.running < (self.concurrency / 2).max(1))
    }
}

/// Invariants.
impl Schedule {
    fn check_invariants(&mut self) {
        if !self.sampler.is_due() {
            return;
        }
        let [first, retries] = &self.lanes;
        assert!(
            first.running + retries.running <= self.concurrency
                && retries.running <= (self.concurrency / 2).max(1)
                && retries.waiting.len() <= MAX_WAITING_RETRIES,
            "E11: too many timers run, or too many retries wait"
        );
        for (index, lane) in self.lanes.iter().enumerate() {
            let running = self.jobs.values().filter(|job| job.lane == Some(index));
            assert_eq!(lane.running, running.count(), "E11: a place has leaked");
            assert!(
                !self.can_start(index),
                "E11: a timer waits although it could run"
            );
            for id in &lane.waiting {
                assert!(
                    self.jobs.get(id).is_some_and(|job| job.lane.is_none()),
                    "E7: a timer waits although it runs or has ended"
                );
            }
        }
        for (since, id) in &self.active {
            assert!(
                self.jobs.get(id).is_some_and(|job| job.since == *since),
                "E11: a step that has ended counts as active"
            );
        }
        // Each job is visited about four times.
        self.sampler.record_visits(4 * self.jobs.len());
    }
}
