//! [`Pages`]: reads a snapshot as the rows of a backup (rule E36).

use std::collections::VecDeque;
use std::sync::Mutex;

use funk::internal::lock;

use crate::format::periods::portable;
use crate::store::StoreError;
use crate::store::control::{Position, Row, SHARD, Snapshot};

/// A reader needs only the last. The others cover its repeated and abandoned requests.
const MAX_ENDS: usize = 64;

#[derive(Default)]
pub(super) struct Pages {
    /// The last row of each page, latest first: as the reader has got it, and as the store has it.
    ends: Mutex<VecDeque<(Position, Position)>>,
}

impl Pages {
    /// `after` is the last row of the previous page. No rows: the backup is complete.
    pub(super) async fn read(
        &self,
        snapshot: &dyn Snapshot,
        mut after: Position,
        bytes: usize,
    ) -> Result<Vec<Row>, StoreError> {
        if let Some((_, stored)) = lock(&self.ends).iter().find(|(sent, _)| *sent == after) {
            after = stored.clone();
        }
        let position = |(shard, row): &Row| (*shard, row.key.clone());
        loop {
            let mut stored = snapshot.page(after, bytes).await?;
            stored.retain(|(shard, _)| *shard != SHARD);
            let Some(last) = stored.last() else {
                return Ok(Vec::new());
            };
            after = position(last);
            let rows = stored
                .into_iter()
                .filter_map(|(shard, row)| Some((shard, portable(row)?)));
            let rows = Vec::from_iter(rows);
            if let Some(last) = rows.last() {
                let mut ends = lock(&self.ends);
                ends.retain(|(_, stored)| *stored != after);
                ends.push_front((position(last), after));
                ends.truncate(MAX_ENDS);
                return Ok(rows);
            }
        }
    }
}
