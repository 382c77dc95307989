//! Dry runs of shard placement: what would move if nodes joined, left or changed their capacity.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::map_history::{ShardMove, moves};
use crate::engine::map::placement::{Candidate, place};
use crate::types::ids::{BootId, Instance, LogIndex, NodeId, ShardId};
use crate::types::limits::MAX_CAPACITY;
use crate::types::shard_map::ShardMap;

/// A dry run: computes which shards would move if the cluster had other nodes, without moving any.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let map = funk::ShardMap::empty();
/// # let (old, new) = (funk::NodeId::new("n3")?, funk::NodeId::new("n4")?);
/// let mut plan = funk::Plan::new(&map);
/// plan.with(&new, 2)?;
/// println!("{:?}", plan.outcome()?.moves);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[doc(alias("dry_run", "what_if"))]
pub struct Plan {
    map: ShardMap,
    nodes: BTreeMap<NodeId, u32>,
    cordoned: BTreeSet<NodeId>,
}

/// The outcome of a [`Plan`].
#[doc(alias = "PlanOutcome")]
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Planned {
    /// The shards that would move.
    pub moves: Vec<ShardMove>,
    /// Each node's number of shards, before and after.
    pub shards: BTreeMap<NodeId, (usize, usize)>,
}

/// Why a [`Plan`] is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PlanError {
    /// The node to remove owns no shards.
    #[error("{0} owns no shards: check the name")]
    Unknown(NodeId),
    /// The capacity is not between 1 and [`MAX_CAPACITY`].
    #[error("the capacity is {0}, but must be 1 to {max}", max = MAX_CAPACITY)]
    Capacity(u32),
    /// No node would be left that may take shards.
    #[doc(alias = "NoNodesLeft")]
    #[error("no node would be left for the shards")]
    NobodyLeft,
}

impl Plan {
    /// Starts from the nodes that own shards in `map`.
    pub fn new(map: &ShardMap) -> Self {
        let nodes = map.members().iter();
        Self {
            nodes: nodes
                .map(|member| (member.instance.node.clone(), member.capacity))
                .collect(),
            map: map.clone(),
            cordoned: BTreeSet::new(),
        }
    }

    /// Removes or drains a node.
    ///
    /// # Errors
    ///
    /// [`PlanError::Unknown`] if the node is not in the plan.
    #[doc(alias("remove", "drain"))]
    pub fn without(&mut self, node: &NodeId) -> Result<&mut Self, PlanError> {
        let unknown = || PlanError::Unknown(node.clone());
        self.nodes.remove(node).ok_or_else(unknown)?;
        self.cordoned.remove(node);
        Ok(self)
    }

    /// Adds a node, or changes its capacity.
    ///
    /// # Errors
    ///
    /// [`PlanError::Capacity`] if the capacity is out of range.
    #[doc(alias = "add")]
    pub fn with(&mut self, node: &NodeId, capacity: u32) -> Result<&mut Self, PlanError> {
        if !(1..=MAX_CAPACITY).contains(&capacity) {
            return Err(PlanError::Capacity(capacity));
        }
        self.nodes.insert(node.clone(), capacity);
        Ok(self)
    }

    /// Cordons a node: it keeps its shards and gets no others.
    pub fn cordoned(&mut self, node: &NodeId) -> &mut Self {
        if self.nodes.contains_key(node) {
            self.cordoned.insert(node.clone());
        }
        self
    }

    /// Computes all moves, which the cluster may make in several steps.
    ///
    /// # Errors
    ///
    /// [`PlanError::NobodyLeft`] if every node is removed or cordoned.
    pub fn outcome(&self) -> Result<Planned, PlanError> {
        let map = &self.map;
        let taking = self
            .nodes
            .iter()
            .filter(|(node, _)| !self.cordoned.contains(*node));
        let candidate = |(node, capacity): (&NodeId, &u32)| {
            let known = map.member(node).map(|member| member.instance.clone());
            let new = || Instance {
                node: node.clone(),
                boot: BootId(0),
            };
            Candidate {
                instance: known.unwrap_or_else(new),
                capacity: *capacity,
            }
        };
        let candidates: Vec<Candidate> = taking.map(candidate).collect();
        if candidates.is_empty() {
            return Err(PlanError::NobodyLeft);
        }
        let is_kept = |shard: &ShardId| {
            let owner = map.owner(*shard);
            owner.is_some_and(|owner| self.cordoned.contains(&owner.node))
        };
        let kept: BTreeSet<ShardId> = (0..map.shards()).map(ShardId).filter(is_kept).collect();
        let assignment = place(map, map.shards(), &candidates, &kept);
        let next = LogIndex(map.index().0 + 1);
        // A map without shards has no successor.
        let after = map.apply_assignment(next, &assignment).unwrap_or_default();
        let mut shards: BTreeMap<NodeId, (usize, usize)> = BTreeMap::new();
        for (member, count) in map.members().iter().zip(map.counts()) {
            shards.entry(member.instance.node.clone()).or_default().0 = count;
        }
        for (member, count) in after.members().iter().zip(after.counts()) {
            shards.entry(member.instance.node.clone()).or_default().1 = count;
        }
        Ok(Planned {
            moves: moves(map, &after),
            shards,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::shard_map::tests::member;

    fn node(name: &str) -> NodeId {
        NodeId::new(name).unwrap()
    }

    /// 12 shards on two nodes.
    fn two() -> ShardMap {
        let candidates = ["a", "b"].map(|name| Candidate {
            instance: member(name, 1, 1).instance,
            capacity: 1,
        });
        let empty = ShardMap::empty();
        let assignment = place(&empty, 12, &candidates, &BTreeSet::new());
        empty.apply_assignment(LogIndex(1), &assignment).unwrap()
    }

    fn counts(plan: &Plan) -> Vec<(String, (usize, usize))> {
        let shards = plan.outcome().unwrap().shards.into_iter();
        shards
            .map(|(node, counts)| (node.to_string(), counts))
            .collect()
    }

    #[test]
    fn nodes_that_come_get_their_share_and_those_that_go_leave_theirs() {
        let mut plan = Plan::new(&two());
        assert_eq!(plan.outcome().unwrap().moves, []);
        plan.with(&node("c"), 2).unwrap();
        let expected = [("a", (6, 3)), ("b", (6, 3)), ("c", (0, 6))];
        assert_eq!(
            counts(&plan),
            expected.map(|(node, counts)| (node.to_owned(), counts))
        );
        let moved = plan.outcome().unwrap().moves;
        assert!(
            moved.iter().all(|moved| moved.to == Some(node("c"))),
            "{moved:?}"
        );
        plan.without(&node("a")).unwrap();
        let expected = [("a", (6, 0)), ("b", (6, 4)), ("c", (0, 8))];
        assert_eq!(
            counts(&plan),
            expected.map(|(node, counts)| (node.to_owned(), counts))
        );
    }

    #[test]
    fn a_cordoned_node_keeps_what_it_has_and_gets_nothing() {
        let mut plan = Plan::new(&two());
        plan.with(&node("c"), 1).unwrap().cordoned(&node("a"));
        let expected = [("a", (6, 6)), ("b", (6, 3)), ("c", (0, 3))];
        assert_eq!(
            counts(&plan),
            expected.map(|(node, counts)| (node.to_owned(), counts))
        );
    }

    #[test]
    fn what_leads_nowhere_is_said() {
        let mut plan = Plan::new(&two());
        assert_eq!(
            plan.without(&node("c")).unwrap_err(),
            PlanError::Unknown(node("c"))
        );
        assert_eq!(
            plan.with(&node("c"), 0).unwrap_err(),
            PlanError::Capacity(0)
        );
        plan.without(&node("a")).unwrap().cordoned(&node("b"));
        assert_eq!(plan.outcome(), Err(PlanError::NobodyLeft));
    }
}
