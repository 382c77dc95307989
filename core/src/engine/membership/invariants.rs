//! The invariants of the member list. See `engine::invariants`.

use super::Membership;
use crate::testing::mutants::checks_invariants;

impl Membership {
    /// Visits every known node, so it is called only when the view has changed.
    pub(super) fn check_invariants(&self) {
        if !checks_invariants() {
            return;
        }
        let me = &self.instance.node;
        assert!(
            self.members[me].instance == self.instance && !self.known.contains_key(me),
            "gossip has overwritten this node's own entry"
        );
        let listed = self.members.iter().filter(|(node, _)| *node != me);
        let listed = listed.map(|(node, member)| (node, member.instance.boot, member.state));
        let current = self.known.iter().filter(|(_, known)| !known.stale);
        let current = current.map(|(node, known)| (node, known.identity.boot, known.state));
        assert!(
            listed.eq(current),
            "the members are not the known nodes without the stale ones"
        );
        for (node, known) in &self.known {
            match known.state.is_there() {
                true => assert!(!known.stale, "{node} is up, but not listed"),
                false => assert!(self.next_sweep.is_some(), "{node} is never forgotten"),
            }
        }
        let there = self.known.values().filter(|known| known.state.is_there());
        let heard = there.filter_map(|known| known.identity.profile.cluster);
        assert_eq!(
            self.heard,
            heard.min(),
            "B3: the announced cluster is out of date"
        );
    }
}
