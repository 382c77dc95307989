//! A rolling upgrade of five processes under load, with and without versions, preparation and transfers.

mod callers;
mod fleet;
mod keeper;
mod service;

use std::path::PathBuf;
use std::time::Duration;

use funk_cli::stalls::machine::Ticker;
pub(crate) use keeper::KeeperArgs;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::Failure;
use crate::compare::{Bench, Table};
use crate::processes::{program, until};
use callers::Callers;
use fleet::Fleet;

const NODES: usize = 5;
const SHARDS: usize = 200;
/// How long the load runs before the rollout, once to warm up and once to be measured.
const REST: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq)]
enum Program {
    Service,
    Keeper,
    Python,
}

#[derive(Clone, Copy)]
struct Case {
    program: Program,
    has_surge: bool,
    has_features: bool,
    /// Calls a second.
    rate: u32,
}

impl Case {
    fn words(self) -> [&'static str; 3] {
        [
            match self.program {
                Program::Service => "Service",
                Program::Keeper => "Keeper",
                Program::Python => "Python",
            },
            if self.has_surge {
                "surge node"
            } else {
                "in place"
            },
            if self.has_features { "on" } else { "off" },
        ]
    }

    async fn measure(self, funk: PathBuf) -> Result<Vec<String>, Failure> {
        let mut fleet = Fleet::start(self, funk).await?;
        let callers = Callers::new(self.program, fleet.client.clone(), fleet.ready.subscribe());
        // The first calls wait for the shards to be built, which on a slow machine outlasts their deadline.
        until(async || callers.read_all().await).await?;
        // Building all of them at once can starve a node, which then loses its shards and gets them back.
        fleet.reset_moves().await?;
        let (stop, stopped) = oneshot::channel::<()>();
        let load = tokio::spawn(callers.run(self.rate, stopped));
        sleep(REST * 2).await;
        let (ticker, begun) = (Ticker::start(), Instant::now());
        let ticks = processor_ticks()?;
        let moves = fleet.roll().await?;
        let [all, idle] = processor_ticks()?;
        let busy = 100 - 100 * (idle - ticks[1]) / (all - ticks[0]);
        drop(stop);
        let (stall, seen) = (ticker.longest(), load.await??);
        fleet.client.close().await;

        let sorted = |from: Instant, to: Instant| {
            let within = seen
                .latencies
                .iter()
                .filter(|(due, _)| (from..to).contains(due));
            let mut latencies: Vec<_> = within.map(|call| call.1).collect();
            latencies.sort_unstable();
            latencies
        };
        let (before, during) = (sorted(begun - REST, begun), sorted(begun, Instant::now()));
        let (calls, p99) = (during.len(), |sorted: &[Duration]| {
            sorted[sorted.len() * 99 / 100]
        });
        let millis = |time: Duration| format!("{} ms", time.as_millis());
        let mut row = self.words().map(str::to_owned).to_vec();
        row.extend([
            self.rate.to_string(),
            format!("{moves:.2}"),
            calls.to_string(),
            seen.failed.to_string(),
            seen.lost.to_string(),
        ]);
        row.extend([p99(&during), during[calls - 1], p99(&before), stall].map(millis));
        row.push(format!("{busy} %"));
        row.push(match seen.closed {
            [clean, other] if self.program == Program::Python => {
                format!("{clean} of {}", clean + other)
            }
            _ => "-".to_owned(),
        });
        Ok(row)
    }
}

/// The time of all processors since the boot, and the idle part of it.
fn processor_ticks() -> Result<[u64; 2], Failure> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    let ticks = stat.split_whitespace().skip(1).take(8).map(str::parse);
    let ticks: Vec<u64> = ticks.collect::<Result<_, _>>()?;
    Ok([ticks.iter().sum(), ticks[3] + ticks[4]])
}

pub(crate) async fn run(bench: &mut Bench) -> Result<(), Failure> {
    let programs = [
        (Program::Service, true, 1_000),
        (Program::Keeper, true, 1_000),
        (Program::Keeper, false, 1_000),
        (Program::Python, true, 1_000),
        (Program::Python, true, 250),
        (Program::Python, false, 1_000),
    ];
    // Proxies that are not optimised cannot keep up with these rates.
    let divisor = if cfg!(debug_assertions) { 5 } else { 1 };
    let cases = programs
        .into_iter()
        .flat_map(|(program, has_features, rate)| {
            [false, true].map(|has_surge| Case {
                program,
                has_surge,
                has_features,
                rate: rate / divisor,
            })
        });
    let is_wanted = |case: &Case| {
        bench.wants(&format!("rollout {} {}", case.words().join(" "), case.rate))
            && (!bench.is_quick() || case.has_features && !case.has_surge)
    };
    let mut rows = Vec::new();
    for case in cases.filter(is_wanted) {
        rows.push(case.measure(program(bench).await?).await?);
        println!("rollout: {}", rows[rows.len() - 1].join(" | "));
    }
    bench.table(Table {
        title: "A rolling upgrade",
        about: "\
Five processes are replaced in turn, each as soon as the cluster is settled, under calls at a fixed rate. Their 200 shards of 1 MiB live \
only in memory, and take a second to build. *Features* are [versions, preparation and transfers](../building/rollouts.md).

- The *Service* exports only what has changed at the end. The *Keeper* uses `transfers_state`, which encodes and decodes all of its \
state during the pause.
- *Python* is `examples/python/rooms.py` behind `funk proxy`, with 200 WebSockets open. It has `--failover 1`, because its ten \
processes saturate a small machine at the higher rate. The last column counts the WebSockets that ended with code 1012.
- *Failed* includes ambiguous calls. *Lost* counts acknowledged increments that are missing at the end.
- Latencies count from when a call was due, and only during the rollout. *The machine* is the longest time for which a bare thread was \
not run, and *busy* the share of all processors that was in use.",
        head: &["program", "style", "features", "calls a second", "moves per shard", "calls", "failed", "lost", "p99", "slowest", "p99 before", "the machine", "busy", "closed cleanly"],
        rows,
    });
    Ok(())
}
