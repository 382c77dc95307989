//! What requests feel when a node is killed and when one joins: real processes of the program `funk`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use funk::ShardId;
use funk_cli::stalls::machine::Ticker;
use funk_cli::stalls::now;
use funk_cli::stalls::windows::Windows;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::Failure;
use crate::compare::{Bench, Table, median};
use crate::processes::{Processes, name, program};
use crate::watcher::{Watcher, owner};

/// Nodes, their timing, clusters of so many one after the other, and kills in each. A node that died often is given shards later and
/// later, so that no cluster lives too long.
const SIZES: [Size; 5] = [
    (5, "lan", 3, 20),
    OVERVIEW,
    (20, "lan", 1, 10),
    (50, "lan", 1, 10),
    (50, "auto", 1, 10),
];
const OVERVIEW: Size = (5, "auto", 1, 20);
const QUICK: Size = (5, "auto", 1, 4);
type Size = (usize, &'static str, usize, usize);
const SHARDS: u32 = 1_024;
/// Has no divisor in common with the number of shards, so that steps of this length come to all of them.
const STRIDE: u32 = 389;
/// Time between two looks at the other shards.
const PERIOD: Duration = Duration::from_millis(1);
/// Nodes that start together on one machine keep it busy for a while, and `auto` follows that.
const CALM_FOR_EACH_NODE: Duration = Duration::from_millis(600);
/// Between two faults, and for the last requests of one to end.
const REST: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    KillsOwner,
    KillsLeader,
    Joins,
}

impl Fault {
    fn described(self) -> &'static str {
        match self {
            Self::KillsOwner => "a node is killed",
            Self::KillsLeader => "the leader is killed",
            Self::Joins => "a node joins",
        }
    }
}

/// What one fault came to.
struct Felt {
    fault: Fault,
    /// The longest wait for a shard that moved. All of a dead node's shards are asked at its death.
    concerned: Duration,
    /// The longest wait for any other shard.
    others: Duration,
    /// For how long the machine itself did not run a bare thread.
    machine: Duration,
}

/// Looks at one shard after the other until it is dropped.
struct Prober(JoinHandle<()>);

impl Prober {
    fn start(watcher: &Watcher, windows: &Arc<Windows>) -> Self {
        let (watcher, windows) = (watcher.clone(), windows.clone());
        Self(tokio::spawn(async move {
            let mut ticks = interval(PERIOD);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            for step in 0_u32.. {
                ticks.tick().await;
                let shard = ShardId(step.wrapping_mul(STRIDE) % SHARDS);
                let (watcher, windows) = (watcher.clone(), windows.clone());
                tokio::spawn(async move {
                    let begun = now();
                    // Whoever is not answered has waited as long.
                    let _ = watcher.ask(shard).await;
                    windows.note_get(shard, begun, now());
                });
            }
        }))
    }
}

impl Drop for Prober {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// One cluster, and the clock of the machine.
struct Stage<'a> {
    processes: Processes,
    watcher: Watcher,
    machine: &'a Ticker,
}

impl Stage<'_> {
    /// Kills a node, or starts it again, and waits until all is well.
    async fn undergo(&mut self, fault: Fault, node: usize) -> Result<Felt, Failure> {
        let before = self.watcher.cluster.shard_map();
        let lost = self.watcher.owned(node);
        let windows = Arc::new(Windows::default());
        let prober = Prober::start(&self.watcher, &windows);
        sleep(REST).await;
        let begun = now();
        let window = windows.open(begun);
        let mut answered = None;
        if fault == Fault::Joins {
            self.processes.start_node(node)?;
            self.watcher.settled(None).await?;
        } else {
            self.processes.kill(node).await?;
            let mut asked = JoinSet::new();
            for shard in lost {
                let watcher = self.watcher.clone();
                asked.spawn(async move { watcher.ask(shard).await.map(|()| now()) });
            }
            while let Some(answer) = asked.join_next().await {
                answered = answered.max(Some(answer??));
            }
            self.watcher.settled(Some(node)).await?;
        }
        let ended = now();
        windows.close(window, ended);
        sleep(REST).await;
        drop(prober);
        let after = self.watcher.cluster.shard_map();
        let moved = |shard| owner(&before, ShardId(shard)) != owner(&after, ShardId(shard));
        let moved: Vec<bool> = (0..SHARDS).map(moved).collect();
        let stalls = windows.stalls(window, &moved);
        Ok(Felt {
            fault,
            concerned: match answered {
                Some(answered) => answered.since(begun).max(stalls.moved.unwrap_or_default()),
                None => stalls.moved.unwrap_or_default(),
            },
            others: stalls.unmoved.unwrap_or_default(),
            machine: self.machine.longest_within(begun, ended),
        })
    }

    /// So many kills, the leader's every other time. Each node comes back before the next one is killed.
    async fn run(&mut self, kills: usize, felt: &mut Vec<Felt>) -> Result<(), Failure> {
        let nodes = self.processes.len();
        for kill in 0..kills {
            let leader = self.watcher.settled(None).await?;
            let (fault, victim) = match kill % 2 {
                0 => (Fault::KillsLeader, leader),
                _ => {
                    let follower = (leader + 1 + kill / 2 % (nodes - 1)) % nodes;
                    (Fault::KillsOwner, follower)
                }
            };
            for fault in [fault, Fault::Joins] {
                let one = self.undergo(fault, victim).await?;
                println!(
                    "{nodes} nodes, {} of {kills}, {} ({}): its shards {:.0?}, the others {:.1?}, the machine {:.1?}",
                    kill + 1,
                    fault.described(),
                    name(victim),
                    one.concerned,
                    one.others,
                    one.machine
                );
                felt.push(one);
            }
        }
        Ok(())
    }
}

/// Median and worst, in milliseconds.
fn spread(times: impl Iterator<Item = Duration>) -> (f64, f64) {
    let times: Vec<f64> = times.map(|time| time.as_secs_f64() * 1e3).collect();
    let worst = times.iter().copied().fold(0.0, f64::max);
    (median(times), worst)
}

async fn measure(
    funk: &Path,
    (nodes, timing, clusters, kills): Size,
    felt: &mut Vec<Felt>,
) -> Result<(), Failure> {
    let machine = Ticker::start();
    for _ in 0..clusters {
        let processes = Processes::start(funk, nodes, SHARDS, Some(timing))?;
        let watcher = Watcher::join(&processes).await?;
        sleep(CALM_FOR_EACH_NODE * nodes as u32).await;
        let mut stage = Stage {
            processes,
            watcher,
            machine: &machine,
        };
        let ended = stage.run(kills, felt).await;
        stage.watcher.cluster.stop().await;
        ended?;
    }
    Ok(())
}

pub(crate) async fn run(bench: &mut Bench) -> Result<(), Failure> {
    let (mut rows, mut failed) = (Vec::new(), 0);
    let sizes: &[_] = match (bench.is_quick(), bench.is_overview()) {
        (true, _) => &[QUICK],
        (false, true) => &[OVERVIEW],
        (false, false) => &SIZES,
    };
    for &size @ (nodes, timing, ..) in sizes {
        let cluster = format!("{nodes} nodes, {timing}");
        if !bench.wants(&format!(
            "failover: {cluster}, a node is killed, the leader is killed, a node joins"
        )) {
            continue;
        }
        let head = |what: &str| vec![nodes.to_string(), timing.to_owned(), what.to_owned()];
        let mut felt = Vec::new();
        // The other sizes are measured all the same.
        if let Err(error) = measure(&program(bench).await?, size, &mut felt).await {
            eprintln!("{cluster}: {error}");
            rows.push(head(&format!("given up: {error}")));
            failed += 1;
        } else if [OVERVIEW, QUICK].contains(&size) {
            let kills = felt.iter().filter(|felt| felt.fault != Fault::Joins);
            let (median, worst) = spread(kills.map(|felt| felt.concerned));
            bench.answer(
                "How long does a request that is safe to repeat wait when one of five busy nodes dies?",
                format!("{median:.0} ms, at worst {worst:.0} ms"),
            );
        }
        for fault in [Fault::KillsOwner, Fault::KillsLeader, Fault::Joins] {
            let felt = || felt.iter().filter(|felt| felt.fault == fault);
            if felt().count() == 0 {
                continue;
            }
            let mut row = head(fault.described());
            row.push(felt().count().to_string());
            for (median, worst) in [
                spread(felt().map(|felt| felt.concerned)),
                spread(felt().map(|felt| felt.others)),
                spread(felt().map(|felt| felt.machine)),
            ] {
                row.push(format!("{median:.0} / {worst:.0} ms"));
            }
            rows.push(row);
        }
    }
    if bench.is_overview() {
        // One size must not replace the section that has all of them.
        rows.clear();
    }
    bench.table(Table {
        title: "When a node dies or joins",
        about: "\
The nodes are processes of `funk`. One is killed with SIGKILL, and starts again with no stored data. \
Before the first kill, the cluster runs for 0.6 s per node. Each cell has the median and the worst of all trials.

- *Moved shards* is the longest wait of a request for a shard that has moved. At a kill, each shard of the dead node gets \
one request, which is safe to repeat.
- *Other shards* is the longest wait of a request for any other shard. These shards get one request each millisecond.
- *Machine stall* is the longest time for which the machine did not run a thread of the benchmark. 0 means less than 4 ms.",
        head: &["nodes", "timing", "what happens", "trials", "moved shards", "other shards", "machine stall"],
        rows,
    });
    match failed {
        0 => Ok(()),
        _ => Err(format!("{failed} clusters did not come to the end").into()),
    }
}
