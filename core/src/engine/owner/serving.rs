//! The shards that this node serves, and their stages: acquiring, open, draining (rules S1 to S3).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::testing::mutants::{Mutant, checks_invariants, mutated};
use crate::types::backoff::Backoff;
use crate::types::ids::{Epoch, Instance, ShardId};
use crate::types::shard_map::ShardMap;
use crate::types::time::Time;

/// The backoff after an `acquire` hook has failed.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// Failures of `acquire` after which the leader is asked to place the shard elsewhere.
pub(crate) const ACQUIRE_RETRIES: u32 = 3;

/// The stage of one shard on this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// The `acquire` hook runs.
    Acquiring,
    /// The `acquire` hook failed; it runs again at this time.
    RetryAt(Time),
    /// The shard is served.
    Open,
    /// No new requests are accepted. Guards may be in flight and hooks may be running.
    Draining,
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    epoch: Epoch,
    stage: Stage,
    failures: u32,
}

/// What the driver must do after a change.
#[derive(Default, Debug, PartialEq, Eq)]
pub(crate) struct Steps {
    pub(crate) acquire: Vec<(ShardId, Epoch)>,
    pub(crate) open: Vec<(ShardId, Epoch)>,
    pub(crate) close: Vec<(ShardId, Epoch)>,
}

/// The shards that this node should serve, and the stage of each shard that it holds.
///
/// Invariant: every slot that is not draining is desired at its epoch. Every (shard, epoch) with a possible guard in flight
/// or a running hook has a slot. `draining` and `failing` index the slots that drain and those whose `acquire` hook has
/// failed, so that the queries after each input need not scan all slots.
#[derive(Debug, Default)]
pub(crate) struct Serving {
    slots: BTreeMap<ShardId, Slot>,
    desired: BTreeMap<ShardId, Epoch>,
    draining: BTreeSet<ShardId>,
    failing: BTreeSet<ShardId>,
    /// How many slots are open; all of them are desired.
    opened: usize,
    /// Nothing is served any more, regardless of the maps (rule S7).
    released: bool,
    /// The shards that the latest change of the maps closed.
    #[cfg(funk_mutants)]
    closed_latest: Vec<ShardId>,
}

impl Serving {
    /// Rules S1 and P3: what should be served is `owned(committed) ∩ owned(pending)`, compared as (shard, epoch).
    pub(crate) fn set_maps(
        &mut self,
        me: &Instance,
        committed: &ShardMap,
        pending: Option<&ShardMap>,
    ) -> Steps {
        let (me, committed, pending) = with_faults(me, committed, pending);
        let kept = |&(shard, epoch): &(ShardId, Epoch)| match pending {
            None => true,
            Some(map) => map.owner(shard) == Some(me) && map.epoch(shard) == epoch,
        };
        self.desired = committed.owned_by(me).filter(kept).collect();
        if self.released {
            self.desired.clear();
        }
        self.step()
    }

    /// Rule S7: closes all shards, permanently.
    pub(crate) fn release_all(&mut self) -> Steps {
        self.released = true;
        self.desired.clear();
        self.step()
    }

    pub(crate) fn is_released(&self) -> bool {
        self.released
    }

    /// Closes the shards that are no longer desired, and starts acquiring the new ones.
    fn step(&mut self) -> Steps {
        let mut steps = Steps::default();
        for (&shard, slot) in &mut self.slots {
            if self.desired.get(&shard) != Some(&slot.epoch) && slot.stage != Stage::Draining {
                self.opened -= usize::from(slot.stage == Stage::Open);
                slot.stage = Stage::Draining;
                self.draining.insert(shard);
                self.failing.remove(&shard);
                steps.close.push((shard, slot.epoch));
            }
        }
        #[cfg(funk_mutants)]
        {
            self.closed_latest = steps.close.iter().map(|&(shard, _)| shard).collect();
        }
        for (&shard, &epoch) in &self.desired {
            // A draining slot is acquired again only when its drain completes: `acquire` waits for `release` (rule S3).
            self.slots.entry(shard).or_insert_with(|| {
                steps.acquire.push((shard, epoch));
                Slot {
                    epoch,
                    stage: Stage::Acquiring,
                    failures: 0,
                }
            });
        }
        self.check_invariants();
        steps
    }

    /// `acquire` hooks have returned. Rule S3: a shard opens only if its slot is still acquiring at the same epoch.
    pub(crate) fn acquired(
        &mut self,
        now: Time,
        shards: &[(ShardId, Epoch)],
        failed: &[(ShardId, Epoch)],
    ) -> Steps {
        let mut steps = Steps::default();
        for &(shard, epoch) in shards {
            if let Some(slot) = self.acquiring(shard, epoch) {
                let was_open = std::mem::replace(&mut slot.stage, Stage::Open) == Stage::Open;
                slot.failures = 0;
                self.opened += usize::from(!was_open);
                steps.open.push((shard, epoch));
                self.failing.remove(&shard);
            }
        }
        for &(shard, epoch) in failed {
            if let Some(slot) = self.acquiring(shard, epoch) {
                slot.failures += 1;
                let wait = BACKOFF.doubled(slot.failures - 1);
                slot.stage = Stage::RetryAt(now + wait);
                self.failing.insert(shard);
            }
        }
        self.check_invariants();
        steps
    }

    fn acquiring(&mut self, shard: ShardId, epoch: Epoch) -> Option<&mut Slot> {
        let slot = self.slots.get_mut(&shard);
        slot.filter(|slot| {
            let is_acquiring = slot.stage == Stage::Acquiring || mutated(Mutant::AcquiredUnchecked);
            slot.epoch == epoch && is_acquiring
        })
    }

    /// The last guards of these shards are dropped and their hooks have returned.
    pub(crate) fn drained(&mut self, shards: &[(ShardId, Epoch)]) -> Steps {
        let mut steps = Steps::default();
        for &(shard, epoch) in shards {
            match self.slots.get(&shard) {
                Some(slot) if slot.epoch == epoch && slot.stage == Stage::Draining => {
                    self.slots.remove(&shard)
                }
                _ => continue,
            };
            self.draining.remove(&shard);
            if let Some(&epoch) = self.desired.get(&shard) {
                let slot = Slot {
                    epoch,
                    stage: Stage::Acquiring,
                    failures: 0,
                };
                self.slots.insert(shard, slot);
                steps.acquire.push((shard, epoch));
            }
        }
        self.check_invariants();
        steps
    }

    /// Retries the `acquire` hooks that are due.
    pub(crate) fn handle_timeout(&mut self, now: Time) -> Steps {
        let mut steps = Steps::default();
        for &shard in &self.failing {
            if let Some(slot) = self.slots.get_mut(&shard)
                && matches!(slot.stage, Stage::RetryAt(at) if at <= now)
            {
                slot.stage = Stage::Acquiring;
                steps.acquire.push((shard, slot.epoch));
            }
        }
        steps
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        let retry_at = |slot: &Slot| {
            if let Stage::RetryAt(at) = slot.stage {
                Some(at)
            } else {
                None
            }
        };
        let failing = self
            .failing
            .iter()
            .filter_map(|shard| self.slots.get(shard));
        failing.filter_map(retry_at).min()
    }

    /// Rule S2: whether no guard is in flight and no hook is running for any (shard, epoch) outside `owned(map)`.
    ///
    /// `map` must be the pending map given to [`set_maps`](Self::set_maps). Only draining slots need checking, because all
    /// others are desired and therefore within it.
    pub(crate) fn is_within(&self, me: &Instance, map: &ShardMap) -> bool {
        let mut draining = self
            .draining
            .iter()
            .filter_map(|shard| Some((shard, self.slots.get(shard)?)));
        draining
            .all(|(&shard, slot)| map.owner(shard) == Some(me) && map.epoch(shard) == slot.epoch)
    }

    /// For a deliberate fault: whether the shards lost in the latest step, but not necessarily earlier ones, have drained.
    #[cfg(funk_mutants)]
    pub(crate) fn has_drained_latest_step(&self) -> bool {
        let drains = |shard: &ShardId| {
            let slot = self.slots.get(shard);
            slot.is_some_and(|slot| slot.stage == Stage::Draining)
        };
        !self.closed_latest.iter().any(drains)
    }

    /// Whether no shard is acquiring, open or draining.
    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(crate) fn serves_any(&self) -> bool {
        self.opened > 0
    }

    /// Whether every desired shard is open.
    pub(crate) fn serves_all(&self) -> bool {
        self.opened == self.desired.len()
    }

    /// Shards whose `acquire` hook failed too often.
    pub(crate) fn unacquirable(&self) -> impl Iterator<Item = ShardId> + '_ {
        let fails = |shard: &&ShardId| {
            let slot = self.slots.get(shard);
            slot.is_some_and(|slot| slot.failures >= ACQUIRE_RETRIES)
        };
        self.failing.iter().filter(fails).copied()
    }

    fn check_invariants(&self) {
        // With more slots, checking after every hook would make a debug build miss its peers' timeouts.
        const MAX_CHECKED_SLOTS: usize = 20_000;
        if !checks_invariants() || self.slots.len() > MAX_CHECKED_SLOTS {
            return;
        }
        for (shard, slot) in &self.slots {
            assert_eq!(slot.stage == Stage::Draining, self.draining.contains(shard));
            assert_eq!(
                slot.failures > 0 && slot.stage != Stage::Draining,
                self.failing.contains(shard)
            );
            assert!(
                slot.stage == Stage::Draining || self.desired.get(shard) == Some(&slot.epoch),
                "shard {shard} is {:?} but is not desired at epoch {}",
                slot.stage,
                slot.epoch
            );
        }
        let open = |slot: &&Slot| slot.stage == Stage::Open;
        assert_eq!(self.slots.values().filter(open).count(), self.opened);
        let mut indexed = self
            .desired
            .keys()
            .chain(&self.draining)
            .chain(&self.failing);
        assert!(
            indexed.all(|shard| self.slots.contains_key(shard)),
            "S3: a shard is desired, draining or failing, but has no slot"
        );
        assert!(
            !self.released || self.desired.is_empty(),
            "S7: a shard is desired after all were released"
        );
    }
}

/// Deliberate faults that falsify the arguments of [`Serving::set_maps`]. Returns them unchanged in ordinary builds.
fn with_faults<'a>(
    me: &'a Instance,
    committed: &'a ShardMap,
    pending: Option<&'a ShardMap>,
) -> (&'a Instance, &'a ShardMap, Option<&'a ShardMap>) {
    if mutated(Mutant::ServesLostUntilCommit) {
        (me, committed, None)
    } else if mutated(Mutant::ServesBeforeCommit) {
        (me, pending.unwrap_or(committed), pending)
    } else if mutated(Mutant::OwnerWithoutBoot) {
        let former = committed.member(&me.node).map(|member| &member.instance);
        (former.unwrap_or(me), committed, pending)
    } else {
        (me, committed, pending)
    }
}
