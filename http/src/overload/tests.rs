//! The queue in front of models of servers, in steps of a few milliseconds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::keys::{Keys, Place, Progress, Verdict};
use super::queue::{Class, Output, Queue, TICK};
use super::window::Sent;

const STEP_MS: u64 = 10;
const TIMEOUT: Duration = Duration::from_secs(2);
const UNLIMITED: usize = usize::MAX;
const SEEDS: u64 = 2;

struct Random(u64);

impl Random {
    /// From 0 to 1, by SplitMix64.
    fn next(&mut self) -> f64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) >> 11) as f64 / (1_u64 << 53) as f64
    }

    fn exponential(&mut self, mean: f64) -> f64 {
        -mean * (1.0 - self.next()).ln()
    }
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Outcome {
    Pending,
    Served(u64),
    Shed,
    Left,
}

/// Times are in milliseconds.
struct Work {
    arrival: u64,
    duration: u64,
    class: Class,
    needs_worker: bool,
    key: Option<Bytes>,
    /// Whether it holds its key's lock for its duration.
    locks: bool,
    held: u64,
    outcome: Outcome,
}

/// A server that handles its requests in order, even those whose clients have left.
struct World {
    workers: usize,
    /// Whether a probe needs a worker, as in gunicorn. In uvicorn it passes the pool of threads.
    is_pool_visible: bool,
    patience: u64,
    /// When the machine is paused.
    pauses: Vec<Range<u64>>,
    work: Vec<Work>,
    random: Random,
}

impl World {
    fn new(workers: usize, seed: u64) -> Self {
        Self {
            workers,
            is_pool_visible: false,
            patience: 1_000_000,
            pauses: Vec::new(),
            work: Vec::new(),
            random: Random(seed),
        }
    }

    /// Adds `count` requests at random times. Their durations are a function of that time.
    fn add(
        &mut self,
        count: u64,
        during: Range<u64>,
        duration: impl Fn(&mut Random, f64) -> f64,
    ) -> &mut [Work] {
        let first = self.work.len();
        for _ in 0..count {
            let offset = self.random.next() * (during.end - during.start) as f64;
            self.work.push(Work {
                arrival: during.start + offset as u64,
                duration: duration(&mut self.random, offset) as u64,
                class: Class::Request,
                needs_worker: true,
                key: None,
                locks: false,
                held: 0,
                outcome: Outcome::Pending,
            });
        }
        &mut self.work[first..]
    }

    /// Adds requests for one key, which hold its lock.
    fn add_busy(&mut self, key: &str, count: u64, during: Range<u64>, ms: u64) -> &mut [Work] {
        let added = self.add(count, during, |_, _| ms as f64);
        for work in &mut *added {
            (work.key, work.locks) = (Some(key.to_owned().into()), true);
        }
        added
    }

    fn run(&mut self, until: u64) {
        self.work.sort_by_key(|work| work.arrival);
        let (mut run, mut arrived, mut expired) = (Run::new(self), 0, 0);
        for ms in (0..until).step_by(STEP_MS as usize) {
            if run.world.pauses.iter().any(|pause| pause.contains(&ms)) {
                continue;
            }
            (run.ms, run.now) = (ms, Duration::from_millis(ms));
            while let Some(&(_, index)) = run.running.first().filter(|(end, _)| *end <= ms) {
                run.running.pop_first();
                run.finish(index);
            }
            while expired < arrived && run.world.work[expired].arrival + run.world.patience < ms {
                run.expire(expired);
                expired += 1;
            }
            while run
                .world
                .work
                .get(arrived)
                .is_some_and(|work| work.arrival <= ms)
            {
                run.arrive(arrived);
                arrived += 1;
            }
            run.drain();
            run.assign_workers();
        }
    }

    fn count(&self, matches: impl Fn(&Work) -> bool) -> u64 {
        self.work.iter().filter(|work| matches(work)).count() as u64
    }

    fn shed(&self) -> u64 {
        self.count(|work| work.outcome == Outcome::Shed)
    }

    fn longest_hold(&self) -> u64 {
        self.work.iter().map(|work| work.held).max().unwrap()
    }
}

/// The limiter and the server of a [`World`]. Work is known by its index.
struct Run<'a> {
    world: &'a mut World,
    ms: u64,
    now: Duration,
    keys: Keys<usize>,
    places: BTreeMap<usize, Place>,
    queue: Queue<usize>,
    ids: BTreeMap<usize, u64>,
    sends: BTreeMap<usize, Sent>,
    /// What waits for a worker. `None` is a probe.
    accepted: VecDeque<Option<usize>>,
    /// The holder of each lock, and those that wait for it. All occupy a worker.
    locks: BTreeMap<Option<Bytes>, VecDeque<usize>>,
    running: BTreeSet<(u64, usize)>,
    busy: usize,
}

impl<'a> Run<'a> {
    fn new(world: &'a mut World) -> Self {
        Self {
            world,
            ms: 0,
            now: Duration::ZERO,
            keys: Keys::new(TIMEOUT),
            places: BTreeMap::new(),
            queue: Queue::new(TIMEOUT),
            ids: BTreeMap::new(),
            sends: BTreeMap::new(),
            accepted: VecDeque::new(),
            locks: BTreeMap::new(),
            running: BTreeSet::new(),
            busy: 0,
        }
    }

    fn arrive(&mut self, index: usize) {
        let mut waits = false;
        if let Some(key) = self.world.work[index].key.clone() {
            let place = self.keys.arrive(key, self.now, || {
                waits = true;
                index
            });
            self.places.insert(index, place);
        }
        if !waits {
            self.enter_window(index);
        }
    }

    fn enter_window(&mut self, index: usize) {
        if let Some(sent) = self.queue.try_send(self.now) {
            return self.send(index, sent);
        }
        let work = &self.world.work[index];
        let id = self.queue.push(work.class, work.key.clone(), index);
        self.ids.insert(index, id);
    }

    fn drain(&mut self) {
        if self.now.as_millis().is_multiple_of(TICK.as_millis()) {
            self.keys.tick(self.now);
        }
        while let Some(verdict) = self.keys.poll_output() {
            match verdict {
                Verdict::Pass(index) if self.places.contains_key(&index) => {
                    self.enter_window(index)
                }
                Verdict::Pass(_) => {}
                Verdict::Shed(index) => self.end(index, Outcome::Shed),
            }
        }
        while let Some(output) = self.queue.poll_output(self.now) {
            match output {
                Output::Send(index, sent) => self.send(index, sent),
                Output::Shed(index) => self.end(index, Outcome::Shed),
                Output::Probe if self.world.is_pool_visible => self.accepted.push_back(None),
                Output::Probe => self.queue.probed(self.now),
            }
        }
    }

    fn send(&mut self, index: usize, sent: Sent) {
        self.sends.insert(index, sent);
        let work = &mut self.world.work[index];
        work.held = self.ms - work.arrival;
        match work.needs_worker {
            true => self.accepted.push_back(Some(index)),
            false => self.start(index),
        }
    }

    fn assign_workers(&mut self) {
        while self.busy < self.world.workers
            && let Some(next) = self.accepted.pop_front()
        {
            let Some(index) = next else {
                self.queue.probed(self.now);
                continue;
            };
            self.busy += 1;
            let work = &self.world.work[index];
            if work.locks {
                let lock = self.locks.entry(work.key.clone()).or_default();
                lock.push_back(index);
                if lock.len() > 1 {
                    self.progress(index, Progress::Waits);
                    if let Some(sent) = self.sends.remove(&index) {
                        self.queue.withdraw(sent);
                    }
                    continue;
                }
            }
            self.start(index);
        }
    }

    fn progress(&mut self, index: usize, progress: Progress) {
        if let Some(place) = self.places.get(&index) {
            self.keys.progress(place, progress, self.now);
        }
    }

    fn start(&mut self, index: usize) {
        let work = &self.world.work[index];
        self.running.insert((self.ms + work.duration, index));
        if work.locks {
            self.progress(index, Progress::Locks);
        }
    }

    fn finish(&mut self, index: usize) {
        self.busy -= usize::from(self.world.work[index].needs_worker);
        self.unlock(index);
        if let Some(sent) = self.sends.remove(&index) {
            self.queue.responded(sent, self.now);
        }
        self.end(
            index,
            Outcome::Served(self.ms - self.world.work[index].arrival),
        );
    }

    /// A request that still waits for the lock gets an error, and so frees its worker.
    fn unlock(&mut self, index: usize) {
        if let Some(lock) = self.locks.get_mut(&self.world.work[index].key)
            && let Some(at) = lock.iter().position(|other| *other == index)
        {
            lock.remove(at);
            match (at, lock.front()) {
                (0, Some(&next)) => self.start(next),
                (0, None) => {}
                _ => self.busy -= 1,
            }
        }
    }

    fn expire(&mut self, index: usize) {
        if let Some(id) = self.ids.remove(&index) {
            self.queue.cancel(id);
        }
        if let Some(sent) = self.sends.remove(&index) {
            self.queue.abandoned(sent, self.now);
        }
        self.unlock(index);
        self.end(index, Outcome::Left);
    }

    fn end(&mut self, index: usize, outcome: Outcome) {
        if let Some(place) = self.places.remove(&index) {
            self.keys
                .leave(&place, matches!(outcome, Outcome::Served(_)), self.now);
        }
        let work = &mut self.world.work[index];
        if work.outcome == Outcome::Pending {
            work.outcome = outcome;
        }
    }
}

impl Work {
    fn is_served_within(&self, ms: u64) -> bool {
        matches!(self.outcome, Outcome::Served(latency) if latency <= ms)
    }
}

type Durations = fn(&mut Random, f64) -> f64;

#[test]
fn a_server_that_keeps_up_has_nothing_shed_and_little_delayed() {
    let shapes: [(&str, Durations); 9] = [
        ("quick", |_, _| 20.0),
        ("slow", |_, _| 5_000.0),
        ("about a second", |random, _| 800.0 + 400.0 * random.next()),
        ("up to 2 s", |random, _| 2_000.0 * random.next()),
        ("2 to 20 s", |random, _| 2_000.0 + 18_000.0 * random.next()),
        ("exponential", |random, _| random.exponential(500.0)),
        ("long polls", |random, _| random.exponential(20_000.0)),
        ("woken together", |_, at| 10_000.0 - at % 10_000.0),
        ("slowing down", |_, at| 50.0 + at / 20.0),
    ];
    let loads = [(90, 30_000), (600, 30_000), (6_000, 30_000), (1_000, 1)];
    for (name, durations) in shapes {
        for ((count, span), seed) in loads.into_iter().cycle().zip(0..4 * SEEDS) {
            let mut world = World::new(UNLIMITED, seed);
            world.patience = 30_000;
            world.add(100, 0..2_000, |_, _| 10.0);
            world.add(count, 2_000..2_000 + span, durations);
            world.run(35_000);
            let (shed, hold) = (world.shed(), world.longest_hold());
            assert!(
                shed == 0 && hold <= 3_000,
                "{name}, {count} in {span} ms, seed {seed}: {shed} shed, held for {hold} ms"
            );
        }
    }
}

#[test]
fn long_polls_among_quick_requests_are_not_delayed() {
    let mut world = World::new(UNLIMITED, 0);
    world.add(2_000, 0..20_000, |_, _| 10.0);
    world.add(2_000, 0..20_000, |_, _| 30_000.0);
    world.run(21_000);
    assert!(world.longest_hold() < STEP_MS);
}

#[test]
fn at_three_times_its_capacity_a_server_still_serves_most_of_that_in_time() {
    let pools = [
        (1, 20),
        (4, 50),
        (5, 250),
        (40, 100),
        (200, 200),
        (8, 1_000),
    ];
    for (workers, mean) in pools {
        for seed in 0..4 * SEEDS {
            let mut world = World::new(workers as usize, seed);
            (world.is_pool_visible, world.patience) = (seed % 2 == 0, 2_000.max(5 * mean));
            let (capacity, varies) = (workers * 30_000 / mean, seed % 4 >= 2);
            world.add(3 * capacity, 0..30_000, |random, _| match varies {
                true => random.exponential(mean as f64),
                false => mean as f64,
            });
            // Health checks, which need no worker.
            for second in 0..15 {
                world.add(1, second * 2_000..second * 2_000 + 1, |_, _| 1.0)[0].needs_worker =
                    false;
            }
            world.run(35_000);
            let served = world.count(|work| work.is_served_within(world.patience));
            let percent = 100 * served / capacity;
            assert!(
                percent >= 80,
                "{workers} workers, {mean} ms, seed {seed}: {percent} %"
            );
        }
    }
}

#[test]
fn service_is_normal_soon_after_a_burst() {
    let pools = [
        (4, 50, false),
        (4, 250, false),
        (40, 100, false),
        (8, 1_000, true),
    ];
    for (workers, duration, is_pool_visible) in pools {
        for (span, seed) in [1, 3_000].into_iter().cycle().zip(0..SEEDS) {
            let mut world = World::new(workers as usize, seed);
            (world.is_pool_visible, world.patience) = (is_pool_visible, 5_000);
            let per_second = workers * 1_000 / duration;
            world.add(per_second * 10, 0..30_000, |_, _| duration as f64);
            world.add(per_second * 30, 5_000..5_000 + span, |_, _| duration as f64);
            world.run(35_000);
            let slow = world.count(|work| {
                work.arrival > 10_000 + span + 4 * (duration / 1_000 * 1_000)
                    && !work.is_served_within(2 * duration + 500)
            });
            assert!(
                slow == 0 && world.shed() > 0,
                "{workers} workers, {duration} ms, seed {seed}: {slow} are slow"
            );
        }
    }
}

#[test]
fn a_burst_ends_soon_even_if_its_clients_give_up_after_a_second() {
    for (workers, duration) in [(4, 50), (4, 200), (2, 300), (40, 100)] {
        for seed in 0..SEEDS {
            let mut world = World::new(workers as usize, seed);
            world.patience = 1_000;
            let per_second = workers * 1_000 / duration;
            world.add(per_second * 5, 0..20_000, |_, _| duration as f64);
            world.add(per_second * 40, 1_000..5_000, |_, _| duration as f64);
            world.run(22_000);
            let lost = world.count(|work| work.arrival > 10_000 && !work.is_served_within(1_000));
            assert!(
                lost <= 1,
                "{workers} workers, {duration} ms, seed {seed}: {lost} are lost"
            );
        }
    }
}

#[test]
fn long_polls_that_follow_an_overload_are_not_shed() {
    let mut world = World::new(4, 0);
    world.add(1_200, 0..5_000, |_, _| 50.0);
    for poll in world.add(500, 7_500..7_600, |_, _| 60_000.0) {
        poll.needs_worker = false;
    }
    world.run(12_000);
    assert!(world.shed() > 0);
    let is_held = |work: &Work| work.outcome == Outcome::Shed || work.held > 3_500;
    assert_eq!(world.count(|work| !work.needs_worker && is_held(work)), 0);
}

#[test]
fn a_pause_of_the_machine_sheds_nothing() {
    for seed in 0..SEEDS {
        // The second pause begins while the requests of the first are waiting.
        let mut world = World::new(4, seed);
        world.is_pool_visible = true;
        world.pauses = vec![2_000..3_000, 3_700..3_900, 9_000..12_000];
        world.add(200, 0..8_000, |_, _| 50.0);
        world.add(120, 8_000..8_001, |_, _| 50.0);
        world.run(20_000);
        assert_eq!(world.shed(), 0, "seed {seed}");
    }
}

#[test]
fn requests_pass_a_burst_of_background_work_which_is_neither_shed_nor_starved() {
    for requests in [20, 1_000] {
        let mut world = World::new(4, 0);
        for timer in world.add(100, 0..1, |_, _| 200.0) {
            timer.class = Class::Background;
        }
        world.add(requests, 2_000..22_000, |_, _| 200.0);
        world.run(25_000);
        let done = |work: &Work| work.class == Class::Background && work.is_served_within(20_000);
        assert_eq!(world.count(done), 100);
        let quick = |work: &Work| work.class == Class::Request && work.is_served_within(1_000);
        assert!(world.count(quick) >= 20);
    }
}

#[test]
fn a_key_at_six_times_its_capacity_keeps_that_and_delays_no_other() {
    for (workers, ms, patience) in [
        (UNLIMITED, 200, 30_000),
        (UNLIMITED, 200, 1_000),
        (UNLIMITED, 1_000, 30_000),
        (4, 200, 30_000),
        (4, 20, 30_000),
    ] {
        for seed in 0..SEEDS {
            let (mut world, capacity) = (World::new(workers, seed), 20_000 / ms);
            world.patience = patience;
            world.add_busy("busy", 6 * capacity, 0..20_000, ms);
            world.add(30, 0..20_000, |_, _| 20.0);
            world.run(21_000);
            let quick = world.count(|work| !work.locks && work.is_served_within(40));
            let served = world.count(|work| work.locks && work.is_served_within(2_500 + 5 * ms));
            assert!(
                quick == 30 && 10 * served >= 8 * capacity,
                "{workers} workers, {ms} ms, seed {seed}: {quick} are quick, {served} of {capacity} served"
            );
        }
    }
}

#[test]
fn a_busy_key_does_not_flood_a_pool_that_was_full_for_a_moment() {
    let mut world = World::new(4, 0);
    world.add_busy("busy", 360, 0..12_000, 200);
    world.add(4, 4_000..4_001, |_, _| 1_500.0);
    world.add(10, 7_000..11_000, |_, _| 20.0);
    world.run(12_000);
    assert_eq!(world.count(|work| work.is_served_within(40)), 10);
}

#[test]
fn waits_for_many_locks_do_not_fill_the_window() {
    let mut world = World::new(UNLIMITED, 0);
    for key in 0..20 {
        world.add_busy(&key.to_string(), 1, 0..1, 5_000);
        world.add_busy(&key.to_string(), 2, 100..200, 5_000);
    }
    world.add(5, 200..300, |_, _| 20.0);
    world.run(1_000);
    assert_eq!(world.count(|work| work.is_served_within(40)), 5);
}

#[test]
fn a_key_that_keeps_up_has_nothing_shed() {
    let mut world = World::new(UNLIMITED, 0);
    world.add_busy("slow", 16, 0..1, 1_000);
    world.add_busy("nearly full", 800, 0..20_000, 20);
    world.add_busy("stalled", 1, 0..1, 5_000);
    world.add_busy("stalled", 100, 100..5_000, 10);
    for poll in world.add_busy("polled", 500, 1_000..1_001, 15_000) {
        poll.locks = false;
    }
    world.run(22_000);
    assert_eq!(world.count(|work| !work.is_served_within(16_500)), 0);
}

#[test]
fn a_key_that_overloads_the_application_has_only_its_own_requests_shed() {
    // A single worker never waits for a lock.
    for (workers, locks) in [(1, true), (4, false)] {
        let mut world = World::new(workers as usize, 0);
        for work in world.add_busy("busy", 2_400 * workers, 0..20_000, 50) {
            work.locks = locks;
        }
        world.add(60, 0..20_000, |_, _| 50.0);
        world.run(25_000);
        let served = world.count(|work| work.key.is_none() && work.is_served_within(3_000));
        assert!(
            served == 60 && world.shed() > 0,
            "{workers} workers: {served}"
        );
    }
}

#[test]
fn an_overload_is_noticed_although_its_requests_meet_at_locks() {
    for keys in [8, 40] {
        let mut world = World::new(4, 0);
        world.patience = 3_000;
        for key in 0..keys {
            world.add_busy(&key.to_string(), 4_800 / keys, 0..20_000, 50);
        }
        world.run(21_000);
        let served = world.count(|work| work.is_served_within(3_000));
        assert!(served >= 1_600 * 6 / 10, "{keys} keys: {served} of 1,600");
    }
}
