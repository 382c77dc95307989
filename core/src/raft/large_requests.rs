//! Tracks the large requests to voters, during which a leader denies pre-votes (rule R12).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::VoteResponse;

use super::LocalMember;
use super::types::TypeConfig;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::sync::lock;
use crate::types::time::Time;

/// A smaller request takes at most about an election timeout of `lan`, even on the slowest supported link (rule R8).
const MIN_LARGE_BYTES: usize = 16 << 10;

/// The large requests to all voters. Clones share them.
#[derive(Clone, Default)]
pub(super) struct LargeRequests(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    in_flight: usize,
    last_response: Option<Time>,
}

/// Tracks the requests of one client. Clones share its state.
#[derive(Clone)]
pub(super) struct Tracker {
    all: LargeRequests,
    /// Whether the member has responded to the latest request.
    has_responded: Arc<AtomicBool>,
}

/// One request, until it is dropped.
pub(super) struct InFlight<'a> {
    tracker: &'a Tracker,
    counts: bool,
}

impl LargeRequests {
    pub(super) fn tracker(&self) -> Tracker {
        Tracker {
            all: self.clone(),
            has_responded: Arc::default(),
        }
    }

    /// Whether one is in flight, or has had its response within the last `gap`.
    fn are_being_sent(&self, now: Time, gap: Duration) -> bool {
        let state = lock(&self.0);
        state.in_flight > 0 || state.last_response.is_some_and(|last| now < last + gap)
    }
}

impl Tracker {
    pub(super) fn begin(&self, bytes: usize, is_voter: bool) -> InFlight<'_> {
        // Retries to a dead member must not delay elections again and again.
        let has_responded = self.has_responded.swap(false, Ordering::Relaxed);
        let counts = has_responded && is_voter && bytes >= MIN_LARGE_BYTES;
        if counts {
            lock(&self.all.0).in_flight += 1;
        }
        InFlight {
            tracker: self,
            counts,
        }
    }
}

impl InFlight<'_> {
    pub(super) fn record_response(self, now: impl FnOnce() -> Time) {
        self.tracker.has_responded.store(true, Ordering::Relaxed);
        if self.counts {
            lock(&self.tracker.all.0).last_response = Some(now());
        }
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if self.counts {
            lock(&self.tracker.all.0).in_flight -= 1;
        }
    }
}

impl LocalMember {
    /// Returns a denial of a pre-vote if this member leads, and an election would interrupt its large requests.
    pub(super) fn deny_during_large_requests(&self) -> Option<VoteResponse<TypeConfig>> {
        // A leader without a quorum is silent in every other interval, so its next request may begin only after that.
        let gap = self.environment.raft_span(self.timing.quorum_loss_probe) * 2;
        let now = self.environment.now();
        if !self.large_requests.are_being_sent(now, gap) || mutated(Mutant::ElectionDiscardsRequest)
        {
            return None;
        }
        let seen = self.raft.server_metrics().borrow_watched().clone();
        (seen.state == ServerState::Leader).then(|| {
            tracing::debug!("denied a pre-vote, because a voter is receiving large requests");
            VoteResponse::new(seen.vote, self.stores.last(), false)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GAP: Duration = Duration::from_secs(1);
    const NOW: Time = Time(0);

    fn after_a_response() -> (LargeRequests, Tracker) {
        let all = LargeRequests::default();
        let tracker = all.tracker();
        tracker.begin(1, true).record_response(|| NOW);
        (all, tracker)
    }

    #[test]
    fn r12_a_large_request_counts_until_the_gap_after_its_response_has_passed() {
        let (all, tracker) = after_a_response();
        let request = tracker.begin(MIN_LARGE_BYTES, true);
        assert!(all.are_being_sent(NOW + GAP * 9, GAP));
        request.record_response(|| NOW);
        assert!(all.are_being_sent(NOW + GAP / 2, GAP));
        assert!(!all.are_being_sent(NOW + GAP, GAP));
    }

    #[test]
    fn r12_retries_to_a_dead_member_do_not_count() {
        let (all, tracker) = after_a_response();
        drop(tracker.begin(MIN_LARGE_BYTES, true));
        let _retry = tracker.begin(MIN_LARGE_BYTES, true);
        assert!(!all.are_being_sent(NOW, GAP));
    }

    #[test]
    fn r12_small_requests_and_those_to_non_voters_do_not_count() {
        for (bytes, is_voter) in [(MIN_LARGE_BYTES - 1, true), (MIN_LARGE_BYTES, false)] {
            let (all, tracker) = after_a_response();
            tracker.begin(bytes, is_voter).record_response(|| NOW);
            assert!(!all.are_being_sent(NOW, GAP));
        }
    }
}
