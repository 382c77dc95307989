//! Collections, expiry, snapshots, messages, subscriptions and jobs as a workload (rules E14 to E19).
//!
//! Handlers check what they can see at once. What snapshots and subscribers have seen is compared with the final states.

mod handlers;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use funk::runtime::Environment;
use funk_sim::Random;
use funk_state::{EntityClient, ErrorKind, Start};
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use tokio::task::AbortHandle;

use crate::invariants::Violation;
use crate::stack::record::Shared;
use crate::stack::workload::{History, pause};
use crate::stack::world::{Failure, World};
use handlers::{Change, KIND, LOG, Look, Room};

/// Their keys are one byte, from 0.
const ROOMS: usize = 3;
/// One more room, which has no messages and no job, because it loses their model when it expires.
const EXPIRING: usize = ROOMS;
const BURST_INTERVAL: Duration = Duration::from_millis(400);
const DEADLINE: Duration = Duration::from_secs(2);
/// Beside the differences between clocks: a lost wake-up costs ten seconds, and a backoff may follow.
const REST_TIMEOUT: Duration = Duration::from_secs(30);

/// What callers have learnt about one room.
#[derive(Debug, Default)]
pub(super) struct Observed {
    /// The longest history in a reply or a snapshot.
    acknowledged: usize,
    /// Places and stamps in its history, and in its log.
    changes: BTreeSet<(usize, u32)>,
    entries: BTreeSet<(usize, u32)>,
    /// The node of each subscriber, the entry that it expects next while it runs, and its task.
    subscribers: Vec<(Option<usize>, Weak<AtomicUsize>, AbortHandle)>,
}

pub(super) type Observations = [Observed; ROOMS + 1];

#[derive(Clone)]
pub(super) struct Checks(pub(super) Shared);

fn key(room: usize) -> Vec<u8> {
    vec![room as u8]
}

impl Checks {
    fn expect(&self, rule: &'static str, holds: bool, text: impl FnOnce() -> String) {
        if !holds {
            self.0.lock().note(Err(Violation::new(rule, text())));
        }
    }

    fn observe<T>(&self, room: usize, access: impl FnOnce(&mut Observed) -> T) -> T {
        access(&mut self.0.lock().entities.rooms[room])
    }

    /// Follows one room, and sends bursts of requests, so that handlers meet changes that are not durable.
    pub(super) async fn call(self, client: EntityClient, node: Option<usize>, history: History) {
        let environment = Environment::current();
        let random = &mut Random::new(environment.next_seed());
        let mut is_following = false;
        while pause(
            &environment,
            BURST_INTERVAL
                * if self.0.is_calm() {
                    super::callers::CALM_DIVISOR
                } else {
                    1
                },
            &history,
        )
        .await
        {
            let room = random.below(ROOMS as u64 + 1) as usize;
            if room != EXPIRING && !std::mem::replace(&mut is_following, true) {
                let next = Arc::default();
                let progress = Arc::downgrade(&next);
                let task = environment.spawn(self.clone().follow(client.clone(), room, next));
                self.observe(room, |room| {
                    room.subscribers.push((node, progress, task.abort_handle()))
                });
            }
            for _ in 0..=random.below(3) {
                environment.spawn(self.clone().request(client.clone(), room));
            }
        }
    }

    async fn request(self, client: EntityClient, room: usize) {
        let mut length = match client.ask(key(room), Change).deadline(DEADLINE).await {
            Ok(length) => length.unwrap_or(0),
            Err(error) => {
                return self.expect(
                    "E14",
                    super::is_excused(&self.0, &error) || error.may_be_executed(),
                    || format!("a room fails: {error}"),
                );
            }
        };
        length = length.max(self.observe(room, |room| room.acknowledged));
        if room != EXPIRING
            && let Ok(Room { history, .. }) = client.ask(key(room), Look).deadline(DEADLINE).await
        {
            self.expect("E16", history.len() >= length, || {
                format!("a snapshot of room {room} misses change {length}")
            });
            length = history.len();
            self.observe(room, |room| {
                room.changes
                    .extend(history.into_iter().enumerate().next_back())
            });
        }
        self.observe(room, |room| {
            room.acknowledged = room.acknowledged.max(length)
        });
    }

    async fn follow(self, client: EntityClient, room: usize, next: Arc<AtomicUsize>) {
        let subscribe = |start| client.subscribe(KIND, key(room), &LOG, start);
        let (mut start, mut may_skip) = (Start::First, true);
        let mut entries = subscribe(start);
        while let Some(entry) = entries.next().await {
            match entry.map(|entry| (entry.position, entry.value)) {
                Ok((position, (place, stamp))) => {
                    start = Start::After(position);
                    let expected = next.swap(place + 1, Relaxed);
                    self.expect("E18", place == expected || (may_skip && place > expected), || format!("a subscriber of room {room} gets entry {place} in place of {expected}"));
                    self.observe(room, |room| room.entries.insert((place, stamp)));
                    self.0
                        .lock()
                        .tally
                        .add("entity entries received by subscribers");
                    may_skip = false;
                }
                Err(error) if error.kind() == ErrorKind::Trimmed => may_skip = true,
                // The room has expired, or was restored (rule E24).
                Err(error) if error.to_string().contains("was deleted") => {
                    entries = subscribe(start)
                }
                Err(error) => self.expect(
                    "E18",
                    error.to_string().contains("this node is stopping"),
                    || format!("a subscription ends: {error}"),
                ),
            }
        }
    }
}

impl World {
    /// After the load has ended: waits for all messages, jobs and subscribers, and checks that all that was observed is durable.
    pub(super) fn judge_rooms(&mut self) -> Result<(), Failure> {
        let end = self.sim.elapsed() + REST_TIMEOUT + 2 * self.plan.wall_spread();
        let rooms = loop {
            let rooms = self.ask(self.there()[0], 2 * DEADLINE, |cluster| async move {
                let client = EntityClient::from(cluster);
                try_join_all(
                    (0..ROOMS)
                        .map(|room| client.ask(key(room), Look).deadline(DEADLINE).into_future()),
                )
                .await
                .ok()
            })?;
            let (rule, text) = match rooms
                .flatten()
                .map(|rooms| (self.unfinished(&rooms), rooms))
            {
                Some((None, rooms)) => break rooms,
                Some((Some(unfinished), _)) => unfinished,
                None => ("I8", "a room cannot be read"),
            };
            self.expect(rule, self.sim.elapsed() < end, || text.to_owned())?;
            self.run_for(Duration::from_millis(300))?;
        };
        let observations = std::mem::take(&mut self.shared.lock().entities.rooms);
        // A drill may roll the store back.
        observations
            .iter()
            .flat_map(|room| &room.subscribers)
            .for_each(|(.., task)| task.abort());
        let changes = rooms.iter().map(|room| room.history.len() as u64).sum();
        self.shared
            .lock()
            .tally
            .add_many("entity changes checked", changes);
        Ok(())
    }

    fn unfinished(&self, rooms: &[Room]) -> Option<(&'static str, &'static str)> {
        let (there, record) = (self.there(), self.shared.lock());
        let all = |stamps: fn(&Room) -> &BTreeSet<u32>| {
            BTreeSet::from_iter(rooms.iter().flat_map(stamps))
        };
        let are_delayed_equal =
            all(|room| &room.delayed_sent) == all(|room| &room.delayed_received);
        let has = |stamps: &[u32], seen: &BTreeSet<(usize, u32)>| {
            seen.iter()
                .all(|(place, stamp)| stamps.get(*place) == Some(stamp))
        };
        rooms
            .iter()
            .zip(&record.entities.rooms)
            .enumerate()
            .find_map(|(from, (room, observed))| {
                let running = observed
                    .subscribers
                    .iter()
                    .filter(|(node, ..)| node.is_none_or(|node| there.contains(&node)));
                let mut expected = running.filter_map(|(_, next, _)| {
                    Some(next.upgrade()?.load(Relaxed).max(room.trimmed))
                });
                let rules = [
                    (
                        room.history.len() >= observed.acknowledged
                            && has(&room.history, &observed.changes),
                        "E16",
                        "a change that was observed is not durable",
                    ),
                    (
                        are_delayed_equal && rooms.iter().map(|to| to.received[from]).eq(room.sent),
                        "E17",
                        "the messages that were received are not those that were sent",
                    ),
                    (
                        has(&room.appended, &observed.entries),
                        "E18",
                        "a subscriber got an entry that is not durable",
                    ),
                    (
                        expected.all(|next| next == room.appended.len()),
                        "E18",
                        "a subscriber has not got the last entry",
                    ),
                    (room.job.is_none(), "E19", "a job has not ended"),
                ];
                rules
                    .into_iter()
                    .find_map(|(holds, rule, text)| (!holds).then_some((rule, text)))
            })
    }
}
