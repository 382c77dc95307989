//! A whole table inside a raft snapshot, as nodes without a file write it.
//!
//! It is the postcard encoding of a map from each shard to its fence and its rows. Those are a map from the key to the value and its time.

use std::io::{self, Write};

use bytes::Bytes;
use funk::ShardId;
use serde::Serialize;

use super::{Table, keys};
use crate::store::{Change, Fence};

fn put(out: &mut dyn Write, value: &impl Serialize) -> io::Result<()> {
    postcard::to_io(value, out)
        .map(drop)
        .map_err(io::Error::other)
}

impl Table {
    /// Returns a function that encodes the table as it is now.
    pub(in crate::store) fn encoder(&self) -> impl Fn(&mut dyn Write) -> io::Result<()> + use<> {
        let (fences, view) = (self.fences.clone(), self.view());
        move |out| {
            put(out, &fences.len())?;
            for (shard, fence) in &fences {
                let range = keys::rows_of(*shard);
                let count = view.read(&range, false, |rows| rows.count())?;
                put(out, &(shard, fence, count))?;
                view.read(&range, false, |rows| {
                    for (key, value) in rows {
                        let (_, key) = keys::parse_row(&key).expect("it is among the rows");
                        put(out, &(key, value.bytes, value.due_ms))?;
                    }
                    io::Result::Ok(())
                })??;
            }
            Ok(())
        }
    }

    pub(in crate::store) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut table = Self::default();
        let (shards, mut rest) = postcard::take_from_bytes::<usize>(bytes).ok()?;
        for _ in 0..shards {
            let (shard, fence, rows): (ShardId, Fence, usize);
            ((shard, fence, rows), rest) = postcard::take_from_bytes(rest).ok()?;
            if table.fences.contains_key(&shard) {
                return None;
            }
            table.set_fence(shard, fence);
            for _ in 0..rows {
                let (key, value, due_ms): (Bytes, Bytes, Option<u64>);
                ((key, value, due_ms), rest) = postcard::take_from_bytes(rest).ok()?;
                let row = keys::row(shard, &key);
                let old = table.top.get(&row).flatten();
                table.replace(shard, &Change::new(key, Some(value), due_ms), row, old);
            }
        }
        rest.is_empty().then_some(table)
    }
}
