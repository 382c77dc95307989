//! Heartbeat and election timers (rule L8).
//!
//! This module sends the heartbeats, so that they share a packet with the engine's pings. Openraft starts elections by itself, at
//! a deadline that it computes after each message. That deadline does not follow a later change of the timeout scale, so a voter
//! without a leader also makes openraft check it once per heartbeat.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

use super::LocalMember;
use crate::engine::RaftMembers;
use crate::runtime::Environment;
use crate::runtime::raft::untimed;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{RaftId, Term};
use crate::types::time::Time;
use crate::types::timing::Timing;

/// A pause never makes the gap between heartbeats longer than this, however long the leader's own timeouts are. A non-voter with
/// `lan` timing considers its leader lost after twice this time.
const MAX_HEARTBEAT_GAP: Duration = Duration::from_millis(120);

impl LocalMember {
    /// Sends a heartbeat if this member leads, or starts an election if one is overdue. Returns when to call this again, unless
    /// the member's role changes earlier.
    pub(super) async fn run_timers(&self) -> Time {
        let (leads, may_campaign, term) = {
            let server = self.raft.server_metrics();
            let seen = server.borrow_watched();
            let configurations = [&seen.membership_config, &seen.committed_membership_config];
            let mut voters = configurations.into_iter().flat_map(|c| c.voter_ids());
            (
                seen.state == ServerState::Leader,
                voters.any(|id| id == self.me),
                Term(seen.vote.leader_id.term),
            )
        };
        let now = self.environment.now();
        if leads {
            // Fails only if raft has stopped, which its metrics also report.
            let _ = self.raft.trigger().heartbeat().await;
            // Aligned with the engine's pings, so that each node wakes once for both.
            return now.next_multiple_of(self.heartbeat());
        }
        let quiet_until = match may_campaign {
            // Openraft waits this long for the leader's lease, and an election timeout after that.
            true => self.leader_contact(term) + self.election_max(),
            false => self.leader_contact(term) + self.leader_timeout(false),
        };
        if now < quiet_until {
            return quiet_until;
        }
        if may_campaign && !mutated(Mutant::ElectionIgnoresRescaling) {
            let _ = self.raft.trigger().tick().await;
        }
        now + self.heartbeat()
    }

    /// How long a member goes without contact before it considers its leader lost. Voters have begun to campaign by then.
    pub(super) fn leader_timeout(&self, is_voter: bool) -> Duration {
        let pause = match is_voter {
            true => Duration::ZERO,
            false => pause(&self.environment, &self.timing),
        };
        self.election_max() * 2 + pause
    }
}

/// The extra pause between heartbeats to a non-voter, at the current timeout scale. A non-voter that has missed a commit must
/// learn of it well within `ack_timeout`.
fn pause(environment: &Environment, timing: &Timing) -> Duration {
    let longest = environment.raft_span(timing.election_max.min(timing.ack_timeout / 2));
    let heartbeat = environment.raft_span(timing.heartbeat);
    longest.min(MAX_HEARTBEAT_GAP).saturating_sub(heartbeat)
}

/// The non-voters, which need fewer heartbeats. Clones share the set.
#[derive(Clone, Default)]
pub(super) struct NonVoters(watch::Sender<BTreeSet<RaftId>>);

impl NonVoters {
    pub(super) fn replace(&self, group: &RaftMembers) {
        let votes = |id: &RaftId| group.voters.iter().any(|voters| voters.contains(id));
        let others = group.members.keys().filter(|id| !votes(id));
        self.0.send_replace(others.cloned().collect());
    }

    pub(super) fn contains(&self, member: &RaftId) -> bool {
        self.0.borrow().contains(member)
    }

    /// Waits until a non-voter's next heartbeat is due or it is promoted. Returns immediately for a voter.
    pub(super) async fn pause_after_heartbeat(&self, member: &RaftId, timing: &Timing) {
        let environment = Environment::current();
        let pause = pause(&environment, timing);
        if pause.is_zero() || !self.contains(member) {
            return;
        }
        let mut list = self.0.subscribe();
        let votes = |list: &BTreeSet<RaftId>| {
            !list.contains(member) && !mutated(Mutant::NewVoterWaitsForHeartbeat)
        };
        let paused = async {
            tokio::select! {
                biased;
                _ = list.wait_for(votes) => {}
                () = environment.sleep(pause) => {}
            }
        };
        untimed(paused).await;
    }
}
