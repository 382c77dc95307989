//! A node's record of the shards that move to it: which to prepare, which preparations to cancel, and whether received state is
//! current (rules T1, T3).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::stream::{Mark, Part};
use crate::engine::io::Round;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{Epoch, Instance, LogIndex, ShardId};
use crate::types::moves::{OwnedShard, Transferred};
use crate::types::shard_map::ShardMap;
use crate::types::time::Time;

/// A shard that has been passed to `prepare`, and not yet to `cancel_prepare` or to a successful `acquire`.
struct Prepared {
    /// Its owner's epoch at that time.
    epoch: Epoch,
    /// Identifies this run of the hooks.
    run: u64,
    /// How long the hooks took; `None` while they run, or if they were dropped.
    took: Option<Duration>,
    /// The bulk that each service has accepted.
    marks: BTreeMap<String, Mark>,
}

/// How this node came to own a shard that it has not acquired yet.
struct Gain {
    /// The proposals that gave it to this node without a break, up to the committed one.
    proposals: std::ops::RangeInclusive<LogIndex>,
    previous_epoch: Epoch,
    epoch: Epoch,
}

/// The final state of a shard.
pub(super) struct Delivery {
    /// The sender's epoch.
    pub(super) epoch: Epoch,
    /// The proposal for which it was sent; `None` if this node has kept its own state.
    pub(super) proposal: Option<LogIndex>,
    /// The run of `prepare` whose bulk the changes refer to.
    pub(super) base: Option<u64>,
    pub(super) parts: BTreeMap<String, Part>,
}

/// A run of hooks.
pub(super) enum Step {
    Cancel(Vec<ShardId>),
    /// The shards with their epochs, by owner.
    Prepare(BTreeMap<Instance, Vec<(ShardId, Epoch)>>),
}

pub(super) struct Ledger {
    me: Instance,
    committed: Arc<ShardMap>,
    pending: Option<Arc<ShardMap>>,
    /// The leader's latest list.
    round: Round,
    wanted: BTreeMap<ShardId, Epoch>,
    wanted_until: Option<Time>,
    /// The shards of the step that is running.
    running: BTreeSet<ShardId>,
    is_preparing: bool,
    prepared: BTreeMap<ShardId, Prepared>,
    /// The shards that the pending proposal gives to this node, with the first of the consecutive proposals that did.
    gaining: BTreeMap<ShardId, LogIndex>,
    gained: BTreeMap<ShardId, Gain>,
    delivered: BTreeMap<ShardId, Delivery>,
    /// The shards between the start of `acquire` and the end of `release`, each with a number for that period.
    held: BTreeMap<ShardId, u64>,
    /// The source of those numbers, and of [`Prepared::run`].
    count: u64,
}

impl Ledger {
    pub(super) fn new(me: Instance) -> Self {
        Self {
            me,
            committed: Arc::default(),
            pending: None,
            round: Round::default(),
            wanted: BTreeMap::new(),
            wanted_until: None,
            running: BTreeSet::new(),
            is_preparing: false,
            prepared: BTreeMap::new(),
            gaining: BTreeMap::new(),
            gained: BTreeMap::new(),
            delivered: BTreeMap::new(),
            held: BTreeMap::new(),
            count: 0,
        }
    }

    // Maps.

    pub(super) fn proposed(&mut self, map: &Arc<ShardMap>) {
        let owned = map.owned_by(&self.me);
        let gains = owned.filter(|&(shard, epoch)| self.committed.epoch(shard) != epoch);
        let since = |shard| self.gaining.get(&shard).copied().unwrap_or(map.index());
        let gaining: BTreeMap<_, _> = gains.map(|(shard, _)| (shard, since(shard))).collect();
        match mutated(Mutant::StateOfVoidProposal) {
            true => self.gaining.extend(gaining),
            false => self.gaining = gaining,
        }
        self.pending = Some(map.clone());
    }

    pub(super) fn committed(&mut self, map: &Arc<ShardMap>) {
        for (shard, since) in std::mem::take(&mut self.gaining) {
            let gain = Gain {
                proposals: since..=map.index(),
                previous_epoch: self.committed.epoch(shard),
                epoch: map.epoch(shard),
            };
            self.gained.insert(shard, gain);
        }
        (self.committed, self.pending) = (map.clone(), None);
        let is_mine = |shard| map.owner(shard) == Some(&self.me);
        (self.gained).retain(|&shard, gain| is_mine(shard) && map.epoch(shard) == gain.epoch);
        // This node may lag behind the leader and the sender, so what concerns later maps stays.
        (self.wanted).retain(|&shard, epoch| map.epoch(shard) <= *epoch);
        self.delivered.retain(|&shard, delivery| {
            is_mine(shard) || delivery.proposal.is_some_and(|index| index > map.index())
        });
    }

    /// A snapshot hides the proposals that it covers, so no earlier transfer is known to be current.
    pub(super) fn installed(&mut self, committed: &Arc<ShardMap>, pending: Option<&Arc<ShardMap>>) {
        let latest = self.pending.as_ref().unwrap_or(&self.committed).index();
        if pending.unwrap_or(committed).index() < latest {
            return;
        }
        self.gaining.clear();
        self.committed(committed);
        if let Some(pending) = pending {
            self.proposed(pending);
        }
    }

    // Shards that this node holds.

    pub(super) fn hold(&mut self, shards: &[(ShardId, Epoch)]) {
        self.count += 1;
        let shards = shards.iter().map(|&(shard, _)| (shard, self.count));
        self.held.extend(shards);
    }

    pub(super) fn acquired(&mut self, shards: &BTreeSet<ShardId>) {
        for shard in shards {
            self.prepared.remove(shard);
            self.gained.remove(shard);
            self.delivered.remove(shard);
        }
    }

    pub(super) fn released(&mut self, shards: &[(ShardId, Epoch)]) {
        for (shard, _) in shards {
            self.held.remove(shard);
        }
    }

    /// Identifies the period for which this node has been holding the shard.
    pub(super) fn holding(&self, shard: ShardId) -> Option<u64> {
        self.held.get(&shard).copied()
    }

    /// The service's part of a mark, unless the shard has been released since its bulk was exported.
    pub(super) fn accept_mark(&self, shard: ShardId, mark: Mark) -> Option<Bytes> {
        let is_valid = Some(mark.holding) == self.holding(shard);
        (is_valid || mutated(Mutant::ChangesAcrossRelease)).then_some(mark.bytes)
    }

    /// The pending proposal, and these drained shards by their next owner, which is this node for those that come back.
    pub(super) fn destinations(
        &self,
        shards: &[(ShardId, Epoch)],
    ) -> (LogIndex, BTreeMap<Instance, Vec<(ShardId, Epoch)>>) {
        let latest = self.pending.as_ref().unwrap_or(&self.committed);
        let mut destinations: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for &(shard, epoch) in shards {
            let is_owner = self.committed.epoch(shard) == epoch || mutated(Mutant::StateOfAnyOwner);
            if let Some(next) = latest.owner(shard).filter(|_| is_owner) {
                let shards = destinations.entry(next.clone()).or_default();
                shards.push((shard, epoch));
            }
        }
        (latest.index(), destinations)
    }

    // Preparations.

    /// Takes the leader's list, unless a newer one has overtaken it.
    pub(super) fn want(&mut self, round: Round, shards: Vec<(ShardId, Epoch)>, until: Time) {
        if round > self.round {
            let is_current = |&(shard, epoch): &_| self.committed.epoch(shard) <= epoch;
            self.wanted = shards.into_iter().filter(is_current).collect();
            (self.round, self.wanted_until) = (round, Some(until));
        }
    }

    pub(super) fn wanted_until(&self) -> Option<Time> {
        self.wanted_until
    }

    pub(super) fn expire(&mut self, now: Time) {
        if self.wanted_until.take_if(|until| *until <= now).is_some() {
            self.wanted.clear();
        }
    }

    /// Whether the leader need not wait any longer for the list of this round.
    pub(super) fn has_prepared(&self, round: Round) -> bool {
        let is_done = |(shard, epoch): (&ShardId, &Epoch)| {
            let prepared = self.prepared.get(shard);
            prepared.is_some_and(|prepared| prepared.epoch == *epoch && prepared.took.is_some())
        };
        round != self.round || self.wanted.iter().all(is_done)
    }

    fn is_coming(&self, shard: &ShardId) -> bool {
        self.gaining.contains_key(shard) || self.gained.contains_key(shard)
    }

    fn is_wanted(&self, shard: &ShardId, prepared: &Prepared) -> bool {
        self.wanted.get(shard) == Some(&prepared.epoch)
    }

    /// Starts the next step, if there is one.
    pub(super) fn start_step(&mut self) -> Option<Step> {
        let is_free = |shard: &ShardId| !self.held.contains_key(shard) && !self.is_coming(shard);
        let cancelled = self.prepared.iter().filter(|(shard, prepared)| {
            is_free(shard) && (!self.is_wanted(shard, prepared) || prepared.took.is_none())
        });
        let cancelled: Vec<ShardId> = cancelled.map(|(&shard, _)| shard).collect();
        if !cancelled.is_empty() {
            for shard in &cancelled {
                // Hooks that are dropped run again, but the bulk may be gone by then.
                self.prepared.entry(*shard).and_modify(|prepared| {
                    prepared.took = None;
                    prepared.marks.clear();
                });
            }
            (self.running, self.is_preparing) = (cancelled.iter().copied().collect(), false);
            return Some(Step::Cancel(cancelled));
        }
        let mut by_owner: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (&shard, &epoch) in &self.wanted {
            let is_due = is_free(&shard) && !self.prepared.contains_key(&shard);
            let owner = self.committed.owner(shard);
            if let Some(owner) = owner.filter(|_| is_due && self.committed.epoch(shard) == epoch) {
                let shards = by_owner.entry(owner.clone()).or_default();
                shards.push((shard, epoch));
            }
        }
        self.count += 1;
        self.is_preparing = true;
        for &(shard, epoch) in by_owner.values().flatten() {
            let prepared = Prepared {
                epoch,
                run: self.count,
                took: None,
                marks: BTreeMap::new(),
            };
            self.prepared.insert(shard, prepared);
            self.running.insert(shard);
        }
        (!by_owner.is_empty()).then_some(Step::Prepare(by_owner))
    }

    pub(super) fn is_running(&self, shard: ShardId) -> bool {
        self.running.contains(&shard)
    }

    /// Whether the running step would delay an `acquire`, or prepares only shards that are not coming.
    pub(super) fn must_drop_step(&self) -> bool {
        let is_useful = |shard: &ShardId| {
            let prepared = self.prepared.get(shard);
            self.is_coming(shard) || prepared.is_some_and(|p| self.is_wanted(shard, p))
        };
        self.running.iter().any(|s| self.held.contains_key(s))
            || (self.is_preparing && !self.running.iter().any(is_useful))
    }

    /// A service has accepted the bulk of a shard.
    pub(super) fn accept_bulk(&mut self, shard: ShardId, service: &str, mark: Mark) {
        if let Some(prepared) = self.prepared.get_mut(&shard) {
            prepared.marks.insert(service.to_owned(), mark);
        }
    }

    /// Ends the running step, which has taken this long, or was dropped.
    pub(super) fn end_step(&mut self, took: Option<Duration>) {
        for shard in std::mem::take(&mut self.running) {
            if self.is_preparing {
                self.prepared.entry(shard).and_modify(|p| p.took = took);
            } else if took.is_some() {
                self.prepared.remove(&shard);
            }
        }
    }

    pub(super) fn preparation_time(&self, shard: ShardId) -> Option<Duration> {
        self.prepared.get(&shard)?.took
    }

    // Final state.

    /// The run of `prepare` that had the bulk of this epoch, and the marks of the services that have accepted it.
    pub(super) fn bulk(
        &self,
        shard: ShardId,
        epoch: Epoch,
    ) -> Option<(u64, BTreeMap<String, Mark>)> {
        let prepared = self.prepared.get(&shard).filter(|p| p.epoch == epoch)?;
        Some((prepared.run, prepared.marks.clone()))
    }

    pub(super) fn deliver(&mut self, shard: ShardId, delivery: Delivery) {
        let order = |delivery: &Delivery| (delivery.epoch, delivery.proposal);
        let earlier = self.delivered.get(&shard);
        let is_decided = delivery
            .proposal
            .is_some_and(|index| index <= self.committed.index());
        let is_late = is_decided && !self.gained.contains_key(&shard);
        if !is_late && earlier.is_none_or(|earlier| order(earlier) <= order(&delivery)) {
            self.delivered.insert(shard, delivery);
        }
    }

    /// Rule T3: each service's final state of a gained shard, if that is complete and current.
    pub(super) fn current_state(&self, owned: OwnedShard) -> BTreeMap<String, Transferred> {
        let OwnedShard { shard, epoch } = owned;
        let gain = self.gained.get(&shard).filter(|gain| gain.epoch == epoch);
        let is_current = |delivery: &&Delivery| match (delivery.proposal, gain) {
            (None, _) => delivery.epoch == epoch,
            (Some(proposal), Some(gain)) => {
                (delivery.epoch == gain.previous_epoch || mutated(Mutant::StateOfAnyOwner))
                    && gain.proposals.contains(&proposal)
            }
            (Some(_), None) => false,
        };
        let Some(delivery) = self.delivered.get(&shard).filter(is_current) else {
            return BTreeMap::new();
        };
        let base = self.prepared.get(&shard);
        let base = base.filter(|prepared| Some(prepared.run) == delivery.base);
        let state = |(service, part): (&String, &Part)| {
            let has_base = base.is_some_and(|base| base.marks.contains_key(service));
            let state = match part.is_changes {
                false => Transferred::Whole(part.bytes.clone()),
                true if has_base => Transferred::Changes(part.bytes.clone()),
                true => Transferred::Missing,
            };
            (service.clone(), state)
        };
        delivery.parts.iter().map(state).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::Term;
    use crate::types::shard_map::tests::{assignment, member};

    const SHARD: ShardId = ShardId(0);
    const ME: u16 = 1;
    const OTHER: u16 = 2;
    const THIRD: u16 = 3;

    /// The ledger of a node whose peer has owned the only shard since epoch 1.
    fn ledger() -> Ledger {
        let mut ledger = Ledger::new(member("a", 1, ME).instance);
        propose(&mut ledger, 1, OTHER);
        commit(&mut ledger);
        ledger
    }

    fn map(ledger: &Ledger, index: u64, owner: u16) -> Arc<ShardMap> {
        let members = [
            member("a", 1, ME),
            member("b", 1, OTHER),
            member("c", 1, THIRD),
        ];
        let next = assignment(&members, &[owner]);
        let map = ledger.committed.apply_assignment(LogIndex(index), &next);
        map.unwrap().into()
    }

    fn propose(ledger: &mut Ledger, index: u64, owner: u16) {
        ledger.proposed(&map(ledger, index, owner));
    }

    fn commit(ledger: &mut Ledger) {
        ledger.committed(&ledger.pending.clone().unwrap());
    }

    fn deliver(ledger: &mut Ledger, epoch: u64, proposal: u64, base: Option<u64>) {
        let part = Part {
            bytes: "state".into(),
            is_changes: base.is_some(),
            mark: None,
            _memory: None,
        };
        let delivery = Delivery {
            epoch: Epoch(epoch),
            proposal: Some(LogIndex(proposal)),
            base,
            parts: [("s".to_owned(), part)].into(),
        };
        ledger.deliver(SHARD, delivery);
    }

    fn state(ledger: &Ledger) -> Transferred {
        let epoch = ledger.committed.epoch(SHARD);
        let mut all = ledger.current_state(OwnedShard {
            shard: SHARD,
            epoch,
        });
        all.remove("s").unwrap_or_default()
    }

    #[test]
    fn t3_state_outlasts_a_proposal_that_is_repeated_and_is_used_once() {
        let mut ledger = ledger();
        deliver(&mut ledger, 1, 5, None);
        propose(&mut ledger, 5, ME);
        propose(&mut ledger, 7, ME);
        commit(&mut ledger);
        assert_eq!(state(&ledger), Transferred::Whole("state".into()));
        ledger.acquired(&[SHARD].into());
        deliver(&mut ledger, 1, 7, None);
        assert_eq!(state(&ledger), Transferred::Missing);
    }

    #[test]
    fn t3_state_is_missing_if_its_sender_may_have_served_again() {
        let mut ledger = ledger();
        propose(&mut ledger, 5, ME);
        propose(&mut ledger, 6, OTHER);
        propose(&mut ledger, 7, ME);
        deliver(&mut ledger, 1, 5, None);
        commit(&mut ledger);
        assert_eq!(state(&ledger), Transferred::Missing);
    }

    #[test]
    fn t3_state_is_missing_after_a_snapshot() {
        let mut ledger = ledger();
        propose(&mut ledger, 5, ME);
        deliver(&mut ledger, 1, 5, None);
        ledger.installed(&ledger.committed.clone(), Some(&map(&ledger, 7, ME)));
        commit(&mut ledger);
        assert_eq!(state(&ledger), Transferred::Missing);
    }

    #[test]
    fn t3_state_of_an_earlier_owner_is_missing() {
        let mut ledger = ledger();
        propose(&mut ledger, 3, THIRD);
        commit(&mut ledger);
        propose(&mut ledger, 5, ME);
        deliver(&mut ledger, 1, 5, None);
        commit(&mut ledger);
        assert_eq!(state(&ledger), Transferred::Missing);
    }

    #[test]
    fn t3_a_mark_ends_with_the_release_of_its_shard() {
        let (mut ledger, shards) = (ledger(), [(SHARD, Epoch(1))]);
        ledger.hold(&shards);
        let (holding, bytes) = (ledger.holding(SHARD).unwrap(), "mark".into());
        let mark = Mark { holding, bytes };
        assert_eq!(ledger.accept_mark(SHARD, mark.clone()).unwrap(), "mark");
        ledger.released(&shards);
        ledger.hold(&shards);
        assert_eq!(ledger.accept_mark(SHARD, mark), None);
    }

    #[test]
    fn t3_changes_need_the_bulk_that_they_refer_to() {
        for is_prepared_again in [false, true] {
            let mut ledger = ledger();
            let mut rounds = (1..).map(|count| (Term(1), count));
            let mut list = |ledger: &mut Ledger, shards: &[(ShardId, Epoch)]| {
                ledger.want(rounds.next().unwrap(), shards.to_vec(), Time(9));
                assert!(ledger.start_step().is_some());
                let (holding, bytes) = (1, "mark".into());
                ledger.accept_bulk(SHARD, "s", Mark { holding, bytes });
                ledger.end_step(Some(Duration::ZERO));
            };
            list(&mut ledger, &[(SHARD, Epoch(1))]);
            let (run, _) = ledger.bulk(SHARD, Epoch(1)).unwrap();
            deliver(&mut ledger, 1, 5, Some(run));
            if is_prepared_again {
                list(&mut ledger, &[]);
                list(&mut ledger, &[(SHARD, Epoch(1))]);
            }
            propose(&mut ledger, 5, ME);
            commit(&mut ledger);
            assert_eq!(state(&ledger) == Transferred::Missing, is_prepared_again);
        }
    }
}
