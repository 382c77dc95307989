//! A voter that is far behind catches up over a slow link, while the cluster needs it for its majority (invariant I19).

use std::time::Duration;

use bytes::Bytes;
use funk::ids::LogIndex;
use serde::{Deserialize, Serialize};

use super::faults::limit_links_to;
use super::service::Operation;
use super::world::{Failure, World};

/// The size of the entries that a voter misses.
const ENTRY_BYTES: usize = 50_000;
/// How long the nodes may take to learn that a voter lags, on a local network.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a catch-up may take beside the time of its bytes, on a local network.
const SLACK: Duration = Duration::from_secs(4);
/// How long one proposal may take while the cluster has a working majority, on a local network.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// What happens to the other voters while one catches up.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Meanwhile {
    /// So many are lost that the majority needs the lagging one. The leader is among them.
    LeaderLost,
    /// The same, but the leader stays.
    FollowersLost,
    /// The same followers are told to stop. The cluster must keep serving.
    FollowersStop,
    /// All but the leader are lost. The catch-up must end even without a quorum.
    QuorumLost,
}

impl Meanwhile {
    /// All of them.
    pub const ALL: [Self; 4] = [
        Self::LeaderLost,
        Self::FollowersLost,
        Self::FollowersStop,
        Self::QuorumLost,
    ];
}

/// A voter that has returned, and what it lacks.
pub(crate) struct Lag {
    pub(crate) at: usize,
    /// The end of the leader's log when the voter returned.
    end: Option<LogIndex>,
    /// When it must have caught up.
    deadline: Duration,
}

impl World {
    /// The operation of the swarm: the voter misses entries that leave the state small.
    pub(super) fn catch_up_from_log(
        &mut self,
        node: usize,
        meanwhile: Meanwhile,
    ) -> Result<(), Failure> {
        const BYTES: usize = 1_500_000;
        let Some(at) = self.stop_voter(Some(node))? else {
            return Ok(());
        };
        self.write_bulk(Operation::Get, BYTES)?;
        let lag = self.return_over_slow_link(at, BYTES, 250_000);
        self.catch_up(&lag, meanwhile)
    }

    /// Crashes one of the followers that vote, or else the leader. Returns `None` if there are fewer than three voters.
    ///
    /// A leader keeps entries for a follower that has responded recently, so only a former leader soon needs a snapshot.
    pub(crate) fn stop_voter(&mut self, follower: Option<usize>) -> Result<Option<usize>, Failure> {
        let voters = self.voting();
        if voters.len() < 3 {
            return Ok(None);
        }
        let at = voters[follower.map_or(0, |number| 1 + number % (voters.len() - 1))];
        self.lose(at);
        self.await_service_without("I11", at)?;
        Ok(Some(at))
    }

    /// Proposes this operation on large keys, until they have this size together.
    pub(crate) fn write_bulk(&mut self, operation: Operation, bytes: usize) -> Result<(), Failure> {
        let entry = move |number: usize| {
            let key = [&number.to_be_bytes()[..], &[0; ENTRY_BYTES]].concat();
            [&operation.encode()[..], &key].concat()
        };
        let bound = self.recovery_bound();
        let written = self.ask(self.there()[0], bound, |cluster| async move {
            for number in 0..bytes / ENTRY_BYTES {
                while cluster.propose(entry(number)).await.is_err() {}
            }
        })?;
        self.expect("I8", written.is_some(), || {
            format!("not within {bound:?}: {bytes} bytes are committed")
        })
    }

    /// Starts a node that lacks so many bytes, and limits the links to it.
    pub(crate) fn return_over_slow_link(&mut self, at: usize, bytes: usize, rate: u64) -> Lag {
        limit_links_to(&mut self.sim, &self.names[at], Some(rate));
        self.start_again(at);
        // Half as much again, for headers, heartbeats and the load.
        let sending = Duration::from_secs_f64(1.5 * bytes as f64 / rate as f64);
        Lag {
            at,
            end: self.leader().and_then(|leader| self.log_end(leader)),
            deadline: self.sim.elapsed() + sending + SLACK * self.plan.distance(),
        }
    }

    pub(crate) fn is_behind(&self, lag: &Lag) -> bool {
        self.log_end(lag.at) < lag.end
    }

    /// Checks what the nodes report, lets the other voters fail or stop, and waits for the service. Then repairs everything.
    pub(crate) fn catch_up(&mut self, lag: &Lag, meanwhile: Meanwhile) -> Result<(), Failure> {
        self.run_for(DETECTION_TIMEOUT * self.plan.distance())?;
        let mut others = self.voting();
        let (voters, votes) = (others.len(), others.contains(&lag.at));
        // A spare node may have got its vote, and a small snapshot may have replaced what it lacked.
        let mut victims = Vec::new();
        if votes && others[0] != lag.at && self.is_behind(lag) {
            self.check_reported_tolerance(lag, voters)?;
            others.retain(|&at| at != lag.at);
            let spare = voters - (voters / 2 + 1);
            victims = match meanwhile {
                Meanwhile::LeaderLost => others[..spare].to_vec(),
                Meanwhile::FollowersLost | Meanwhile::FollowersStop => others[1..=spare].to_vec(),
                Meanwhile::QuorumLost => others[1..].to_vec(),
            };
            self.reach("lagging voters that were needed");
            match meanwhile {
                Meanwhile::FollowersStop => self.stop_beside(lag, &victims, others[0])?,
                _ => victims.iter().for_each(|&at| self.lose(at)),
            }
        }
        self.await_caught_up(lag)?;
        if meanwhile != Meanwhile::QuorumLost {
            self.await_rule("I19", "all shards are served again", |world| {
                world.is_served_without(&victims)
                    && victims.iter().all(|&victim| !world.runs(victim))
            })?;
        }
        limit_links_to(&mut self.sim, &self.names[lag.at], None);
        victims.into_iter().for_each(|at| self.start_again(at));
        Ok(())
    }

    pub(crate) fn await_caught_up(&mut self, lag: &Lag) -> Result<(), Failure> {
        let left = lag.deadline.saturating_sub(self.sim.elapsed());
        let has_caught_up = self.run_until(left, |world| !world.is_behind(lag))?;
        self.expect("I19", has_caught_up, || {
            let name = &self.names[lag.at];
            format!("{name} has not caught up in the time that its link needs")
        })
    }

    /// No node may count the lagging voter towards the fault tolerance, and it must have no shards.
    fn check_reported_tolerance(&mut self, lag: &Lag, voters: usize) -> Result<(), Failure> {
        let tolerance = (voters - 1 - (voters / 2 + 1)) as u32;
        let name = self.names[lag.at].clone();
        for at in self.there() {
            let status = self.ask(at, SLACK, |cluster| async move { cluster.status() })?;
            // The lagging node may have an older configuration.
            let Some(status) = status.filter(|_| at != lag.at && self.is_behind(lag)) else {
                continue;
            };
            self.expect("I19", status.fault_tolerance <= Some(tolerance), || {
                let (node, reported) = (&status.node, status.fault_tolerance);
                format!("{node} reports a fault tolerance of {reported:?} while {name} lags")
            })?;
        }
        self.expect(
            "I19",
            !self.is_behind(lag) || self.owns(lag.at) == 0,
            || format!("{name} has got shards while it lags"),
        )
    }

    /// Tells voters to stop. Proposals must succeed for as long as the voter lags.
    fn stop_beside(&mut self, lag: &Lag, voters: &[usize], staying: usize) -> Result<(), Failure> {
        voters.iter().for_each(|&at| self.leave(at));
        let timeout = COMMIT_TIMEOUT * self.plan.distance();
        while self.is_behind(lag) && self.sim.elapsed() < lag.deadline {
            let committed = self.ask(staying, timeout, |cluster| async move {
                while cluster.propose(Bytes::new()).await.is_err() {}
            })?;
            self.expect("I19", committed.is_some(), || {
                let name = &self.names[lag.at];
                format!("nothing is committed for {timeout:?}: voters have left while {name} lags")
            })?;
            self.run_for(Duration::from_millis(200))?;
        }
        Ok(())
    }

    /// The places of the voters, the leader's first. Empty without a leader, and during a change of the voters.
    pub(super) fn voting(&self) -> Vec<usize> {
        let Some(leader) = self.only_leader() else {
            return Vec::new();
        };
        let record = self.shared.lock();
        let [voters] = &record.nodes[leader].voters[..] else {
            return Vec::new();
        };
        let place = |node| self.names.iter().position(|name| name == node);
        let mut places: Vec<usize> = voters.iter().filter_map(|id| place(&id.node)).collect();
        // A voter that an earlier operation has removed may keep its vote for a while.
        if places.iter().any(|&at| !self.runs(at)) {
            return Vec::new();
        }
        places.sort_by_key(|&at| at != leader);
        places
    }

    fn log_end(&self, at: usize) -> Option<LogIndex> {
        Some(self.sim.storage(&self.names[at])?.durability()?.survives)
    }
}
