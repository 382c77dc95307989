//! A member as the rest of the engine sees it.

use std::net::SocketAddr;
use std::sync::Arc;

use super::identity::Identity;
use crate::types::conditions::Effect;
use crate::types::events::MemberState;
use crate::types::ids::{Instance, MemberKind, StoreId};
use crate::types::tags::{CONDITION_TAG, SLOW_PROCESSOR, SLOW_TAG, Tags};
use crate::types::time::Time;
use crate::types::versions::VersionRange;

impl MemberState {
    pub(super) fn of(state: foca::State, identity: &Identity) -> Self {
        match (state, identity.profile.leaving) {
            (foca::State::Alive, false) => MemberState::Alive,
            (foca::State::Suspect, false) => MemberState::Suspect,
            (foca::State::Alive | foca::State::Suspect, true) => MemberState::Leaving,
            (foca::State::Down, true) => MemberState::Left,
            (foca::State::Down, false) => MemberState::Failed,
        }
    }
}

/// A node as gossip knows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// Its name and incarnation.
    pub instance: Instance,
    /// The address where its peers reach it.
    pub addr: SocketAddr,
    /// Id of its raft store.
    pub store: StoreId,
    /// Whether it is a voter, a non-voter or a non-member.
    pub kind: MemberKind,
    /// Its [`bootstrap_expect`](crate::Builder::bootstrap_expect).
    pub expect: u16,
    /// The protocol versions that it supports.
    pub versions: VersionRange,
    /// Its share of the load relative to the other nodes.
    pub capacity: u32,
    /// Whether it is alive, according to gossip.
    pub state: MemberState,
    /// Whether it can be given shards: `false` once its services have not been ready for `unready_after` (rule M10).
    pub ready: bool,
    /// Version of `tags`. Gossip may already announce a newer one, which is then being fetched.
    pub tag_version: u64,
    /// Its tags as last fetched. Those of an earlier incarnation are not shown.
    pub tags: Arc<Tags>,
    /// When this incarnation entered `state`, on the observing node's clock.
    pub since: Time,
}

impl Member {
    /// Whether it is up and not about to leave: alive or suspect.
    pub fn is_present(&self) -> bool {
        matches!(self.state, MemberState::Alive | MemberState::Suspect)
    }

    /// Whether it has announced no condition that excludes shards (rule M19). Unlike `ready`, this changes without a delay.
    pub(crate) fn works(&self) -> bool {
        self.ready && self.tags.get(CONDITION_TAG).is_none()
    }

    /// Whether it runs and is ready for requests, as far as it has announced.
    pub(crate) fn takes_requests(&self) -> bool {
        let is_ready = match self.tags.get(CONDITION_TAG) {
            // A node that has never been ready announces no condition.
            None => self.ready,
            effect => effect == Effect::NoShards.tag(),
        };
        self.state.is_there() && is_ready
    }

    /// Whether it can acknowledge entries, as far as it has announced (rules M20 and M26).
    pub(crate) fn can_vote(&self) -> bool {
        self.tags.get(CONDITION_TAG) != Effect::NoVote.tag()
    }

    /// Whether it has been unable to vote for so long that it should not lead.
    pub(crate) fn has_lost_vote(&self) -> bool {
        !self.ready && !self.can_vote()
    }

    /// Whether it has given up its shards because it is slow (rule M26).
    pub(crate) fn is_slow(&self) -> bool {
        self.slow_cause().is_some()
    }

    /// The name of its condition, if it is slow.
    pub(crate) fn slow_cause(&self) -> Option<&str> {
        self.tags.get(SLOW_TAG).filter(|_| !self.ready)
    }

    /// Whether it is slow because its process is paused again and again (rule L7a).
    pub(crate) fn is_starved(&self) -> bool {
        self.slow_cause() == Some(SLOW_PROCESSOR)
    }

    /// Whether it has announced that it is leaving. It may be gone by now.
    pub(crate) fn is_leaving_or_left(&self) -> bool {
        matches!(self.state, MemberState::Leaving | MemberState::Left)
    }

    pub(super) fn new(identity: &Identity, state: MemberState, now: Time) -> Self {
        Self {
            instance: identity.instance(),
            addr: identity.profile.addr,
            store: identity.profile.store,
            kind: identity.profile.kind,
            expect: identity.profile.expect,
            versions: identity.profile.versions,
            capacity: identity.profile.capacity,
            state,
            ready: !identity.profile.unready,
            tag_version: 0,
            tags: Arc::default(),
            since: now,
        }
    }

    /// Applies an update from gossip and returns the resulting event, if any.
    pub(super) fn update(
        &mut self,
        identity: &Identity,
        state: MemberState,
        now: Time,
    ) -> Option<MemberEvent> {
        let mut next = Self::new(identity, state, now);
        let same_incarnation = next.instance == self.instance;
        if same_incarnation {
            next.tag_version = self.tag_version;
            next.tags = self.tags.clone();
            if state == self.state {
                next.since = self.since;
            }
        }
        let was_there = self.state.is_there();
        let instance = next.instance.clone();
        let event = match (was_there, state) {
            (false, _) if state.is_there() => Some(MemberEvent::Joined(instance)),
            (false, _) => None,
            (true, MemberState::Left) => Some(MemberEvent::Left(instance)),
            (true, MemberState::Failed) => Some(MemberEvent::Failed(instance)),
            (true, _) if !same_incarnation => Some(MemberEvent::Joined(instance)),
            (true, _) => self
                .differs_visibly(&next)
                .then_some(MemberEvent::Updated(instance)),
        };
        *self = next;
        event
    }

    /// Whether the change merits an event. Becoming suspect, or alive again, does not.
    fn differs_visibly(&self, next: &Self) -> bool {
        let is_leaving = |member: &Self| member.state == MemberState::Leaving;
        let said = |member: &Self| {
            let addr = (member.addr, member.store);
            (addr, member.kind, member.expect, member.ready)
        };
        said(self) != said(next) || is_leaving(self) != is_leaving(next)
    }
}

/// Something that happened to a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MemberEvent {
    /// A node appeared, returned or restarted.
    Joined(Instance),
    /// It announced that it was leaving, and is gone.
    Left(Instance),
    /// It stopped responding.
    Failed(Instance),
    /// Its address, store, kind, readiness or tags changed, or it announced that it is leaving.
    Updated(Instance),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::membership::identity::identity;
    use crate::types::ids::BootId;

    const T: Time = Time(5);

    #[test]
    fn suspicion_is_no_event_but_restarts_the_clock() {
        let id = identity("a", 1, 0);
        let mut member = Member::new(&id, MemberState::Alive, Time(1));
        assert_eq!(member.update(&id, MemberState::Suspect, T), None);
        assert_eq!((member.state, member.since), (MemberState::Suspect, T));
        assert_eq!(member.update(&id, MemberState::Suspect, Time(9)), None);
        assert_eq!(member.since, T);
    }

    #[test]
    fn a_node_that_said_it_leaves_left_and_did_not_fail() {
        let mut id = identity("a", 1, 0);
        let mut member = Member::new(&id, MemberState::Alive, T);
        id.profile.leaving = true;
        let leaving = MemberState::of(foca::State::Suspect, &id);
        assert_eq!(leaving, MemberState::Leaving);
        assert_eq!(
            member.update(&id, leaving, T),
            Some(MemberEvent::Updated(id.instance()))
        );
        let left = MemberState::of(foca::State::Down, &id);
        assert_eq!(
            member.update(&id, left, T),
            Some(MemberEvent::Left(id.instance()))
        );
        assert_eq!(member.update(&id, MemberState::Failed, T), None);
    }

    #[test]
    fn another_run_joins_and_does_not_show_the_former_runs_tags() {
        let mut member = Member::new(&identity("a", 1, 0), MemberState::Alive, T);
        member.tag_version = 3;
        let id = identity("a", 2, 0);
        assert_eq!(
            member.update(&id, MemberState::Alive, T),
            Some(MemberEvent::Joined(id.instance()))
        );
        assert_eq!((member.instance.boot, member.tag_version), (BootId(2), 0));
    }
}
