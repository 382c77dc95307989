//! Peers that this node cannot reach directly, and the relay for each (rule C8).

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::watch;

use crate::types::ids::{NodeId, PeerAddr};
use crate::types::sync::lock;
use crate::types::time::Time;

/// Minimum time between two log messages about the same peer.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The state of the links to other nodes. Empty while all of them answer promptly.
#[derive(Default)]
pub(crate) struct Detours {
    relays: watch::Sender<BTreeMap<NodeId, PeerAddr>>,
    checks: Mutex<Checks>,
}

#[derive(Default)]
struct Checks {
    /// Peers whose link is being checked, with the warning if it is broken.
    running: BTreeMap<NodeId, Option<String>>,
    logged_at: BTreeMap<NodeId, Time>,
}

impl Detours {
    /// The relay for this peer, or `None` if it is reached directly.
    pub(crate) fn relay(&self, peer: &NodeId) -> Option<PeerAddr> {
        self.relays.borrow().get(peer).cloned()
    }

    pub(crate) fn set_relay(&self, peer: &NodeId, relay: Option<PeerAddr>) {
        self.relays.send_if_modified(|relays| {
            let before = match relay.clone() {
                Some(relay) => relays.insert(peer.clone(), relay),
                None => relays.remove(peer),
            };
            before != relay
        });
    }

    /// Resolves when `via` is no longer the route to the peer.
    pub(crate) async fn changed(&self, peer: &NodeId, via: Option<&PeerAddr>) {
        let mut relays = self.relays.subscribe();
        // Cannot fail: `self` holds the sender.
        let _ = relays.wait_for(|relays| relays.get(peer) != via).await;
    }

    /// Registers a check of the link to the peer. Returns `false` if one is already running.
    pub(crate) fn begin_check(&self, peer: &NodeId) -> bool {
        let running = &mut self.checks().running;
        !running.contains_key(peer) && running.insert(peer.clone(), None).is_none()
    }

    /// Returns to the direct route. Returns whether there was a warning about the peer.
    pub(crate) fn clear(&self, peer: &NodeId) -> bool {
        self.set_relay(peer, None);
        let running = &mut self.checks().running;
        running.get_mut(peer).and_then(Option::take).is_some()
    }

    /// Ends the check. Returns `false` if it must continue because the peer has a relay.
    pub(crate) fn end_check(&self, peer: &NodeId) -> bool {
        // Lock first, so that a task that sets a relay after this read finds no check and starts one.
        let mut checks = self.checks();
        self.relay(peer).is_none() && checks.running.remove(peer).is_some()
    }

    /// Sets the warning about a peer until it is cleared. Returns whether it is due to be logged.
    pub(crate) fn warn(&self, peer: &NodeId, warning: String, now: Time) -> bool {
        let mut checks = self.checks();
        checks.running.insert(peer.clone(), Some(warning));
        let logged_at = &mut checks.logged_at;
        logged_at.retain(|_, at| now < *at + LOG_INTERVAL);
        !logged_at.contains_key(peer) && logged_at.insert(peer.clone(), now).is_none()
    }

    /// One sentence for each peer that cannot be reached directly.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.checks().running.values().flatten().cloned().collect()
    }

    fn checks(&self) -> MutexGuard<'_, Checks> {
        lock(&self.checks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_that_flaps_is_logged_once_per_interval() {
        let (detours, peer) = (Detours::default(), NodeId::new("b").unwrap());
        let logged = (0..120).filter(|second| {
            assert!(detours.begin_check(&peer) && !detours.begin_check(&peer));
            let now = Time::default() + Duration::from_secs(*second);
            let is_due = detours.warn(&peer, "broken".into(), now);
            assert_eq!(detours.warnings(), ["broken"]);
            assert!(detours.clear(&peer) && detours.warnings().is_empty());
            assert!(detours.end_check(&peer));
            is_due
        });
        assert_eq!(logged.collect::<Vec<_>>(), [0, 60]);
    }
}
