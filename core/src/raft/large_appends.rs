//! Tracks the large appends, during which a leader denies pre-votes (rule R12).

use std::sync::{Arc, Mutex};

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::VoteResponse;

use super::LocalMember;
use super::log_store::size;
use super::transfer::lock;
use super::types::{LogEntry, TypeConfig};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::time::Time;

/// A smaller append takes at most about an election timeout of `lan`, even on the slowest supported link (rule R8).
const MIN_LARGE_BYTES: usize = 16 << 10;

/// The large appends to all members. Clones share them.
#[derive(Clone, Default)]
pub(super) struct LargeAppends(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    in_flight: usize,
    last_response: Option<Time>,
}

/// Counts one append until it is dropped.
pub(super) struct InFlight(LargeAppends);

impl LargeAppends {
    /// Returns `None` if the entries are small.
    pub(super) fn begin(&self, entries: &[LogEntry]) -> Option<InFlight> {
        let is_large = entries.iter().map(size).sum::<usize>() >= MIN_LARGE_BYTES;
        is_large.then(|| {
            lock(&self.0).in_flight += 1;
            InFlight(self.clone())
        })
    }
}

impl InFlight {
    pub(super) fn record_response(self, now: Time) {
        lock(&self.0.0).last_response = Some(now);
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        lock(&self.0.0).in_flight -= 1;
    }
}

impl LocalMember {
    /// Returns a denial of a pre-vote if this member leads, and an election would interrupt its large appends.
    pub(super) fn deny_during_large_appends(&self) -> Option<VoteResponse<TypeConfig>> {
        // A leader without a quorum is silent in every other interval, so its next append may begin only after that.
        let gap = self.environment.raft_span(self.timing.quorum_loss_probe) * 2;
        let is_sending = {
            let (state, now) = (lock(&self.large_appends.0), self.environment.now());
            state.in_flight > 0 || state.last_response.is_some_and(|last| now < last + gap)
        };
        if !is_sending || mutated(Mutant::ElectionDiscardsAppend) {
            return None;
        }
        let seen = self.raft.server_metrics().borrow_watched().clone();
        (seen.state == ServerState::Leader)
            .then(|| VoteResponse::new(seen.vote, self.stores.last(), false))
    }
}
