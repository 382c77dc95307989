//! A room's state is the model of its rows, messages and job. Every handler compares them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use funk::runtime::Environment;
use funk::typed::Message;
use funk_sim::Random;
use funk_state::{BoxError, Entity, Error, Items, Job, Kind, Log, Map, Snapshot};
use serde::{Deserialize, Serialize};

use super::{Checks, EXPIRING, ROOMS};

pub(super) const KIND: &str = "room";
const MAP: Map<u32> = Map::new("map");
/// Each entry is its place in [`Room::appended`], and what is there.
pub(super) const LOG: Log<(usize, u32)> = Log::new("log");
const ITEMS: u64 = 8;
const JOB_STEPS: u32 = 4;

/// A stamp is a random number that names one execution.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(in crate::stack::entities) struct Room {
    /// The stamp of each change.
    pub(super) history: Vec<u32>,
    /// The stamp of each entry that the log has ever had, and how many of them were deleted.
    pub(super) appended: Vec<u32>,
    pub(super) trimmed: usize,
    map: BTreeMap<u8, u32>,
    /// By the other room: how many messages went there, and how many came from there.
    pub(super) sent: [u32; ROOMS],
    pub(super) received: [u32; ROOMS],
    pub(super) delayed_sent: BTreeSet<u32>,
    pub(super) delayed_received: BTreeSet<u32>,
    /// Its name, and its steps so far.
    pub(super) job: Option<(String, u32)>,
    expires: Option<SystemTime>,
}

/// Makes random changes. The reply is the length of the history.
#[derive(Serialize, Deserialize)]
pub(super) struct Change;

impl Message for Change {
    type Reply = Result<usize, ()>;
}

#[derive(Serialize, Deserialize)]
pub(super) struct Look;

impl Message for Look {
    type Reply = Room;
}

#[derive(Serialize, Deserialize)]
enum Letter {
    Numbered { from: usize, number: u32 },
    Delayed(u32),
}

impl Message for Letter {
    type Reply = Result<(), ()>;
}

fn random() -> Random {
    Random::new(Environment::current().next_seed())
}

fn stamp(random: &mut Random) -> u32 {
    random.below(1 << 32) as u32
}

impl Checks {
    pub(in crate::stack::entities) fn kind(self) -> Kind<Room> {
        let (for_letters, for_jobs) = (self.clone(), self.clone());
        Kind::new(KIND)
            .on(move |room, Change| self.clone().change(room))
            .on(move |room, letter| for_letters.clone().receive(room, letter))
            .on_read(async |room: Snapshot<Room>, Look| room.into_inner())
            .on_job(move |job| {
                // In a task of its own, which outlives its attempt.
                let steps = Environment::current().spawn(for_jobs.clone().work(job));
                async { steps.await? }
            })
            .publish(&LOG)
    }

    async fn change(self, mut room: Entity<Room>) -> Result<usize, ()> {
        let random = &mut random();
        self.expect("E15", room.expires.is_none_or(|at| room.now() < at), || {
            "a room is served after its expiry".to_owned()
        });
        room.history.push(stamp(random));
        for _ in 0..3 {
            change_rows(&mut room, random);
        }
        match usize::from(room.key()[0]) {
            EXPIRING if room.expires.is_none() => {
                room.expire_after(random.span(Duration::ZERO, Duration::from_secs(2)));
                room.expires = room.expiry_time();
            }
            EXPIRING => {}
            from => start_work(&mut room, from, random),
        }
        self.compare(&room, random).await.map_err(drop)?;
        if random.chance(0.1) {
            Err(())
        } else {
            Ok(room.history.len())
        }
    }

    async fn compare(&self, room: &Entity<Room>, random: &mut Random) -> Result<(), Error> {
        let (start, limit) = (
            random.below(ITEMS / 2) as u8,
            1 + random.below(ITEMS) as usize,
        );
        let (mut items, mut model) = (
            Items::all().from([start]),
            Vec::from_iter(room.map.range(start..)),
        );
        if random.chance(0.5) {
            items = items.reverse();
            model.reverse();
        }
        model.truncate(limit);
        let (rows, length, entries) = futures_util::future::try_join3(
            MAP.range(room, items, limit),
            MAP.len(room),
            LOG.last(room, limit),
        )
        .await?;
        let is_equal = rows.iter().map(|(item, value)| (&item[0], value)).eq(model)
            && length == room.map.len() as u64;
        self.expect("E14", is_equal, || {
            format!(
                "a map has {rows:?} of {length}, and its model is {:?}",
                room.map
            )
        });
        let first = room.trimmed.max(room.appended.len().saturating_sub(limit));
        let model = room.appended.iter().copied().enumerate().skip(first);
        self.expect(
            "E14",
            entries.iter().map(|entry| entry.value).eq(model),
            || {
                format!(
                    "a log ends with {entries:?}, and its model with {:?}",
                    &room.appended[first..]
                )
            },
        );
        self.0
            .lock()
            .tally
            .add("entity collections compared with their model");
        Ok(())
    }

    async fn receive(self, mut room: Entity<Room>, letter: Letter) -> Result<(), ()> {
        match letter {
            Letter::Numbered { from, number } => {
                let last = std::mem::replace(&mut room.received[from], number);
                self.expect("E17", number == last + 1, || {
                    format!("message {number} of room {from} follows its message {last}")
                });
            }
            Letter::Delayed(stamp) => {
                self.expect("E17", room.delayed_received.insert(stamp), || {
                    "a delayed message takes effect twice".to_owned()
                })
            }
        }
        self.0.lock().tally.add("entity messages handled");
        if !self.0.is_calm() && random().chance(0.05) {
            Err(())
        } else {
            Ok(())
        }
    }

    async fn work(self, job: Job<Room>) -> Result<(), BoxError> {
        let Some((_, done)) = job.snapshot().await?.into_inner().job else {
            return Ok(());
        };
        if done > 0 {
            self.0.lock().tally.add("entity jobs resumed");
        }
        for step in done..JOB_STEPS {
            Environment::current()
                .sleep(random().span(Duration::ZERO, Duration::from_millis(300)))
                .await;
            job.update(|room| self.save(room, job.name(), step)).await?;
        }
        Ok(())
    }

    async fn save(&self, mut room: Entity<Room>, name: &str, step: u32) -> Result<(), BoxError> {
        let saved = room.job.replace((name.to_owned(), step + 1));
        self.expect("E19", saved == Some((name.to_owned(), step)), || {
            format!("step {step} of the job {name} follows {saved:?}")
        });
        if step + 1 == JOB_STEPS {
            room.job = None;
            room.cancel_job(name);
        }
        Ok(())
    }
}

fn change_rows(room: &mut Entity<Room>, random: &mut Random) {
    let (item, stamp, next) = (
        random.below(ITEMS) as u8,
        stamp(random),
        room.appended.len(),
    );
    match random.below(40) {
        0..16 => {
            MAP.put(room, [item], &stamp);
            room.map.insert(item, stamp);
        }
        16..24 => {
            MAP.delete(room, [item]);
            room.map.remove(&item);
        }
        24..36 => {
            LOG.append(room, &(next, stamp));
            room.appended.push(stamp);
        }
        36..38 => {
            LOG.keep_last(room, item.into());
            room.trimmed = room.trimmed.max(next.saturating_sub(item.into()));
        }
        38 => {
            MAP.clear(room);
            room.map.clear();
        }
        _ => {
            LOG.clear(room);
            room.trimmed = next;
        }
    }
}

fn start_work(room: &mut Entity<Room>, from: usize, random: &mut Random) {
    let (to, stamp) = (random.below(ROOMS as u64) as usize, stamp(random));
    for _ in 0..random.below(3) {
        room.sent[to] += 1;
        let number = room.sent[to];
        room.send([to as u8], Letter::Numbered { from, number });
    }
    if random.chance(0.1) {
        room.delayed_sent.insert(stamp);
        room.send_after(
            random.span(Duration::ZERO, Duration::from_secs(1)),
            [to as u8],
            Letter::Delayed(stamp),
        );
    }
    if random.chance(0.15) {
        if let Some((old, _)) = room.job.replace((stamp.to_string(), 0)) {
            room.cancel_job(&old);
        }
        room.start_job(&stamp.to_string());
    }
}
