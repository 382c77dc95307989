//! A rolling upgrade of five processes under load, with and without versions, preparation and transfers.

mod callers;
mod fleet;
mod keeper;

use std::path::PathBuf;
use std::time::Duration;

pub(crate) use keeper::KeeperArgs;
use tokio::sync::oneshot;

use crate::Failure;
use crate::compare::{Bench, Table};
use crate::measure::machine::Ticker;
use crate::processes::program;
use callers::Callers;
use fleet::Fleet;

const NODES: usize = 5;
const SHARDS: usize = 200;

#[derive(Clone, Copy)]
struct Case {
    is_proxy: bool,
    has_surge: bool,
    has_features: bool,
}

impl Case {
    fn words(self) -> [&'static str; 3] {
        [
            if self.is_proxy { "Python" } else { "Rust" },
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
        let client = (!self.is_proxy).then(|| fleet.client.clone());
        let callers = Callers::new(client, fleet.ready.subscribe());
        // The first calls wait for the shards to be built.
        callers.read_all().await?;
        let (stop, stopped) = oneshot::channel::<()>();
        let (ticker, load) = (Ticker::start(), tokio::spawn(callers.run(stopped)));
        let moves = fleet.roll().await?;
        drop(stop);
        let (stall, seen) = (ticker.longest(), load.await??);
        fleet.client.close().await;

        let calls = seen.latencies.len();
        let millis = |time: Duration| format!("{} ms", time.as_millis());
        let mut row = self.words().map(str::to_owned).to_vec();
        row.extend([
            format!("{moves:.2}"),
            calls.to_string(),
            seen.failed.to_string(),
            seen.lost.to_string(),
        ]);
        row.extend(
            [
                seen.latencies[calls * 99 / 100],
                seen.latencies[calls - 1],
                stall,
            ]
            .map(millis),
        );
        row.push(match seen.closed {
            [clean, other] if self.is_proxy => format!("{clean} of {}", clean + other),
            _ => "-".to_owned(),
        });
        Ok(row)
    }
}

pub(crate) async fn run(bench: &mut Bench) -> Result<(), Failure> {
    let cases = (0..8).map(|bits| Case {
        is_proxy: bits & 4 != 0,
        has_surge: bits & 2 != 0,
        has_features: bits & 1 == 0,
    });
    let is_wanted = |case: &Case| {
        bench.wants(&format!("rollout {}", case.words().join(" ")))
            && (!bench.is_quick() || case.has_features && !case.has_surge)
    };
    let mut rows = Vec::new();
    for case in cases.filter(is_wanted) {
        rows.push(case.measure(program().await?).await?);
        println!("rollout: {}", rows[rows.len() - 1].join(" | "));
    }
    bench.table(Table {
        title: "A rolling upgrade",
        about: "\
Five processes are replaced in turn, each as soon as the cluster is settled, under 1,000 calls a second. Their 200 shards of 1 MiB live \
only in memory, and take a second to build. *Rust* is a `Keeper`. *Python* is `examples/python/rooms.py` behind `funk proxy`, with 200 \
WebSockets open. *Features* are [versions, preparation and transfers](rollouts.md). *Failed* includes ambiguous calls, and *lost* counts \
acknowledged increments that are missing at the end. Latencies count from when a call was due. *The machine* is the longest time for \
which a bare thread was not run. The last column counts the WebSockets that ended with code 1012.",
        head: &["program", "style", "features", "moves per shard", "calls", "failed", "lost", "p99", "slowest", "the machine", "closed cleanly"],
        rows,
    });
    Ok(())
}
