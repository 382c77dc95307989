//! Operators' orders, as the leader executes them (rules M14, M15). Orders are idempotent: callers repeat them until they are
//! done.

use super::log::entry::LogMessage;
use super::*;
use crate::types::orders::StandingOrder;

impl Engine {
    /// The progress of an order. Only a ready leader knows it.
    pub fn progress(&self, order: &Order) -> Progress {
        let Some(leader) = self
            .leader_state
            .as_ref()
            .filter(|leader| leader.is_ready())
        else {
            return Progress::Unknown;
        };
        if let Err(refusal) = self.check_order(order) {
            return Progress::Refused(refusal);
        }
        let is_recorded = self.entry_to_propose(order).is_none();
        match order {
            Order::StepDown { .. } => Progress::Going,
            Order::Remove { node } => {
                let is_gone = is_recorded
                    && !self.raft.has(node)
                    && self.committed.member(node).is_none()
                    && self.pending.is_none()
                    && !self.is_staying(node);
                if is_gone {
                    Progress::Done
                } else {
                    Progress::Going
                }
            }
            Order::Pin { shard, .. } if is_recorded => {
                let owner = self.committed.owner(*shard).map(|owner| &owner.node);
                let is_there = owner == self.orders.pins.get(shard);
                // If the map is settled and the shard has not moved, the node cannot take it at present.
                match is_there || self.pending.is_none() && leader.is_settled() {
                    true => Progress::Done,
                    false => Progress::Stands,
                }
            }
            _ if is_recorded => Progress::Done,
            _ => Progress::Going,
        }
    }

    pub(super) fn handle_order(&mut self, order: Order) {
        if self.check_order(&order).is_err() {
            return;
        }
        if let Order::StepDown { to } = &order {
            return self.transfer_leadership(to.as_ref());
        }
        let entry_to_propose = self.entry_to_propose(&order);
        self.with_leader_state(|leader, cx, out, _| {
            if let Order::Remove { node } = order {
                leader.handle_removal(cx, node);
            }
            if let Some(order) = entry_to_propose {
                leader.propose_order(cx, LogMessage::Ordered(order), out);
            }
        });
    }

    /// The entry that the order needs in the log; `None` if it needs none or is already recorded.
    fn entry_to_propose(&self, order: &Order) -> Option<StandingOrder> {
        let pinned = |shard| self.orders.pins.get(shard);
        match order {
            Order::Pin { shard, node } => {
                let owner = || self.committed.owner(*shard).map(|owner| &owner.node);
                // Without a node, pin the shard to its existing pin, or else to its owner.
                let node = node.as_ref().or(pinned(shard)).or_else(owner)?;
                let order = || StandingOrder::Pin(*shard, Some(node.clone()));
                (pinned(shard) != Some(node)).then(order)
            }
            Order::Unpin { shard } => pinned(shard).map(|_| StandingOrder::Pin(*shard, None)),
            Order::Freeze => (!self.orders.frozen).then_some(StandingOrder::Freeze(true)),
            Order::Thaw => self.orders.frozen.then_some(StandingOrder::Freeze(false)),
            Order::Admit { node } => {
                let is_new = !self.orders.admitted.contains(node);
                is_new.then(|| StandingOrder::Admit(node.clone()))
            }
            Order::Remove { node } => {
                let is_known = self.orders.mention(node);
                is_known.then(|| StandingOrder::Forget(node.clone()))
            }
            Order::StepDown { .. } => None,
        }
    }

    fn check_order(&self, order: &Order) -> Result<(), OrderError> {
        let shards = self.committed.shards();
        let is_shard = |shard: &ShardId| match shard.0 < shards {
            true => Ok(()),
            false => Err(OrderError::UnknownShard(*shard)),
        };
        let is_node = |node: &NodeId| {
            let member = self.membership.members().get(node);
            let may_own = member.is_some_and(|member| member.kind != MemberKind::NonMember);
            let in_raft = || self.raft.has(node);
            match may_own || in_raft() || self.orders.mention(node) {
                true => Ok(()),
                false => Err(OrderError::UnknownNode(node.clone())),
            }
        };
        match order {
            Order::Pin { shard, node } => {
                is_shard(shard)?;
                node.as_ref().map_or(Ok(()), is_node)?;
                if node.is_none() && self.committed.owner(*shard).is_none() {
                    return Err(OrderError::NoOwner(*shard));
                }
                if !self.orders.has_room_for_pin(*shard) {
                    return Err(OrderError::TooMany);
                }
            }
            Order::Unpin { shard } => is_shard(shard)?,
            Order::Remove { node } => {
                // A node that has just been removed is unknown, but repeating its removal is not an error.
                let is_removed = self
                    .leader_state
                    .as_ref()
                    .is_some_and(|l| l.has_removed(node));
                is_node(node).or_else(|error| if is_removed { Ok(()) } else { Err(error) })?;
            }
            Order::Admit { node } if !self.orders.has_room_for(node) => {
                return Err(OrderError::TooMany);
            }
            Order::StepDown { to } if self.successor(to.as_ref()).is_none() => {
                return Err(to
                    .clone()
                    .map_or(OrderError::NoSuccessor, OrderError::CannotLead));
            }
            Order::Freeze | Order::Thaw | Order::Admit { .. } | Order::StepDown { .. } => {}
        }
        let message = self.entry_to_propose(order).map(LogMessage::Ordered);
        match message.is_some_and(|message| message.version() > self.version) {
            true => Err(OrderError::OlderNodes),
            false => Ok(()),
        }
    }

    /// Whether gossip sees the node and it has not announced that it is leaving.
    fn is_staying(&self, node: &NodeId) -> bool {
        let member = self.membership.members().get(node);
        member
            .is_some_and(|member| matches!(member.state, MemberState::Alive | MemberState::Suspect))
    }
}
