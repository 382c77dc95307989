//! The schedule of join requests: first to seeds, later also to failed members, which may be across a partition.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::types::time::Time;

/// Seeds contacted in one round while this node is alone.
const SEEDS_PER_ROUND_ALONE: usize = 8;
/// Seeds that are not members, contacted in one round otherwise.
const SEEDS_PER_ROUND: usize = 2;
/// Maximum number of remembered addresses of forgotten members.
const MAX_LOST: usize = 32;
/// Failed members contacted in one round.
const FAILED_PER_ROUND: usize = 3;
/// While this node is alone, the interval starts at one probe interval and doubles this many times.
const MAX_DOUBLINGS: u32 = 4;
/// The interval otherwise, in probe intervals. A member that restarts without its data must be found before it forms a
/// cluster of its own (rule B5).
const PROBES_PER_ROUND: u32 = 8;
/// Member feeds requested in each probe interval while this node is still discovering members.
const CATCH_UPS_PER_PROBE: u32 = 4;
/// A feed holds a random subset of the members. The node stops requesting feeds once they could have covered all members this
/// many times without revealing a new one.
const FRUITLESS_CATCH_UPS: u32 = 8;
/// A feed with fewer members is complete: it holds all that its sender knows.
const SMALLEST_FULL_FEED: usize = 8;

/// The schedule of join requests.
#[derive(Debug)]
pub(super) struct Joining {
    probe: Duration,
    seeds: Vec<SocketAddr>,
    /// Addresses of failed members that were forgotten, the latest last. After a long partition the seeds may be gone.
    lost: VecDeque<SocketAddr>,
    cursor: usize,
    /// Consecutive rounds in which this node was alone.
    rounds_alone: u32,
    next: Option<Time>,
    /// When to request the next member feed.
    catch_up: Option<Time>,
    /// Feeds still to be requested. Reset whenever one reveals a new member.
    catch_ups: u32,
}

impl Joining {
    pub(super) fn new(probe: Duration) -> Self {
        Self {
            probe,
            seeds: Vec::new(),
            lost: VecDeque::new(),
            cursor: 0,
            rounds_alone: 0,
            next: None,
            catch_up: None,
            catch_ups: 0,
        }
    }

    /// Starts a round immediately, with these seeds.
    pub(super) fn start(&mut self, now: Time, seeds: Vec<SocketAddr>) {
        self.seeds = seeds;
        self.rounds_alone = 0;
        self.next = Some(now);
    }

    /// Treats the address of a forgotten failed member like a seed from now on.
    pub(super) fn remember(&mut self, addr: SocketAddr) {
        self.lost.retain(|lost| *lost != addr);
        if self.lost.len() == MAX_LOST {
            self.lost.pop_front();
        }
        self.lost.push_back(addr);
    }

    /// Makes sure that a round is scheduled, because a member is gone.
    pub(super) fn wake(&mut self, now: Time, alone: bool) {
        let wait = if alone {
            self.probe
        } else {
            self.probe * PROBES_PER_ROUND
        };
        let at = now + wait;
        self.next = Some(self.next.map_or(at, |next| next.min(at)));
    }

    /// A feed revealed new members, so there may be more. It held `fed` of the `known` ones.
    pub(super) fn learnt(&mut self, now: Time, fed: usize, known: usize) {
        let feeds_for_all = (known / fed.max(SMALLEST_FULL_FEED)).max(1);
        self.catch_ups = FRUITLESS_CATCH_UPS * feeds_for_all as u32;
        self.catch_up
            .get_or_insert(now + self.probe / CATCH_UPS_PER_PROBE);
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.next.into_iter().chain(self.catch_up).min()
    }

    /// Returns whether a round is due, and if so schedules the next one.
    pub(super) fn begin_round(&mut self, now: Time, alone: bool, rng: &mut ChaCha8Rng) -> bool {
        if self.next.is_none_or(|next| next > now) {
            return false;
        }
        let wait = if alone {
            self.rounds_alone += 1;
            self.probe * (1 << (self.rounds_alone - 1).min(MAX_DOUBLINGS))
        } else {
            self.rounds_alone = 0;
            self.probe * PROBES_PER_ROUND
        };
        // Jitter keeps nodes that started together from staying synchronised.
        let jitter = wait / 1000 * rng.random_range(0..250);
        self.next = Some(now + wait + jitter);
        true
    }

    /// There is no address to contact: stops the schedule until [`wake`](Self::wake).
    pub(super) fn rest(&mut self) {
        self.next = None;
    }

    /// Like [`begin_round`](Self::begin_round), for the feed requests after a start. `backoff` stretches their interval.
    pub(super) fn begin_catch_up(&mut self, now: Time, backoff: u32) -> bool {
        let due = self.catch_up.is_some_and(|at| at <= now);
        if due {
            self.catch_ups = self.catch_ups.saturating_sub(1);
            let again = now + self.probe * backoff / CATCH_UPS_PER_PROBE;
            self.catch_up = (self.catch_ups > 0).then_some(again);
        }
        due
    }

    /// The seeds and remembered addresses for this round, chosen round-robin, skipping those of members.
    pub(super) fn seeds(
        &mut self,
        alone: bool,
        is_member: impl Fn(&SocketAddr) -> bool,
    ) -> Vec<SocketAddr> {
        let count = if alone {
            SEEDS_PER_ROUND_ALONE
        } else {
            SEEDS_PER_ROUND
        };
        let all: Vec<SocketAddr> = self.seeds.iter().chain(&self.lost).copied().collect();
        let turn = (0..all.len()).map(|at| all[(self.cursor + at) % all.len()]);
        let chosen: Vec<_> = turn.filter(|seed| !is_member(seed)).take(count).collect();
        self.cursor = self.cursor.wrapping_add(chosen.len()) % all.len().max(1);
        chosen
    }

    pub(super) fn has_seeds(&self) -> bool {
        !self.seeds.is_empty() || !self.lost.is_empty()
    }

    /// A random sample of the failed members.
    pub(super) fn sample<T>(mut failed: Vec<T>, rng: &mut ChaCha8Rng) -> Vec<T> {
        let mut chosen = Vec::new();
        while !failed.is_empty() && chosen.len() < FAILED_PER_ROUND {
            chosen.push(failed.swap_remove(rng.random_range(0..failed.len())));
        }
        chosen
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand_chacha::rand_core::SeedableRng;

    const PROBE: Duration = Duration::from_millis(200);

    fn addr(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], port))
    }

    #[test]
    fn a_lonely_node_asks_at_once_then_less_and_less_often_but_never_stops() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let mut joining = Joining::new(PROBE);
        joining.start(Time(0), vec![addr(1)]);
        let mut now = Time(0);
        let mut waits = Vec::new();
        for _ in 0..12 {
            assert!(joining.begin_round(now, true, &mut rng));
            assert!(!joining.begin_round(now, true, &mut rng));
            let next = joining.poll_timeout().unwrap();
            waits.push(next.since(now));
            now = next;
        }
        assert!(waits[0] < PROBE * 2 && waits[11] >= PROBE * 16 && waits[11] < PROBE * 21);
    }

    #[test]
    fn all_seeds_have_their_turn_though_some_are_members() {
        let mut joining = Joining::new(PROBE);
        joining.start(Time(0), (0..5).map(addr).collect());
        let mut asked = std::collections::BTreeSet::new();
        for _ in 0..5 {
            asked.extend(joining.seeds(false, |seed| seed.port() == 2));
        }
        assert_eq!(asked, [0, 1, 3, 4].map(addr).into());
    }

    #[test]
    fn who_learns_asks_on_until_some_questions_taught_nothing() {
        for (fed, known, fruitless) in [(3, 4, 8), (20, 200, 80)] {
            let mut joining = Joining::new(PROBE);
            let mut now = Time(0);
            let mut asked = 0;
            joining.learnt(now, fed, known);
            while let Some(at) = joining.poll_timeout() {
                now = at;
                assert!(joining.begin_catch_up(now, 1));
                asked += 1;
                if asked == 2 {
                    joining.learnt(now, fed, known);
                }
            }
            assert_eq!(asked, 2 + fruitless);
        }
    }

    #[test]
    fn becoming_lonely_brings_the_next_round_forward() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let mut joining = Joining::new(PROBE);
        joining.start(Time(0), vec![addr(1)]);
        assert!(joining.begin_round(Time(0), false, &mut rng));
        assert!(joining.poll_timeout().unwrap() >= Time(0) + PROBE * PROBES_PER_ROUND);
        joining.wake(Time(5), true);
        assert_eq!(joining.poll_timeout(), Some(Time(5) + PROBE));
    }
}
