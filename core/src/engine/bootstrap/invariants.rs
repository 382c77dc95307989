//! The invariants of bootstrap. See `engine::invariants`.

use super::{Bootstrap, MAX_SET_MEMBERS};
use crate::testing::mutants::checks_invariants;

impl Bootstrap {
    pub(super) fn check_invariants(&self) {
        if !checks_invariants() {
            return;
        }
        let size = usize::from(self.config.expect).min(MAX_SET_MEMBERS);
        assert!(
            !(self.fencing && self.log.is_some()),
            "B3: a store with a log is being fenced"
        );
        if let Some(promised) = &self.promised {
            assert!(
                self.own.is_none() && self.log.is_none(),
                "B1: the node is promised to a set although it has its own, or a log"
            );
            assert!(
                promised.members.len() == size
                    && promised.members[0].node == promised.initiator.node,
                "B1: the node is promised to a malformed set"
            );
        }
        let Some(own) = &self.own else { return };
        assert!(
            own.others.len() + 1 == size
                && own
                    .promised
                    .iter()
                    .all(|node| own.others.contains_key(node)),
            "B1: the node's set has the wrong size, or a promise from outside"
        );
        if own.started {
            assert!(
                own.promised.len() == own.others.len() && self.started_sets.contains(&own.cluster),
                "B1: a set has started without all promises, or could be reported as void"
            );
        } else {
            assert!(!self.withdrawn, "a leaving node forms a cluster");
        }
        assert!(
            self.log
                .is_none_or(|log| log.is_provisional && log.cluster == own.cluster),
            "B1: the node has a set beside another cluster's log"
        );
    }
}
