//! A node's lease and its shards (rules L1 and S1 to S7).

use super::{Allowed, Context, Fault, Node, Number, Peer, Place, require};

/// L1.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Grant<T> {
    pub(crate) term: T,
    pub(crate) to: Peer,
    /// `s`, on the receiver's clock.
    pub(crate) stamp: T,
    /// `c`.
    pub(crate) map: T,
    /// `L`.
    pub(crate) length: T,
}

#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub(crate) struct Lease<T> {
    pub(crate) until: T,
    /// The grants that wait for their maps, as `(map, until)`. They are sorted, with one for each map.
    pub(crate) waiting: Vec<(T, T)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(crate) enum Stage {
    #[default]
    Closed,
    Acquiring,
    /// It was closed while `acquire` ran, which has not returned.
    Cancelled,
    Open,
    Draining,
    /// It drains, and a deliberate fault has lost sight of that.
    Forgotten,
}

/// One shard on one node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(crate) struct Slot<T> {
    pub(crate) stage: Stage,
    pub(crate) epoch: T,
    /// Requests may be running under guards that have not expired.
    pub(crate) has_guards: bool,
}

impl<T: Number, const SHARDS: usize, const PEERS: usize> Node<T, SHARDS, PEERS> {
    /// L1: accepts a grant, unless it is of an older term or for another incarnation.
    pub(crate) fn receive(&mut self, cx: Context<T>, grant: Grant<T>) {
        let is_old = grant.term < self.term && !cx.has(Fault::GrantOfOldTerm);
        let is_foreign = grant.to != self.me && !cx.has(Fault::BootIgnoredInGrant);
        self.learn(grant.term);
        if is_old || is_foreign {
            return;
        }
        let until = match cx.fault {
            Some(Fault::LeaseFromReceipt) => cx.now + grant.length,
            Some(Fault::OwnLeaseLength) => grant.stamp + self.timing.lease,
            _ => grant.stamp + grant.length,
        };
        let waiting = &mut self.lease.waiting;
        match waiting.binary_search_by_key(&grant.map, |&(map, _)| map) {
            Ok(at) => waiting[at].1 = waiting[at].1.max(until),
            Err(at) => waiting.insert(at, (grant.map, until)),
        }
        self.count_grants(cx);
    }

    /// L1: a grant counts once its map, or a later one, is applied.
    fn count_grants(&mut self, cx: Context<T>) {
        let (latest, lease) = (self.replica.latest(), &mut self.lease);
        lease.waiting.retain(|&(map, until)| {
            let counts = map <= latest || cx.has(Fault::GrantCountsAtOnce);
            if counts {
                lease.until = lease.until.max(until);
            }
            !counts
        });
    }

    /// S1, S7: the node should serve what it owns in both the committed map and the pending one.
    pub(crate) fn wanted(&self, cx: Context<T>, shard: usize) -> Option<T> {
        let committed = self.replica.committed.places[shard];
        let latest = self.replica.latest_map().places[shard];
        let place = match cx.fault {
            Some(Fault::ServesLostUntilCommit) => Some(committed),
            Some(Fault::ServesBeforeCommit) => Some(latest),
            _ => (committed == latest).then_some(committed),
        }?;
        (place.owner == self.serves_for && !self.has_released).then_some(place.epoch)
    }

    /// S1: a map closes shards at once.
    pub(super) fn follow_maps(&mut self, cx: Context<T>) {
        for shard in 0..SHARDS {
            let is_kept = self.wanted(cx, shard) == Some(self.slots[shard].epoch);
            let stage = &mut self.slots[shard].stage;
            *stage = match *stage {
                Stage::Draining if cx.has(Fault::EarlierDrainsForgotten) => Stage::Forgotten,
                Stage::Acquiring if !is_kept => Stage::Cancelled,
                Stage::Open if !is_kept => Stage::Draining,
                stage => stage,
            };
        }
        self.count_grants(cx);
    }

    /// S7: closes all shards for the rest of this incarnation.
    pub(crate) fn release(&mut self, cx: Context<T>) {
        self.has_released = true;
        self.follow_maps(cx);
    }

    /// S3: starts the hook `acquire`.
    pub(crate) fn acquire(&mut self, cx: Context<T>, shard: usize) -> Allowed {
        let epoch = self.wanted(cx, shard);
        let epoch = epoch.ok_or("S3: a node acquires only what both maps give it")?;
        let slot = &mut self.slots[shard];
        require(
            slot.stage == Stage::Closed,
            "S3: `acquire` waits for `release`",
        )?;
        (slot.stage, slot.epoch) = (Stage::Acquiring, epoch);
        Ok(())
    }

    /// S3: the hook has returned, and the shard opens if no map has taken it away meanwhile.
    pub(crate) fn open(&mut self, cx: Context<T>, shard: usize) -> Allowed {
        let stage = &mut self.slots[shard].stage;
        let is_unchecked = *stage == Stage::Cancelled && cx.has(Fault::AcquiredUnchecked);
        require(
            *stage == Stage::Acquiring || is_unchecked,
            "S3: a shard opens after `acquire`, and only if the node still owns it",
        )?;
        *stage = Stage::Open;
        Ok(())
    }

    /// The last guard and the last hook of a shard that is not open have ended.
    pub(crate) fn drained(&mut self, shard: usize) -> Allowed {
        let slot = &mut self.slots[shard];
        require(slot.stage != Stage::Open, "S2: only a closed shard drains")?;
        *slot = Slot::default();
        Ok(())
    }

    /// S2: the pending proposal, if no guard and no hook is left on a shard that it takes away.
    pub(crate) fn ack(&self, cx: Context<T>) -> Option<T> {
        let (map, _) = self.replica.pending.as_ref()?;
        let is_drained = |(slot, place): (&Slot<T>, &Place<T>)| {
            let is_kept = place.owner == self.me && place.epoch == slot.epoch;
            is_kept || !matches!(slot.stage, Stage::Draining | Stage::Cancelled)
        };
        let has_drained = self.slots.iter().zip(&map.places).all(is_drained);
        (has_drained || cx.has(Fault::AckBeforeDrain)).then_some(map.index)
    }

    /// S4, S6: requests get guards on an open shard under a valid lease. Expiry is final for those guards.
    pub(crate) fn admit_requests(&mut self, cx: Context<T>) {
        let is_leased = self.is_leased(cx);
        let expire = !cx.has(Fault::RenewalRevivesLapsed) && !cx.has(Fault::FutureOutlivesLease);
        for slot in &mut self.slots {
            slot.has_guards &= is_leased || !expire;
            slot.has_guards |= is_leased && slot.stage == Stage::Open;
        }
    }

    /// The epoch under which requests may be running on this shard now.
    pub(crate) fn serves(&self, cx: Context<T>, shard: usize) -> Option<T> {
        let slot = &self.slots[shard];
        let may_run = self.is_leased(cx) || cx.has(Fault::FutureOutlivesLease);
        (slot.has_guards && may_run).then_some(slot.epoch)
    }

    fn is_leased(&self, cx: Context<T>) -> bool {
        cx.now < self.lease.until || cx.has(Fault::LeaseUnchecked)
    }
}
