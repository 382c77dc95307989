//! Turns openraft's metrics into inputs of the engine.
//!
//! # The `q` of rule L3
//!
//! `q` is `RaftMetrics::last_quorum_acked`. It is a time of the lease clock, because the runtime's instants are readings of that
//! clock. The following was verified in the source of openraft 0.10.2:
//!
//! - *Sending times.* `core/raft_core.rs::broadcast_heartbeat` reads the clock before it passes the heartbeat to the workers, and
//!   `core/heartbeat/worker.rs::do_run` returns that timestamp with the response, however late that is. For entries,
//!   `replication/inflight_append_queue.rs::push` reads the clock before the request is sent. Each stream has its own queue, and
//!   [`network`](super::network) sends one request at a time, so `drain_acked` and `drain_conflicted` can only return the time of
//!   the request that was answered, or of an earlier one. A [merged](super::deferral) request is sent after all its parts
//!   have their times. For snapshots, `replication/snapshot_transmitter.rs::send_snapshot`
//!   reads the clock before the first chunk.
//! - *Responses in this term.* Success and conflict count, because the follower accepted the leader's vote before it compared
//!   logs. `HigherVote` does not (`worker.rs::handle_stream_result`, `replication/mod.rs::handle_response_stream`). Progress is
//!   matched to the stream that it arrived on, whose id is unique to the term
//!   (`engine/handler/replication_handler/mod.rs::try_update_leader_clock`). A closed stream discards its responses.
//! - *Quorums.* `proposer/leader.rs::Leader::clock_progress` is a `VecProgress` over the write quorums of the effective
//!   membership, which are the same as its election quorums (`membership/membership_impl_raft_membership.rs`). So a joint
//!   configuration needs a quorum of both sets, learners are tracked but never counted, and a leader that is not a voter is
//!   absent or a learner. `update_clock` sets the leader's own entry to the newest *acknowledged* timestamp. That is earlier than
//!   "now", hence safe, and equivalent to "now" with two or more voters.
//! - *Freshness.* `core/raft_core.rs::runtime_loop` flushes all metrics before it waits for the next message, hence after every
//!   response. `Raft::metrics` is notified of each flush. `data_metrics` carries the time too, `server_metrics` does not. A
//!   reader may see a stale value, which only makes `q` earlier and is safe.
//!
//! A sole voter gets no responses, so its own entry stays at the time of its election. `sole_voter_now` reads the clock inside
//! openraft's core instead, where no vote can be granted concurrently.
//!
//! # Leadership
//!
//! `state == Leader` holds only after a quorum's votes have arrived (`engine/engine_impl.rs::handle_vote_resp`, then
//! `establish_leader`), so a clock reading taken after seeing it is a valid `t` of rule L4. A restart does not restore leadership
//! without an election (`engine_impl.rs::startup`). A leader whose transfer has timed out campaigns for the *next* term (`do_elect`).
//! Voters grant that at once, which is safe: rule L4 does not rely on openraft's lease.
//!
//! Rule L6: in openraft an isolated leader stays `Leader`, rejects writes, and sends nothing between quorum-loss probes.
//! It is reported with `is_leader` set but with no known leader. It is never reported as deposed and then as leader again *in the
//! same term*. Otherwise the engine would forget which nodes it had excused (rule L5) while one of its commits was still in the
//! log. It would grant leases to them again, and rule P1 would not void that commit.
//!
//! # Rule M1
//!
//! A node never campaigns under an old configuration: openraft's elections use the *effective* one, the last in the
//! log whether or not it is committed or applied (`engine/engine_impl.rs::new_candidate` and
//! `new_pre_candidate`); it is updated on append (`following_handler/mod.rs`,
//! `replication_handler/mod.rs::append_membership`) and found again in the log at a restart
//! (`storage/helper.rs::get_membership`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::{RecvError, WatchReceiver};
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::TypeConfigExt;

use super::LocalMember;
use super::types::{Fatal, LogId, Metrics, StoredMembership, TypeConfig};
use crate::engine::{Input, Leadership, RaftMembers};
use crate::runtime::raft::RaftInstant;
use crate::types::collect::CollectMap;
use crate::types::ids::{ClusterId, LogIndex, RaftId, Term};
use crate::types::time::Time;

/// What was last reported to the engine.
#[derive(Default)]
struct Reported {
    leadership: Option<Leadership>,
    members: RaftMembers,
    membership: Arc<StoredMembership>,
    members_at: Time,
    quorum: Option<(Term, Time)>,
    snapshot: Option<LogId>,
    only_own: Option<bool>,
    /// The disk's sync latency.
    disk: Duration,
    /// The term in which this node leads, and since when.
    leading_since: Option<(Term, Time)>,
}

/// The task that reports raft's state to the engine and runs its timers.
///
/// Openraft flushes its metrics after every message, mostly unchanged. `metrics` is notified each time, but `data_metrics` and
/// `server_metrics` only on a change, so this task waits on those two. They are published before `metrics`, so a read may miss
/// the change that caused the wake-up. Another read follows within a heartbeat. [`run_timers`](LocalMember::run_timers) returns
/// the next time at which a timeout may change something.
pub(super) async fn run(local: Arc<LocalMember>) {
    let metrics = local.raft.metrics();
    let (mut data, mut server) = (local.raft.data_metrics(), local.raft.server_metrics());
    let mut role = server.borrow_watched().clone();
    let mut reported = Reported::default();
    let sleep_until = |at| TypeConfig::sleep_until(RaftInstant(at));
    let mut due = local.run_timers().await;
    let mut timer = pin!(sleep_until(due));
    loop {
        let sole = reported.sole_voter_term(&local, &metrics.borrow_watched());
        let sole_ack = match sole {
            Some(term) => sole_voter_now(&local, term).await,
            None => None,
        };
        reported.report(&local, &metrics.borrow_watched(), sole_ack);
        let soon = || local.environment.now() + local.heartbeat();
        let next = tokio::select! {
            biased;
            // The timer comes first, or a busy log would starve heartbeats.
            () = &mut timer => {
                due = local.run_timers().await;
                timer.set(sleep_until(due));
                continue;
            }
            changed = role_changed(&mut server, &mut role) => match changed {
                Ok(()) => local.run_timers().await.min(soon()),
                Err(_) => break,
            },
            changed = data.changed() => match changed {
                Ok(()) => due.min(soon()),
                Err(_) => break,
            },
        };
        if std::mem::replace(&mut due, next) != next {
            timer.set(sleep_until(due));
        }
    }
    let state = metrics.borrow_watched().running_state.clone();
    local.record_fatal(&state.err().unwrap_or(Fatal::Panicked));
}

/// Waits until the server metrics differ from `known` in more than the time of the last heartbeat, and updates it.
async fn role_changed(
    server: &mut WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    known: &mut RaftServerMetrics<TypeConfig>,
) -> Result<(), RecvError> {
    loop {
        server.changed().await?;
        let seen = server.borrow_watched();
        known.last_leader_contact = seen.last_leader_contact;
        if *known != *seen {
            known.clone_from(&seen);
            return Ok(());
        }
    }
}

/// The log's cluster, and whether the log is provisional (rule B3). `None` if the log is empty.
pub(super) fn initialised(local: &LocalMember, seen: &Metrics) -> Option<(ClusterId, bool)> {
    let cluster = seen.last_log_index.and(local.accepted.cluster())?;
    let is_provisional = seen.last_applied.is_none() && local.stores.is_provisional();
    Some((cluster, is_provisional))
}

impl Reported {
    /// `sole_ack` is the result of [`sole_voter_now`], if this node is the only voter.
    fn report(&mut self, local: &Arc<LocalMember>, seen: &Metrics, sole_ack: Option<(Term, Time)>) {
        let now = local.environment.now();
        self.report_members(local, seen, now);
        self.report_initialised(local, seen);
        if std::mem::replace(&mut self.snapshot, seen.snapshot) != seen.snapshot {
            local.new_snapshot.notify_one();
        }
        let quorum = self.quorum(local, seen, sole_ack);
        self.report_leadership(local, seen, now, quorum);
        if let Some((term, sent_at)) = quorum.filter(|quorum| self.quorum < Some(*quorum)) {
            self.quorum = quorum;
            local.send_input(Input::QuorumAck { term, sent_at });
        }
        if leads(local, seen) {
            local.finish_abandoned_change(seen);
        }
    }

    /// Reports the log's first entry, whether local or from a leader, and again when the log is no longer provisional.
    fn report_initialised(&mut self, local: &LocalMember, seen: &Metrics) {
        let Some((cluster, only_own)) = initialised(local, seen) else {
            return;
        };
        // `only_own` never goes from false back to true.
        if self.only_own.is_none() || (self.only_own == Some(true) && !only_own) {
            self.only_own = Some(only_own);
            local.send_input(Input::Initialised { cluster, only_own });
        }
    }

    fn report_leadership(
        &mut self,
        local: &LocalMember,
        seen: &Metrics,
        now: Time,
        quorum: Option<(Term, Time)>,
    ) {
        let term = Term(seen.current_term);
        let is_leader = leads(local, seen);
        if !is_leader {
            self.leading_since = None;
        } else if self.leading_since.is_none_or(|(since, _)| since != term) {
            self.leading_since = Some((term, now));
        }
        let heard_at = match self.leading_since {
            // Rule L6.
            Some((_, since)) => quorum.map_or(since, |(_, sent_at)| sent_at.max(since)),
            None => local.leader_contact(term),
        };
        let timeout = match is_leader {
            true => local.election_max(),
            false => local.leader_timeout(seen.state != ServerState::Learner),
        };
        let leader = seen
            .current_leader
            .clone()
            .filter(|_| now < heard_at + timeout);
        let leadership = Leadership {
            term,
            leader,
            is_leader,
        };
        if self.leadership.as_ref() != Some(&leadership) {
            self.leadership = Some(leadership.clone());
            local.send_input(Input::Leadership(leadership));
        }
    }

    /// `q`, if this node leads.
    fn quorum(
        &self,
        local: &LocalMember,
        seen: &Metrics,
        sole_ack: Option<(Term, Time)>,
    ) -> Option<(Term, Time)> {
        if !leads(local, seen) {
            return None;
        }
        let term = Term(seen.current_term);
        if is_sole_voter(&seen.membership_config, &local.me) {
            return sole_ack.or(self.quorum).filter(|(of, _)| *of == term);
        }
        // Openraft's value briefly goes back when a non-voter is promoted, because its last heartbeat is older than the others'.
        let latest = seen.last_quorum_acked.map(|at| (term, at.into_inner().0));
        latest.max(self.quorum.filter(|(of, _)| *of == term))
    }

    /// The term in which this node leads as the only voter, if `q` is due to be refreshed.
    fn sole_voter_term(&self, local: &LocalMember, seen: &Metrics) -> Option<Term> {
        let term = Term(seen.current_term);
        let is_fresh = |(of, at): (Term, Time)| {
            of == term && local.environment.now() < at + local.heartbeat() / 2
        };
        let asks = leads(local, seen)
            && is_sole_voter(&seen.membership_config, &local.me)
            && !self.quorum.is_some_and(is_fresh);
        asks.then_some(term)
    }

    /// Reports the configuration when it changes, and replication progress once per heartbeat.
    fn report_members(&mut self, local: &LocalMember, seen: &Metrics, now: Time) {
        let is_same = Arc::ptr_eq(&self.membership, &seen.membership_config);
        let changed = !is_same && *self.membership != *seen.membership_config;
        if changed {
            self.membership = seen.membership_config.clone();
            self.members = members_of(&self.membership);
            local.non_voters.replace(&self.members);
        }
        if !changed && now < self.members_at.next_multiple_of(local.heartbeat()) {
            return;
        }
        self.members_at = now;
        let disk = local.stores.sync_latency();
        if disk.abs_diff(self.disk) > self.disk / 8 {
            self.disk = disk;
            local.send_input(Input::DiskLatency(disk));
        }
        let matched: BTreeMap<RaftId, LogIndex> = seen
            .replication
            .iter()
            .flatten()
            .filter_map(|(id, log)| Some((id.clone(), LogIndex(log.as_ref()?.index))))
            .collect_map();
        let last_index = LogIndex(seen.last_log_index.unwrap_or(0));
        // Only a leader reports each new entry.
        let moved = seen.replication.is_some() && last_index != self.members.last_index;
        if changed || moved || matched != self.members.matched {
            self.members.matched = matched;
            self.members.last_index = last_index;
            local.send_input(Input::RaftMembers(self.members.clone()));
        }
    }
}

fn leads(local: &LocalMember, seen: &Metrics) -> bool {
    seen.state == ServerState::Leader && seen.current_leader.as_ref() == Some(&local.me)
}

pub(super) fn is_sole_voter(membership: &StoredMembership, me: &RaftId) -> bool {
    let joint = membership.membership().get_joint_config();
    !joint.is_empty() && joint.iter().all(|voters| voters.iter().eq([me]))
}

fn members_of(membership: &StoredMembership) -> RaftMembers {
    let membership = membership.membership();
    let voters: Vec<BTreeSet<RaftId>> = membership.get_joint_config().clone();
    let members: BTreeMap<RaftId, SocketAddr> = membership
        .nodes()
        .map(|(id, node)| (id.clone(), node.0))
        .collect_map();
    RaftMembers {
        voters,
        members,
        ..RaftMembers::default()
    }
}

/// Reads the clock at a moment when this node, the only voter, still leads in `term`.
async fn sole_voter_now(local: &LocalMember, term: Term) -> Option<(Term, Time)> {
    let (me, environment) = (local.me.clone(), local.environment.clone());
    let leads_now = local.raft.with_raft_state(move |state| {
        let vote = state.vote_ref();
        let own = vote.committed && vote.leader_id.term == term.0 && vote.leader_id.voted_for == me;
        let sole = is_sole_voter(state.membership_state.effective(), &me);
        (own && sole).then(|| environment.now())
    });
    leads_now.await.ok().flatten().map(|now| (term, now))
}
