//! Seeds that are run every time, each for a situation that few others reach.
//!
//! A seed fixes its plan, but what happens in the run changes with the nodes' timing. So each names the situation that it must
//! reach, and fails when it no longer does: then another seed has to replace it. A seed that found a bug belongs here too.

use std::fmt;

use crate::engine_world;
use crate::stack::plan::Transport;
use crate::stack::{self, Plan};

/// What a seed is one of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Simulator {
    /// The swarm of whole nodes: `sim replay`.
    Stack(Transport),
    /// The engines alone: `sim engine replay`.
    Engines,
}

/// A seed with its reason.
#[derive(Clone, Copy, Debug)]
pub struct Pin {
    /// Of which simulator.
    pub simulator: Simulator,
    /// The seed.
    pub seed: u64,
    /// The situation that the run must reach, by its name in the tally.
    pub reaches: &'static str,
    /// Why that is worth a run every time.
    pub why: &'static str,
}

const TCP: Simulator = Simulator::Stack(Transport::Tcp);
const QUIC: Simulator = Simulator::Stack(Transport::Quic);

const fn pin(simulator: Simulator, seed: u64, reaches: &'static str, why: &'static str) -> Pin {
    Pin {
        simulator,
        seed,
        reaches,
        why,
    }
}

/// All of them.
pub const PINNED: &[Pin] = &[
    pin(
        TCP,
        1_722_487_629,
        "changes of pace",
        "with scaled timeouts two nodes counted as both live and dead, and the leader swapped them forever (M2)",
    ),
    pin(
        TCP,
        1_722_487_526,
        "power ended at a disk that lied",
        "a backup was restored over the last voter's copy of committed entries, which no operator would do (P6)",
    ),
    pin(
        TCP,
        1_803_056_445,
        "maps committed",
        "a cut swallowed a fence after a time without a leader, and the shard waited seconds for the response (C5)",
    ),
    pin(
        TCP,
        1_935_352_974,
        "maps committed",
        "a distant client timed out too soon, and the shard moved before it could retry (C7)",
    ),
    pin(
        TCP,
        634,
        "slow disks",
        "an fsync that began on a slow disk outlasted the faults, and calls were required to succeed meanwhile",
    ),
    pin(
        TCP,
        891,
        "maps committed",
        "a client had dropped the only nodes that outlived those it was given, and never found the cluster again",
    ),
    pin(
        TCP,
        119,
        "maps committed",
        "a cut swallowed the end of a stream, and the simulated connection carried the next one all the same",
    ),
    pin(
        TCP,
        88,
        "machines that slept",
        "a leader is suspended right after its election, while others commit entries that it lacks (I6)",
    ),
    pin(
        TCP,
        51,
        "void entries",
        "leaders change before their proposals commit, so often that hundreds of entries are void (P2)",
    ),
    pin(
        TCP,
        7,
        "guarded writes rejected by token",
        "owners write after their lease has expired, and only the token stops them (I3)",
    ),
    pin(
        TCP,
        9,
        "snapshots installed during a change",
        "snapshots arrive on disks in the middle of a dozen changes (P3)",
    ),
    pin(
        TCP,
        970_031,
        "leader changed before the first ack",
        "the shortest phase of a hand-over, hit by a change of leader",
    ),
    pin(
        TCP,
        28,
        "leader changed between the last ack and the commit",
        "the successor must decide on acks that it did not receive",
    ),
    pin(
        TCP,
        275,
        "nodes that left",
        "a node that left is started by a power cut of all before it was to come back",
    ),
    pin(
        TCP,
        580,
        "stores damaged",
        "a corrupt store is lost and recreated by other faults before its node restarts",
    ),
    pin(
        TCP,
        1_232,
        "nodes that left",
        "one of three leaves in the moment in which another loses its store: both would be no quorum",
    ),
    pin(
        TCP,
        10_053,
        "nodes that left",
        "a node that leaves loses its disk: it releases no shard after it has stopped (I7)",
    ),
    pin(
        TCP,
        10_269,
        "all told to leave",
        "the only node that stays comes back without its store, and all others wait for it (M5)",
    ),
    pin(
        TCP,
        10_312,
        "disks set back",
        "entries are purged while they are still being replicated to a member that was rolled back",
    ),
    pin(
        TCP,
        854_884_628,
        "all told to leave",
        "all leave one after the other, and a disk is lost that the last two voters need",
    ),
    pin(
        TCP,
        2_591_273_872,
        "disks set back",
        "a node that was rolled back queries what it has lost, before it has measured the slow network (P6)",
    ),
    pin(
        TCP,
        2_917_707_378,
        "all told to leave",
        "the only node that stays is not a seed, and must resolve the new addresses of those that left",
    ),
    pin(
        TCP,
        920_176,
        "all told to leave",
        "the simulator made a node leave after the recovery, and compared its stale state with the others' (I9)",
    ),
    pin(
        QUIC,
        10,
        "machines that slept",
        "machines are suspended twenty times: the timers of QUIC stop with them, leases do not",
    ),
    pin(
        QUIC,
        1_006_733_149,
        "pauses",
        "a delayed reading of the owner's clock failed a later call long before its deadline (C4)",
    ),
    pin(
        Simulator::Engines,
        40,
        "drains given up",
        "ten drains given up in one schedule (P4)",
    ),
    pin(
        Simulator::Engines,
        42,
        "acquire hooks failed",
        "hooks fail fifteen times in one schedule: back-off, then another owner",
    ),
    pin(
        Simulator::Engines,
        197,
        "pings of another cluster",
        "nodes are pinged by the leader of a cluster that is not theirs, again and again",
    ),
    pin(
        Simulator::Engines,
        152,
        "void entries",
        "twenty entries of deposed leaders are void (P2)",
    ),
    pin(
        Simulator::Engines,
        36,
        "bootstrap invitations refused",
        "a node that has promised itself to one set of founders is invited by another",
    ),
    pin(
        Simulator::Engines,
        316,
        "hand-overs interrupted before the first ack",
        "the shortest phase of a hand-over, interrupted seven times",
    ),
    pin(
        Simulator::Engines,
        45,
        "provisional logs abandoned",
        "a founder gives up a cluster that came to nothing, for one whose terms begin anew (B3)",
    ),
    pin(
        Simulator::Engines,
        4_031,
        "empty logs of another cluster abandoned",
        "a node follows the leader of a cluster that gives way, gets no entry, and must join the next cluster (B3)",
    ),
    pin(
        Simulator::Engines,
        690,
        "bootstrap members fenced",
        "a founder hears from a leader and crashes before it has any entry: that was no cluster yet",
    ),
    pin(
        Simulator::Engines,
        451,
        "bootstrap sets that were never started",
        "a candidate's promise to an initiator that died expires (B2)",
    ),
    pin(
        Simulator::Engines,
        593,
        "bootstrap sets that were never started",
        "the same in another schedule",
    ),
    pin(
        Simulator::Engines,
        153,
        "maps superseded",
        "a new leader finds no eligible owner: it leaves no shard with an incarnation that has ended (M9)",
    ),
    pin(
        Simulator::Engines,
        397,
        "bootstrap promises lapsed",
        "founders abort and retry, with promises that expire or are released",
    ),
    pin(
        Simulator::Engines,
        211,
        "logs abandoned",
        "a founder's own log is abandoned for that of a cluster that formed without it",
    ),
    pin(
        Simulator::Engines,
        1_387,
        "founders that left before their election",
        "the founder waited for a dismissal, and the restarted candidates waited for the founder",
    ),
];

/// Why a pinned seed failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PinError {
    /// A check failed.
    Violation(String),
    /// All checks passed, but the run did not reach this situation.
    NotReached(&'static str),
}

impl fmt::Display for PinError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Violation(violation) => f.write_str(violation),
            Self::NotReached(situation) => write!(
                f,
                "to reach {situation:?}, although all checks passed: replace it in sim-tests/src/pinned.rs \
                 (docs/internals/simulation.md#pinned-seeds)"
            ),
        }
    }
}

impl Pin {
    /// Runs the seed.
    ///
    /// # Errors
    ///
    /// If a check fails, or the run does not reach its situation.
    pub fn run(&self) -> Result<(), PinError> {
        let tally = match self.simulator {
            Simulator::Engines => engine_world::run(self.seed, false)
                .map(|outcome| outcome.tally)
                .map_err(|failure| failure.to_string()),
            Simulator::Stack(transport) => {
                let plan = Plan {
                    transport,
                    // No pinned situation lies in that last part.
                    ends_sick: false,
                    ..Plan::swarm(self.seed)
                };
                stack::run(&plan)
                    .map(|outcome| outcome.tally)
                    .map_err(|failure| failure.to_string())
            }
        };
        match tally.map_err(PinError::Violation)?.count(self.reaches) {
            0 => Err(PinError::NotReached(self.reaches)),
            _ => Ok(()),
        }
    }

    /// The arguments of `sim` that replay it.
    pub fn replay(&self) -> String {
        let seed = self.seed;
        match self.simulator {
            TCP => format!("replay {seed}"),
            QUIC => format!("replay {seed} --transport quic"),
            Simulator::Engines => format!("engine replay {seed}"),
        }
    }
}

impl fmt::Display for Pin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let simulator = match self.simulator {
            TCP => "stack over TCP",
            QUIC => "stack over QUIC",
            Simulator::Engines => "engines",
        };
        write!(f, "{simulator}, seed {}", self.seed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_seed_is_pinned_twice_and_each_has_a_reason() {
        let mut names: Vec<String> = PINNED.iter().map(Pin::to_string).collect();
        names.sort();
        names.dedup();
        assert_eq!(names.len(), PINNED.len());
        assert!(
            PINNED
                .iter()
                .all(|pin| !pin.why.is_empty() && !pin.why.contains('\n'))
        );
    }
}
