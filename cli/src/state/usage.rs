//! `funk state usage`: what takes the space of the store.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use funk::ShardId;
use funk_state::EntityClient;
use funk_state::internal::{KeyUsage, Space, Usage};
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::HumanBytes;
use serde::Serialize;

use crate::failure::Failure;

#[derive(Default, Serialize)]
struct Sum {
    keys: u64,
    #[serde(flatten)]
    space: Space,
}

#[derive(Default, Serialize)]
struct Report {
    total: Sum,
    kinds: BTreeMap<String, Sum>,
    largest: Vec<KeyUsage>,
    deleted_bytes: u64,
    index_bytes: u64,
}

impl Report {
    fn add(&mut self, shard: Usage, top: usize) {
        for key in &shard.keys {
            let kind = self.kinds.entry(key.entity.kind.clone()).or_default();
            for sum in [kind, &mut self.total] {
                sum.keys += 1;
                sum.space += key.space;
            }
        }
        self.deleted_bytes += shard.deleted_bytes;
        self.index_bytes += shard.index_bytes;
        self.largest.extend(shard.keys);
        self.largest.sort_by_key(|key| Reverse(key.space.total()));
        self.largest.truncate(top);
    }

    fn text(&self) -> Vec<String> {
        let row = |cells: [String; 5], name: &str| {
            let cells = cells.map(|cell| format!("{cell:>11}  "));
            format!("{}{name}", cells.concat())
        };
        let heading = |name| {
            let cells = ["TOTAL", "STATES", "ROWS", "MESSAGES", "RECEIPTS"];
            row(cells.map(str::to_owned), name)
        };
        let sizes = |space: &Space, name: &str| {
            let cells = [
                space.total(),
                space.state_bytes,
                space.row_bytes,
                space.message_bytes,
                space.receipt_bytes,
            ];
            row(cells.map(|bytes| HumanBytes(bytes).to_string()), name)
        };
        let sum = |name: &str, sum: &Sum| sizes(&sum.space, &format!("{name} ({} keys)", sum.keys));
        let mut text = vec![heading("KIND")];
        text.extend(self.kinds.iter().map(|(name, kind)| sum(name, kind)));
        text.push(sum("all kinds", &self.total));
        if !self.largest.is_empty() {
            text.extend([String::new(), heading("LARGEST KEYS")]);
        }
        for key in &self.largest {
            text.push(sizes(&key.space, &super::kind_and_key(&key.entity)));
        }
        if self.index_bytes > 0 {
            let indexes = HumanBytes(self.index_bytes);
            text.push(String::new());
            text.push(crate::hints::complete(&format!(
                "{indexes} of listings and indexes; see `funk state indexes`"
            )));
        }
        if self.deleted_bytes > 0 {
            let deleted = HumanBytes(self.deleted_bytes);
            text.push(String::new());
            text.push(format!("{deleted} of deleted rows are still being removed"));
        }
        text
    }
}

pub(super) async fn print(
    entities: &EntityClient,
    shards: u32,
    top: usize,
    json: bool,
) -> Result<u8, Failure> {
    let bar = super::progress(Some(shards.into()), "{wide_bar} {pos} of {len} shards");
    let mut measured = stream::iter(0..shards)
        .map(|shard| entities.usage(ShardId(shard)))
        .buffered(super::shards::IN_FLIGHT);
    let mut report = Report::default();
    while let Some(shard) = measured.try_next().await.map_err(Failure::error)? {
        report.add(shard, top);
        bar.inc(1);
    }
    bar.finish_and_clear();
    crate::write_out(match json {
        true => vec![crate::output::json(&report)],
        false => report.text(),
    })
}
