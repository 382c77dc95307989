//! What a leader may grant and decide (rules P1, P4, P5, L1a to L5 and L7).

use super::{Allowed, Context, Entry, Fault, Logged, NOBODY, Node, Number, Peer, Spans, require};

const NO_LEADER: &str = "P1: only a leader acts";

/// What a leader knows of another incarnation, in this term.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(crate) struct Follower<T> {
    /// When its lease has certainly expired (L2, L4).
    pub(crate) expires_at: T,
    /// The latest proposal that it has acknowledged, or zero.
    pub(crate) acked: T,
    /// L5.
    pub(crate) is_excused: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Leader<T, const PEERS: usize> {
    /// Until it is ready: `t` of L4, and its timing at that moment.
    pub(crate) election: Option<(T, Spans<T>)>,
    /// `q` of L3.
    pub(crate) quorum_at: Option<T>,
    /// The lengths that it promises now.
    pub(crate) promised: Spans<T>,
    /// Since when it has promised no longer ones.
    pub(crate) promised_since: T,
    /// The lengths in an `EarlierLeasesLapsed` that it has decided and not yet applied.
    pub(crate) lapsing: Option<Spans<T>>,
    pub(crate) followers: [Follower<T>; PEERS],
}

impl<T: Number, const SHARDS: usize, const PEERS: usize> Node<T, SHARDS, PEERS> {
    /// The deciding vote has arrived. L1a: the node keeps its lease for `B` at most.
    pub(crate) fn elect(&mut self, cx: Context<T>, term: T) {
        self.learn(term);
        if !cx.has(Fault::LeaderKeepsGrants) {
            self.lease.until = self.lease.until.min(cx.now + self.timing.bound);
            if !cx.has(Fault::WaitingGrantsKept) {
                self.lease.waiting.clear();
            }
        }
        self.leader = Some(Leader {
            election: Some((cx.now, self.timing)),
            quorum_at: None,
            promised: self.timing,
            promised_since: cx.now,
            lapsing: None,
            followers: [Follower::default(); PEERS],
        });
    }

    /// L3: a quorum has responded to heartbeats that were sent at this time.
    pub(crate) fn hear_quorum(&mut self, cx: Context<T>, mut sent_at: T) {
        if cx.has(Fault::QuorumWhenAnswered) {
            sent_at = cx.now;
        }
        if let Some(leader) = &mut self.leader {
            leader.quorum_at = leader.quorum_at.max(Some(sent_at));
        }
        self.renew_promises(cx);
    }

    /// L7: the node's timing changes.
    pub(crate) fn rescale(&mut self, cx: Context<T>, timing: Spans<T>) {
        self.timing = timing;
        self.renew_promises(cx);
    }

    /// L7: a leader promises no more than the log says. L3: it serves its own shards until `q + B`.
    fn renew_promises(&mut self, cx: Context<T>) {
        let Some(leader) = &mut self.leader else {
            return;
        };
        let is_ready = leader.election.is_none();
        if is_ready {
            let mut promised = self.timing;
            if !cx.has(Fault::LongerLeasesUnsaid) {
                promised = promised.shortest(leader.lapsing.unwrap_or(self.replica.spans));
            }
            if !promised.covers(leader.promised) {
                leader.promised_since = cx.now;
            }
            leader.promised = promised;
        }
        if let Some(q) = leader.quorum_at
            && (is_ready || cx.has(Fault::ServesBeforeReady))
        {
            self.lease.until = self.lease.until.max(q + leader.promised.bound);
        }
    }

    /// The leader's part in applying an entry that has taken effect. `previous` was the last leader before it.
    pub(super) fn lead_after(
        &mut self,
        cx: Context<T>,
        logged: &Logged<T, SHARDS>,
        previous: Peer,
    ) {
        let Some(leader) = self.leader.as_mut().filter(|_| logged.term == self.term) else {
            return;
        };
        match logged.entry {
            // P1: it is ready. L4, L4a: every node may hold a lease of an earlier leader.
            Entry::Opened { .. } => {
                if let Some((elected_at, _)) = leader.election.take() {
                    let Spans { bound, lease } = self.replica.spans;
                    for (peer, follower) in (0..=NOBODY).zip(&mut leader.followers) {
                        let inherited = match cx.fault {
                            Some(Fault::InheritedLeasesForgotten) => T::default(),
                            Some(Fault::InheritedLeasesTooShort) => lease,
                            _ if peer == previous => bound,
                            _ => bound + lease,
                        };
                        let expires_at = cx.certainly_after(elected_at, inherited);
                        follower.expires_at = follower.expires_at.max(expires_at);
                    }
                }
            }
            Entry::Lapsed { .. } => leader.lapsing = None,
            // L5: the next grant names a map without the excused nodes.
            Entry::Committed { .. } => {
                for follower in &mut leader.followers {
                    follower.is_excused = false;
                }
            }
            Entry::Proposed { .. } => {}
        }
        self.renew_promises(cx);
    }

    /// P1, L3: a leader acts only while it is ready and has a recent quorum.
    fn active_leader(&mut self, cx: Context<T>) -> Allowed<&mut Leader<T, PEERS>> {
        let leader = self.leader.as_mut().ok_or(NO_LEADER)?;
        require(
            leader.election.is_none() || cx.has(Fault::GrantsBeforeReady),
            "P1: only a ready leader acts",
        )?;
        let until = leader.quorum_at.map(|q| q + leader.promised.bound);
        require(
            Some(cx.now) < until || cx.has(Fault::GrantWithoutQuorum),
            "L3: a leader acts only while it has a recent quorum",
        )?;
        Ok(leader)
    }

    /// L1, L2: grants a lease on a pong that arrived at `received`. Returns `c`, the map that the grant names.
    pub(crate) fn grant(&mut self, cx: Context<T>, to: Peer, received: T, length: T) -> Allowed<T> {
        let leader = self.active_leader(cx)?;
        require(
            length <= leader.promised.lease,
            "L7: longer leases are in the log before they are granted",
        )?;
        let follower = &mut leader.followers[usize::from(to)];
        require(
            !follower.is_excused || cx.has(Fault::GrantsToTheExcused),
            "L5: an excused node gets no grant until a newer map is committed",
        )?;
        follower.expires_at = follower
            .expires_at
            .max(cx.certainly_after(received, length));
        Ok(self.replica.committed.index)
    }

    /// P4, P5: an ack counts for one proposal, one incarnation and one term.
    pub(crate) fn hear_ack(&mut self, from: Peer, term: T, map: T) {
        if let Some(leader) = self.leader.as_mut().filter(|_| term == self.term) {
            let acked = &mut leader.followers[usize::from(from)].acked;
            *acked = map.max(*acked);
        }
    }

    /// P1, L7: decides to open its term, or to announce longer leases.
    pub(crate) fn decide_opening(&self, spans: Spans<T>) -> Allowed<Entry<T, SHARDS>> {
        let leader = self.leader.as_ref().ok_or(NO_LEADER)?;
        require(
            leader
                .election
                .is_none_or(|(_, timing)| spans.covers(timing)),
            "L1a: the opening entry covers the lease that its leader has kept",
        )?;
        require(
            leader.lapsing.is_none(),
            "L7: no longer leases are announced while shorter ones are",
        )?;
        let leader = self.me;
        Ok(Entry::Opened { leader, spans })
    }

    /// L4a, L7: decides that later leaders need wait only for leases of these lengths.
    pub(crate) fn decide_lapse(
        &mut self,
        cx: Context<T>,
        spans: Spans<T>,
    ) -> Allowed<Entry<T, SHARDS>> {
        let (Spans { bound, lease }, term) = (self.replica.spans, self.term);
        let leader = self.active_leader(cx)?;
        require(
            leader.lapsing.is_none() && spans.covers(leader.promised),
            "L7: one entry at a time shortens the leases, to no less than is promised",
        )?;
        let expires_at = cx.certainly_after(leader.promised_since, bound + lease);
        require(
            cx.now >= expires_at || cx.has(Fault::LapsedAtOnce),
            "L4a: leases are declared expired only after the wait for them",
        )?;
        leader.lapsing = Some(spans);
        Ok(Entry::Lapsed { spans, term })
    }

    /// P1, P2: an active leader may propose any map at any time. Returns the map that the proposal is based on.
    pub(crate) fn decide_proposal(&mut self, cx: Context<T>) -> Allowed<T> {
        self.active_leader(cx)?;
        Ok(self.replica.committed.index)
    }

    /// P5, L5: decides to commit the pending proposal. New owners have acked it. Old owners have acked it, or are excused now.
    pub(crate) fn decide_commit(&mut self, cx: Context<T>) -> Allowed<Entry<T, SHARDS>> {
        let (me, own_ack, replica, term) = (self.me, self.ack(cx), self.replica, self.term);
        let leader = self.active_leader(cx)?;
        let pending = replica.pending.filter(|&(_, of)| of == term);
        let (map, _) = pending.ok_or("P5: a leader commits only a proposal of its own term")?;
        let has_acked = |leader: &Leader<T, PEERS>, peer: Peer| {
            let acked = leader.followers[usize::from(peer)].acked;
            match peer == me {
                true => own_ack.is_some(),
                false if cx.has(Fault::AnyAckCounts) => acked != T::default(),
                false => acked == map.index,
            }
        };
        for (old, new) in replica.moves() {
            require(
                new == NOBODY || has_acked(leader, new) || cx.has(Fault::AckSetWithoutGainers),
                "P2: a node that gains a shard has acked",
            )?;
            if old == NOBODY || has_acked(leader, old) {
                continue;
            }
            let follower = &mut leader.followers[usize::from(old)];
            let has_expired =
                cx.now >= follower.expires_at || cx.has(Fault::CommitWithoutLeaseWait);
            require(
                old != me && has_expired,
                "L5: a node that loses a shard has acked, or its lease has certainly expired",
            )?;
            follower.is_excused = true;
        }
        let map = map.index;
        Ok(Entry::Committed { map, term })
    }
}
