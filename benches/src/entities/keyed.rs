//! Writes with idempotency keys at the highest rate, for longer than their receipts are kept.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use http::{Method, Request};

use super::nodes::Operation;
use super::proxies::{Servers, WRITER};
use super::{IN_FLIGHT, KEYS, turn};
use crate::Failure;
use crate::compare::{Bench, Table};
use crate::folder::Folder;
use crate::processes::free_addresses;
use crate::sidecar::nginx;

const MINUTES: u32 = 15;
const NODES: usize = 3;

pub(crate) async fn run_keyed(bench: &mut Bench) -> Result<(), Failure> {
    if !bench.wants("keyed writes") {
        return Ok(());
    }
    let (folder, app) = (Folder::new("keyed")?, free_addresses(1)[0]);
    let _program = nginx(&folder, app, app, WRITER).await?;
    let proxies = Servers::proxies(bench, &folder, &[app; NODES], "inline").await?;
    let (servers, next) = (proxies.clone(), AtomicU64::new(0));
    let write: Operation = Arc::new(move |lane, key| {
        let (servers, path) = (servers.clone(), format!("/counters/{key}"));
        // Random, as the keys of real clients are.
        let id = xxhash_rust::xxh3::xxh3_128(&next.fetch_add(1, Relaxed).to_le_bytes());
        let request = Request::builder()
            .method(Method::POST)
            .header("idempotency-key", format!("{id:032x}"));
        Box::pin(async move { servers.request(lane, request, &path).await.map(drop) })
    });
    let minute = Duration::from_millis(if bench.is_quick() { 100 } else { 60_000 });
    let mut rows = Vec::new();
    for number in 1..=MINUTES {
        let rate = 1.0 / turn(&write, IN_FLIGHT, KEYS, minute).await?.as_secs_f64();
        let memory = proxies.megabytes()? / NODES as f64;
        let row = vec![
            number.to_string(),
            format!("{rate:.0}/s"),
            format!("{memory:.0} MB"),
        ];
        println!("keyed writes, minute {}", row.join(", "));
        if number == 1 || number % 5 == 0 {
            rows.push(row);
        }
    }
    bench.table(Table {
        title: "Fifteen minutes of keyed writes",
        about: "64 clients write 1,000 keys through three proxies, each request with an `Idempotency-Key`. From the eleventh minute on, \
                receipts also expire. A single failed request fails the benchmark.",
        head: &["minute", "writes", "mean memory of a proxy"],
        rows,
    });
    Ok(())
}
