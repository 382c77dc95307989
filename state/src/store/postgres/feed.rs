//! The feed in PostgreSQL: a commit inserts a record, and a later statement gives it its place (rule H2).

use std::ops::Range;

use bytes::Bytes;
use funk::ShardId;
use tokio_postgres::types::Type;

use super::control::{PAGE, paged_row};
use super::functions::Function;
use super::pool::Parameter;
use super::{COMMIT, PostgresStore, column, expand, signed};
use crate::format::feed::{Boundary, Frame, MAX_RAISE_MS, OVERHEAD_BYTES, sum_of};
use crate::mutants::{Mutant, mutated};
use crate::store::control::{MAX_PAGE_ROWS, Position, Row};
use crate::store::feed::{Bounds, FeedStore, MAX_STEP_RECORDS, MAX_TRIM_BYTES, Stored};
use crate::store::{Batch, Fence, Pending, StoreError};

/// The end of a commit's statement, which [`RECORD`] precedes.
const RESULT: &str = "SELECT shard FROM applied";

/// Its parameters follow those of the commit.
const RECORD: &str = ",
    recorded AS (
        INSERT INTO {schema}.funk_feed (checksum, time_ms, frames)
        SELECT sum(checksum), max(time_ms), string_agg(frame, ''::bytea)
        FROM unnest($9, $10, $11, $12) r(shard, checksum, time_ms, frame) WHERE (shard IN (TABLE applied)) IS TRUE HAVING count(*) > 0) ";

const EXIST: &str = "SELECT to_regclass($1) IS NOT NULL AND to_regclass($1 || '_head') IS NOT NULL";

/// `min` uses the index whatever the statistics say.
const PEEK: &str = "
    SELECT start, next, sum, (SELECT min(id) FROM {schema}.funk_feed WHERE start IS NULL) IS NOT NULL FROM {schema}.funk_feed_head WHERE one = $1";

/// It returns no row if another statement has published since its snapshot. It writes the head even without records (rule H3).
const PUBLISH: &str = "
    WITH head AS (TABLE {schema}.funk_feed_head),
    pending AS (SELECT id, checksum, time_ms, octet_length(frames) + $2 AS size FROM {schema}.funk_feed WHERE start IS NULL ORDER BY id LIMIT $1),
    placed AS (
        SELECT id, size, checksum, head.next + sum(size) OVER earlier AS next, head.sum + sum(checksum) OVER earlier AS sum,
            greatest(max(p.time_ms) OVER earlier, CASE WHEN head.time_ms <= max(p.time_ms) OVER earlier + $3 THEN head.time_ms END) AS time_ms
        FROM pending p, head WINDOW earlier AS (ORDER BY id)),
    moved AS (
        UPDATE {schema}.funk_feed_head h SET (next, sum, time_ms) = (
            SELECT coalesce(max(next), h.next), coalesce(max(sum), h.sum) % 4294967296, coalesce(max(time_ms), h.time_ms) FROM placed)
        WHERE h.next = (SELECT next FROM head) AND {settings} RETURNING start, next, sum),
    published AS (
        UPDATE {schema}.funk_feed f SET start = p.next - p.size, sum = (p.sum - p.checksum) % 4294967296, time_ms = p.time_ms
        FROM placed p WHERE f.id = p.id AND f.id = ANY(ARRAY(SELECT id FROM pending)) AND EXISTS (TABLE moved))
    SELECT *, (SELECT count(*) FROM pending) = $1 FROM moved";

const RECORDS: &str = "SELECT start, sum, time_ms, frames FROM {schema}.funk_feed WHERE start >= $1 AND start < $2 ORDER BY start";

/// The new start is the last boundary within the limits. Without any record there, it is the next record or the end.
const TRIM: &str = "
    WITH head AS (TABLE {schema}.funk_feed_head),
    boundaries AS (
        (SELECT start FROM {schema}.funk_feed WHERE start > (SELECT start FROM head) AND start <= $1 ORDER BY start LIMIT $2)
        UNION ALL SELECT next FROM head WHERE next > start AND next <= $1 ORDER BY 1 LIMIT $2),
    cut AS (SELECT coalesce(max(start) FILTER (WHERE start <= (SELECT start FROM head) + $3), min(start)) AS start FROM boundaries),
    moved AS (UPDATE {schema}.funk_feed_head h SET start = cut.start FROM cut WHERE h.start < cut.start AND {settings} RETURNING h.start),
    deleted AS (DELETE FROM {schema}.funk_feed WHERE start >= (SELECT start FROM head) AND start < (TABLE moved))
    TABLE moved";

pub(super) fn recorded_commit() -> String {
    let writes = COMMIT.strip_suffix(RESULT);
    [
        writes.expect("a commit ends with its result"),
        RECORD,
        RESULT,
    ]
    .concat()
}

fn number(row: &tokio_postgres::Row, index: usize) -> Result<u64, StoreError> {
    Ok(column::<i64>(row, index)? as u64)
}

/// Reads an offset and the sum that follows it.
fn boundary(row: &tokio_postgres::Row, index: usize) -> Result<Boundary, StoreError> {
    Ok(Boundary {
        offset: number(row, index)?,
        sum: number(row, index + 1)? as u32,
    })
}

fn bounds(row: &tokio_postgres::Row) -> Result<Bounds, StoreError> {
    Ok(Bounds {
        start: number(row, 0)?,
        end: boundary(row, 1)?,
        has_more: column(row, 3)?,
    })
}

impl PostgresStore {
    /// Runs the statement of a commit. If batches have stamps, the same statement records those that it applies (rule H1).
    pub(super) async fn fenced_and_recorded(
        &self,
        fences: &[(ShardId, Fence)],
        changes: &[Parameter<'_>],
        batches: &[Batch],
    ) -> Result<Vec<bool>, StoreError> {
        let columns = batches.iter().filter_map(Frame::of).map(|frame| {
            let mut bytes = Vec::new();
            frame.append_to(&mut bytes);
            (
                frame.shard.0 as i32,
                i64::from(sum_of(&bytes)),
                signed(frame.time_ms()),
                bytes,
            )
        });
        let (shards, checksums, times, frames): (Vec<_>, Vec<_>, Vec<_>, Vec<_>) =
            columns.collect();
        if frames.is_empty() {
            return self.fenced(Some(Function::Commit), fences, changes).await;
        }
        let own: [Parameter<'_>; 4] = [
            (&shards, Type::INT4_ARRAY),
            (&checksums, Type::INT8_ARRAY),
            (&times, Type::INT8_ARRAY),
            (&frames, Type::BYTEA_ARRAY),
        ];
        let parameters = [changes, &own].concat();
        self.fenced(Some(Function::RecordedCommit), fences, &parameters)
            .await
    }

    /// Runs a statement that locks the head, and returns its row.
    async fn move_head(
        &self,
        sql: &str,
        numbers: [u64; 3],
    ) -> Result<Option<tokio_postgres::Row>, StoreError> {
        let numbers = numbers.map(signed);
        let parameters = numbers
            .each_ref()
            .map(|number| -> Parameter<'_> { (number, Type::INT8) });
        tokio::select! {
            biased;
            rows = self.query(sql, &parameters) => Ok(rows?.pop()),
            never = self.unblock("{schema}.funk_feed_head") => match never {},
        }
    }
}

impl FeedStore for PostgresStore {
    fn create(&self) -> Pending<'_, ()> {
        Box::pin(async {
            let table = expand("{schema}.funk_feed", self.schema());
            let found = self.query(EXIST, &[(&table, Type::TEXT)]).await?.pop();
            if found.map(|row| column(&row, 0)).transpose()? == Some(true) {
                return Ok(());
            }
            let closed = || StoreError::NotApplied("the store is not open yet".to_owned());
            self.create(self.schema().ok_or_else(closed)?, include_str!("feed.sql"))
                .await
        })
    }

    fn peek(&self) -> Pending<'_, Bounds> {
        Box::pin(async {
            let empty = || {
                StoreError::NotApplied(
                    "PostgreSQL: funk_feed_head is empty; drop it to begin a new feed".to_owned(),
                )
            };
            bounds(
                &self
                    .query(PEEK, &[(&true, Type::BOOL)])
                    .await?
                    .pop()
                    .ok_or_else(empty)?,
            )
        })
    }

    fn publish(&self) -> Pending<'_, Bounds> {
        Box::pin(async {
            let sql = match mutated(Mutant::FeedFollowsSerial) {
                true => &PUBLISH.replace(
                    "start IS NULL",
                    "id > (SELECT coalesce(max(id), 0) FROM {schema}.funk_feed WHERE start >= 0)",
                ),
                false => PUBLISH,
            };
            match self
                .move_head(sql, [MAX_STEP_RECORDS as u64, OVERHEAD_BYTES, MAX_RAISE_MS])
                .await?
            {
                Some(row) => bounds(&row),
                None => Ok(Bounds {
                    has_more: true,
                    ..self.peek().await?
                }),
            }
        })
    }

    fn records(&self, offsets: Range<u64>) -> Pending<'_, Vec<Stored>> {
        Box::pin(async move {
            let [start, end] = [offsets.start, offsets.end].map(signed);
            let rows = self
                .query(RECORDS, &[(&start, Type::INT8), (&end, Type::INT8)])
                .await?;
            let stored = |row| {
                Ok(Stored {
                    start: boundary(row, 0)?,
                    time_ms: number(row, 2)?,
                    bytes: Bytes::copy_from_slice(column(row, 3)?),
                })
            };
            rows.iter().map(stored).collect()
        })
    }

    fn trim(&self, until: u64) -> Pending<'_, bool> {
        Box::pin(async move {
            Ok(self
                .move_head(TRIM, [until, MAX_STEP_RECORDS as u64, MAX_TRIM_BYTES])
                .await?
                .is_some())
        })
    }

    fn rows(&self, (shard, key): Position, bytes: usize) -> Pending<'_, Vec<Row>> {
        Box::pin(async move {
            let parameters: [Parameter<'_>; 4] = [
                (&(shard.0 as i32), Type::INT4),
                (&&key[..], Type::BYTEA),
                (&(MAX_PAGE_ROWS as i64), Type::INT8),
                (&signed(bytes as u64), Type::INT8),
            ];
            self.query(PAGE, &parameters)
                .await?
                .iter()
                .map(paged_row)
                .collect()
        })
    }
}
