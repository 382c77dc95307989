//! `--chaos`: a seeded schedule of faults, of which one is in effect at a time.

use std::convert::Infallible;
use std::ops::Range;
use std::time::Duration;

use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::time::sleep;

use super::POLL_INTERVAL;
use super::fleet::{Action, ActionError, Fleet};
use super::node::State;

/// With fewer, one fault takes the majority.
pub(super) const MIN_NODES: u8 = 3;
/// How long the whole cluster serves before a fault.
const DELAY_MS: Range<u64> = 400..1_000;
/// How long a node stays down: mostly long enough for a failover.
const KILL_MS: Range<u64> = 200..1_200;
const PAUSE_MS: Range<u64> = 1_000..2_000;
/// A long kill or pause: beyond QUIC's idle timeout, so that the other nodes lose their connections to the node.
const OUTAGE_MS: Range<u64> = 12_000..14_000;

#[derive(PartialEq, Debug)]
struct Fault {
    delay_ms: u64,
    node: usize,
    action: Action,
    /// What ends it, and after how many milliseconds.
    repair: Option<(Action, u64)>,
}

struct Schedule {
    rng: ChaCha8Rng,
    nodes: usize,
    rounds: u64,
}

impl Schedule {
    fn new(seed: u64, nodes: usize) -> Self {
        Self {
            rng: ChaCha8Rng::seed_from_u64(seed),
            nodes,
            rounds: 0,
        }
    }

    /// Begins with a kill of every node, so that nothing in memory survives, whichever node has it.
    /// In every second round the first kill and the pause are long.
    fn round(&mut self) -> Vec<Fault> {
        let rng = &mut self.rng;
        let mut kills: Vec<_> = (0..self.nodes).map(|node| (node, Action::Kill)).collect();
        let mut others = [Action::Pause, Action::Restart]
            .map(|action| (rng.random_range(0..self.nodes), action));
        kills.shuffle(rng);
        others.shuffle(rng);
        let fault = |(node, action)| Fault {
            delay_ms: rng.random_range(DELAY_MS),
            node,
            action,
            repair: match action {
                Action::Kill => Some((Action::Restart, rng.random_range(KILL_MS))),
                Action::Pause => Some((Action::Resume, rng.random_range(PAUSE_MS))),
                Action::Restart | Action::Resume => None,
            },
        };
        let mut round: Vec<_> = kills.into_iter().chain(others).map(fault).collect();
        self.rounds += 1;
        for (at, fault) in round.iter_mut().enumerate() {
            if self.rounds.is_multiple_of(2)
                && (at == 0 || fault.action == Action::Pause)
                && let Some((_, after_ms)) = &mut fault.repair
            {
                *after_ms = rng.random_range(OUTAGE_MS);
            }
        }
        round
    }
}

/// Runs until it is dropped, or a node does not come back.
pub(super) async fn run(fleet: &Fleet, seed: u64) -> Result<Infallible, String> {
    let mut schedule = Schedule::new(seed, fleet.nodes.len());
    loop {
        for fault in schedule.round() {
            let act = async |action| match fleet.act(&fleet.nodes[fault.node], action).await {
                // It was killed in the console meanwhile.
                Ok(()) | Err(ActionError::Down(_)) => Ok(()),
                Err(ActionError::Failed(why)) => Err(why),
            };
            sleep(Duration::from_millis(fault.delay_ms)).await;
            all_serve(fleet).await?;
            act(fault.action).await?;
            if let Some((repair, after_ms)) = fault.repair {
                sleep(Duration::from_millis(after_ms)).await;
                act(repair).await?;
            }
            all_serve(fleet).await?;
        }
        fleet.report.end_round();
    }
}

/// Also waits for nodes that have crashed or were stopped in the console, so that the next fault leaves a majority.
async fn all_serve(fleet: &Fleet) -> Result<(), String> {
    loop {
        for node in &fleet.nodes {
            let _turn = node.turn.lock().await;
            if node.state() == State::Crashed {
                return Err(format!(
                    "{} has crashed and does not start again; see its output above",
                    node.name
                ));
            }
        }
        if fleet.is_complete() {
            fleet.recovered().await?;
            if fleet.is_complete() {
                return Ok(());
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_second_round_has_a_kill_and_a_pause_beyond_the_idle_timeout() {
        let idle_timeout = funk_quic::QuicConfig::default().idle_timeout;
        let is_long = |fault: &Fault| {
            fault
                .repair
                .is_some_and(|(_, ms)| Duration::from_millis(ms) > idle_timeout)
        };
        for seed in 0..50 {
            let mut schedule = Schedule::new(seed, 3);
            for expected in [&[][..], &[Action::Kill, Action::Pause]].repeat(2) {
                let long = schedule.round().into_iter().filter(is_long);
                assert_eq!(Vec::from_iter(long.map(|fault| fault.action)), expected);
            }
        }
    }

    #[test]
    fn a_seed_determines_rounds_that_begin_with_a_kill_of_every_node() {
        for seed in 0..200 {
            let nodes = 3 + seed as usize % 7;
            let [mut first, mut same, mut other] =
                [seed, seed, seed + 1].map(|seed| Schedule::new(seed, nodes));
            for _ in 0..3 {
                let round = first.round();
                assert_eq!(round, same.round());
                assert_ne!(round, other.round());
                for node in 0..nodes {
                    assert!(
                        round[..nodes]
                            .iter()
                            .any(|fault| (fault.node, fault.action) == (node, Action::Kill))
                    );
                }
            }
        }
    }
}
