//! The queue in front of models of servers, in steps of a few milliseconds.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use super::queue::{Class, Output, Queue};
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
                held: 0,
                outcome: Outcome::Pending,
            });
        }
        &mut self.work[first..]
    }

    fn run(&mut self, until: u64) {
        self.work.sort_by_key(|work| work.arrival);
        let mut queue = Queue::new(TIMEOUT);
        // `None` is a probe.
        let mut accepted = VecDeque::<Option<(usize, Sent)>>::new();
        let mut running = BTreeMap::<(u64, usize), Sent>::new();
        let mut sends = BTreeMap::new();
        let (mut ids, mut arrived, mut expired, mut busy) = (BTreeMap::new(), 0, 0, 0);
        for ms in (0..until).step_by(STEP_MS as usize) {
            if self.pauses.iter().any(|pause| pause.contains(&ms)) {
                continue;
            }
            let now = Duration::from_millis(ms);
            while let Some(entry) = running.first_entry().filter(|entry| entry.key().0 <= ms) {
                let ((_, index), sent) = entry.remove_entry();
                let work = &mut self.work[index];
                busy -= usize::from(work.needs_worker);
                if work.outcome == Outcome::Pending {
                    work.outcome = Outcome::Served(ms - work.arrival);
                    queue.responded(sent, now);
                }
            }
            while expired < arrived && self.work[expired].arrival + self.patience < ms {
                if self.work[expired].outcome == Outcome::Pending {
                    self.work[expired].outcome = Outcome::Left;
                    match ids.remove(&expired) {
                        Some(id) => queue.cancel(id),
                        None => queue.abandoned(sends[&expired], now),
                    }
                }
                expired += 1;
            }
            let mut admitted = Vec::new();
            while let Some(work) = self.work.get(arrived).filter(|work| work.arrival <= ms) {
                match queue.try_send(now) {
                    Some(sent) => admitted.push((arrived, sent)),
                    None => drop(ids.insert(arrived, queue.push(work.class, arrived))),
                }
                arrived += 1;
            }
            while let Some(output) = queue.poll_output(now) {
                match output {
                    Output::Send(index, sent) => admitted.push((index, sent)),
                    Output::Shed(index) => self.work[index].outcome = Outcome::Shed,
                    Output::Probe if self.is_pool_visible => accepted.push_back(None),
                    Output::Probe => queue.probed(now),
                }
            }
            for (index, sent) in admitted {
                ids.remove(&index);
                sends.insert(index, sent);
                let work = &mut self.work[index];
                work.held = ms - work.arrival;
                match work.needs_worker {
                    true => accepted.push_back(Some((index, sent))),
                    false => drop(running.insert((ms + work.duration, index), sent)),
                }
            }
            while busy < self.workers
                && let Some(next) = accepted.pop_front()
            {
                let Some((index, sent)) = next else {
                    queue.probed(now);
                    continue;
                };
                running.insert((ms + self.work[index].duration, index), sent);
                busy += 1;
            }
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
