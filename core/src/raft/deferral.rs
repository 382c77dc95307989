//! Holds back the requests for which no node waits, and merges them into the next one (rule R6).
//!
//! Openraft sends each member every entry at once, and then a notice of its commit. For a [deferred](Urgency::Deferred) entry only the
//! voters' copies are urgent.

use std::pin::pin;
use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt, unfold};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use openraft::type_config::TypeConfigExt;
use tokio::sync::watch;

use super::log_store::size;
use super::timers::NonVoters;
use super::types::{LogEntry, LogId, TypeConfig, Urgency};
use crate::runtime::Environment;
use crate::runtime::raft::RaftInstant;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::RaftId;

/// Half of the lag up to which a non-voter counts as caught up, and can be promoted.
const MAX_HELD_ENTRIES: usize = 32;
/// Small enough to share a frame with the largest entry.
const MAX_HELD_BYTES: usize = 32 << 10;

type Request = AppendEntriesRequest<TypeConfig>;
type Requests = BoxStream<'static, Request>;

/// The last committed entry for which a barrier has waited (rule R7). Clones share it.
#[derive(Clone, Default)]
pub(super) struct Awaited(watch::Sender<Option<LogId>>);

impl Awaited {
    /// Makes this entry urgent.
    pub(super) fn raise(&self, entry: LogId) {
        self.0.send_if_modified(|awaited| {
            let is_later = Some(entry) > *awaited && !mutated(Mutant::AwaitedEntriesHeld);
            if is_later {
                *awaited = Some(entry);
            }
            is_later
        });
    }
}

/// Filters the requests of one replication stream. `heartbeat` is the configured interval.
pub(super) fn defer(
    requests: Requests,
    member: RaftId,
    non_voters: NonVoters,
    awaited: &Awaited,
    heartbeat: Duration,
) -> Requests {
    let deferral = Deferral {
        requests,
        member,
        non_voters,
        awaited: awaited.0.subscribe(),
        heartbeat,
        sent: None,
    };
    let next = |mut deferral: Deferral| async move { Some((deferral.next().await?, deferral)) };
    unfold(deferral, next).boxed()
}

struct Deferral {
    requests: Requests,
    member: RaftId,
    non_voters: NonVoters,
    awaited: watch::Receiver<Option<LogId>>,
    heartbeat: Duration,
    /// `None` before the first request.
    sent: Option<Sent>,
}

#[derive(Clone, Copy)]
struct Sent {
    /// The last entry that is not known to be deferred.
    urgent: Option<LogId>,
    committed: Option<LogId>,
}

fn is_urgent(entry: &LogEntry) -> bool {
    !matches!(&entry.payload, EntryPayload::Normal(entry) if entry.urgency == Urgency::Deferred)
}

impl Deferral {
    /// A request that is held when the stream ends is dropped. It was not acknowledged, so the next stream repeats its entries.
    async fn next(&mut self) -> Option<Request> {
        let mut request = self.requests.next().await?;
        // A notice needs no timer, because heartbeats carry the commit index too.
        while request.entries.is_empty() && self.may_hold(&request) {
            tokio::select! {
                biased;
                next = self.requests.next() => request = next?,
                Ok(()) = self.awaited.changed() => {}
            }
        }
        if self.may_hold(&request) {
            self.gather(&mut request).await?;
        }
        let earlier = self.sent.map_or(request.prev_log_id, |sent| sent.urgent);
        let urgent = request.entries.iter().rfind(|entry| is_urgent(entry));
        self.sent = Some(Sent {
            urgent: urgent.map(|entry| entry.log_id).or(earlier),
            committed: request.leader_commit,
        });
        Some(request)
    }

    /// Adds the following requests, until the leader wakes for its next heartbeat.
    async fn gather(&mut self, request: &mut Request) -> Option<()> {
        let environment = Environment::current();
        let interval = environment.heartbeat_interval(self.heartbeat);
        let due = environment.now().next_multiple_of(interval);
        let mut due = pin!(TypeConfig::sleep_until(RaftInstant(due)));
        while self.may_hold(request) {
            let next = tokio::select! {
                biased;
                () = &mut due => break,
                next = self.requests.next() => next?,
                Ok(()) = self.awaited.changed() => continue,
            };
            debug_assert_eq!(
                next.prev_log_id,
                request.entries.last().map(|last| last.log_id)
            );
            request.entries.extend(next.entries);
            request.leader_commit = next.leader_commit;
        }
        Some(())
    }

    fn may_hold(&self, request: &Request) -> bool {
        let awaited = *self.awaited.borrow();
        let is_informed = |sent: Sent| {
            sent.committed >= sent.urgent.max(awaited) || mutated(Mutant::UrgentCommitHeld)
        };
        let entries = &request.entries;
        self.sent.is_some_and(is_informed)
            && (entries.is_empty()
                || self.non_voters.contains(&self.member)
                || mutated(Mutant::VotersEntriesHeld))
            && entries.len() < MAX_HELD_ENTRIES
            && entries.iter().map(size).sum::<usize>() < MAX_HELD_BYTES
            && !entries.iter().any(is_urgent)
    }
}
