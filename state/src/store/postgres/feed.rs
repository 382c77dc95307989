//! The feed in PostgreSQL: a commit inserts a record, and a later statement gives it its place (rule H2).

use std::ops::Range;

use bytes::Bytes;
use funk::ShardId;
use funk::internal::lock;
use tokio_postgres::types::Type;

use super::control::{PAGE, paged_row};
use super::floor::{Floor, Observation, Published};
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

/// Its parameters follow those of the commit. The cast fails the commit if its serial number is too low (rule H11).
const RECORD: &str = ",
    recorded AS (
        INSERT INTO {schema}.funk_feed (checksum, time_ms, frames)
        SELECT sum(checksum), max(time_ms), string_agg(frame, ''::bytea)
        FROM unnest($9, $10, $11, $12) r(shard, checksum, time_ms, frame) WHERE (shard IN (TABLE applied)) IS TRUE HAVING count(*) > 0
        RETURNING (CASE WHEN id < (SELECT id FROM {schema}.funk_feed ORDER BY id DESC LIMIT 1) THEN 'funk_feed_id_seq is behind at ' || id END)::int) ";

const EXIST: &str = "SELECT to_regclass($1) IS NOT NULL AND to_regclass($1 || '_head') IS NOT NULL";

/// Begins a statement whose first five parameters are the [`Hints`]. `floor` has no row if its anchor is gone (rule H12).
const HINTED: &str = "
    WITH head AS (
        SELECT *, ctid AS address FROM {schema}.funk_feed_head WHERE ctid = $1::tid
        UNION ALL SELECT *, ctid FROM {schema}.funk_feed_head LIMIT 1),
    floor AS (SELECT $2 FROM {schema}.funk_feed WHERE (id, start, sum) = ($3, $4, $5)),";

/// `min` and `max` use the index whatever the statistics say. The locks are listed only while a number has yet to settle.
const PEEK: &str = "
    pending AS (SELECT min(id) AS id FROM {schema}.funk_feed WHERE start IS NULL AND id > coalesce((TABLE floor), 0))
    SELECT head.start, head.next, head.sum, pending.id IS NOT NULL, address::text, EXISTS (TABLE floor), pending.id, last.id, last.start, last.sum,
        CASE WHEN last.id <> $6 THEN ARRAY(SELECT virtualtransaction FROM pg_locks WHERE relation = to_regclass($7) AND mode = 'RowExclusiveLock') END
    FROM head, pending LEFT JOIN {schema}.funk_feed last ON last.start = (SELECT max(start) FROM {schema}.funk_feed)";

/// It returns no row if another statement has published since its snapshot. It writes the head even without records (rule H3).
const PUBLISH: &str = "
    pending AS (
        SELECT id, checksum, time_ms, octet_length(frames) + $7 AS size FROM {schema}.funk_feed
        WHERE start IS NULL AND id > coalesce((TABLE floor), 0) ORDER BY id LIMIT $6),
    placed AS (
        SELECT id, size, checksum, head.next + sum(size) OVER earlier AS next, head.sum + sum(checksum) OVER earlier AS sum,
            greatest(max(p.time_ms) OVER earlier, CASE WHEN head.time_ms <= max(p.time_ms) OVER earlier + $8 THEN head.time_ms END) AS time_ms
        FROM pending p, head WINDOW earlier AS (ORDER BY id)),
    moved AS (
        UPDATE {schema}.funk_feed_head h SET (next, sum, time_ms) = (
            SELECT coalesce(max(next), h.next), coalesce(max(sum), h.sum) % 4294967296, coalesce(max(time_ms), h.time_ms) FROM placed)
        WHERE h.ctid = (SELECT address FROM head) AND h.next = (SELECT next FROM head) AND {settings} RETURNING start, next, sum, ctid AS address),
    published AS (
        UPDATE {schema}.funk_feed f SET start = p.next - p.size, sum = (p.sum - p.checksum) % 4294967296, time_ms = p.time_ms
        FROM placed p WHERE f.id = p.id AND f.id = ANY(ARRAY(SELECT id FROM pending)) AND EXISTS (TABLE moved))
    SELECT start, next, sum, (SELECT count(*) FROM pending) = $6, address::text FROM moved";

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

/// What lets a statement skip the old versions of rows, which PostgreSQL keeps during a long snapshot (rule H12).
#[derive(Clone, Default)]
pub(super) struct Hints {
    /// The `ctid` at which the head was seen last.
    head_address: Option<String>,
    floor: Floor,
}

impl Hints {
    fn parameters(&self) -> [Parameter<'_>; 5] {
        let anchor = &self.floor.anchor;
        [
            (&self.head_address, Type::TEXT),
            (&self.floor.published, Type::INT8),
            (&anchor.id, Type::INT8),
            (&anchor.start, Type::INT8),
            (&anchor.sum, Type::INT8),
        ]
    }
}

fn hinted(sql: &str) -> String {
    match mutated(Mutant::FloorOutlivesRecords) {
        true => HINTED.replace("WHERE (id, start, sum) = ($3, $4, $5)", "LIMIT 1") + sql,
        false => [HINTED, sql].concat(),
    }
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

/// Reads the columns of [`PEEK`] that follow the bounds and the address.
fn observation(row: &tokio_postgres::Row) -> Result<Observation, StoreError> {
    let last = match column(row, 7)? {
        Some(id) => Some(Published {
            id,
            start: column(row, 8)?,
            sum: column(row, 9)?,
        }),
        None => None,
    };
    Ok(Observation {
        has_anchor: column(row, 5)?,
        first_unpublished: column(row, 6)?,
        last,
        writers: column(row, 10)?,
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

    /// Runs a statement that locks the head, and returns its row. The `numbers` follow the `hints` as parameters.
    async fn move_head(
        &self,
        sql: &str,
        hints: &[Parameter<'_>],
        numbers: [u64; 3],
    ) -> Result<Option<tokio_postgres::Row>, StoreError> {
        let numbers = numbers.map(signed);
        let parameters = numbers
            .each_ref()
            .map(|number| -> Parameter<'_> { (number, Type::INT8) });
        let parameters = [hints, &parameters].concat();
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
            let hints = lock(&self.feed_hints).clone();
            let table = expand("{schema}.funk_feed", self.schema());
            let own: [Parameter<'_>; 2] =
                [(&hints.floor.settled, Type::INT8), (&table, Type::TEXT)];
            let parameters = [&hints.parameters()[..], &own].concat();
            let row = self.query(&hinted(PEEK), &parameters).await?.pop();
            let row = row.ok_or_else(empty)?;
            // Each floor is valid by itself, so it does not matter which of two concurrent ones stays.
            *lock(&self.feed_hints) = Hints {
                head_address: column(&row, 4)?,
                floor: hints.floor.after(observation(&row)?),
            };
            bounds(&row)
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
            let hints = lock(&self.feed_hints).clone();
            let limits = [MAX_STEP_RECORDS as u64, OVERHEAD_BYTES, MAX_RAISE_MS];
            match self
                .move_head(&hinted(sql), &hints.parameters(), limits)
                .await?
            {
                Some(row) => {
                    lock(&self.feed_hints).head_address = column(&row, 4)?;
                    bounds(&row)
                }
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
                .move_head(TRIM, &[], [until, MAX_STEP_RECORDS as u64, MAX_TRIM_BYTES])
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
