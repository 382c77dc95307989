//! Recently refused connections, in either direction. The status shows them to explain why peers seem unreachable.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use crate::connection::refusal::Failure;

/// How long a refusal is shown. Peers that matter are redialled sooner.
const SHOWN_FOR: Duration = Duration::from_secs(60);
/// Addresses that are remembered; more would only repeat the reason.
const MAX_REMEMBERED: usize = 5;

/// Addresses that were dialled in vain, with the time and the reason.
#[derive(Debug, Default)]
pub(super) struct Refusals(BTreeMap<SocketAddr, (Duration, String)>);

impl Refusals {
    pub(super) fn failed(&mut self, addr: SocketAddr, failure: &Failure, now: Duration) {
        let (Failure::Refused(reason)
        | Failure::NameTaken(reason)
        | Failure::NewerDuplicate(reason)
        | Failure::Malformed(reason)) = failure
        else {
            return;
        };
        self.forget_old(now);
        if self.0.len() < MAX_REMEMBERED || self.0.contains_key(&addr) {
            self.0.insert(addr, (now, reason.clone()));
        }
    }

    pub(super) fn succeeded(&mut self, addr: SocketAddr) {
        self.0.remove(&addr);
    }

    pub(super) fn warnings(&mut self, now: Duration) -> Vec<String> {
        self.forget_old(now);
        let all = self.0.iter();
        all.map(|(addr, (_, reason))| format!("no connection with {addr}: {reason}"))
            .collect()
    }

    fn forget_old(&mut self, now: Duration) {
        self.0.retain(|_, (at, _)| now < *at + SHOWN_FOR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_shown_until_a_connection_comes_about_or_it_is_old() {
        let addr = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let refused = || Failure::Refused("another authority".to_owned());
        let second = Duration::from_secs;
        let mut refusals = Refusals::default();
        refusals.failed(addr(1), &refused(), second(1));
        refusals.failed(addr(2), &refused(), second(2));
        refusals.failed(
            addr(3),
            &Failure::Unreachable("no answer".to_owned()),
            second(2),
        );
        let shown = refusals.warnings(second(3));
        assert_eq!(shown.len(), 2);
        assert_eq!(
            shown[0],
            "no connection with 127.0.0.1:1: another authority"
        );
        refusals.succeeded(addr(1));
        assert_eq!(refusals.warnings(second(61)).len(), 1);
        assert!(refusals.warnings(second(62)).is_empty());
        for port in 0..100 {
            refusals.failed(addr(port), &refused(), second(70));
        }
        assert_eq!(refusals.warnings(second(70)).len(), MAX_REMEMBERED);
    }
}
