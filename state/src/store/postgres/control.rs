//! The control record, leases and snapshots. They need no table of their own, so a dump of the state always has its identity.

use std::collections::BTreeMap;

use bytes::Bytes;
use funk::{Epoch, ShardId};
use tokio_postgres::types::Type;

use super::pool::{Checkout, Parameter};
use super::{PostgresStore, column, describe, expand, signed};
use crate::store::control::{
    Control, Inspection, MAX_PAGE_ROWS, Position, Row, SHARD, Snapshot, Swap,
};
use crate::store::{Change, Fence, Pending, StoreError};

const INSPECT: &str = "
    SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint, c.*, f.* FROM
    (SELECT array_agg(key), array_agg(value) FROM {schema}.funk_state WHERE shard = $1) c(keys, contents),
    (SELECT array_agg(shard), array_agg(epoch), array_agg(sequence) FROM {schema}.funk_fence WHERE shard = ANY($2)) f(shards, epochs, sequences)";

/// It fails without the primary key, which pg_restore adds after the data. So no node resumes during that.
const SWAP: &str = "
    WITH created AS (
        INSERT INTO {schema}.funk_state SELECT $1, $2, $4, NULL WHERE $3 IS NULL AND {settings} ON CONFLICT (shard, key) DO NOTHING RETURNING 1),
    updated AS (UPDATE {schema}.funk_state SET value = $4 WHERE (shard, key, value) = ($1, $2, $3) AND {settings} RETURNING 1),
    applied AS (TABLE created UNION ALL TABLE updated),
    changes AS (SELECT * FROM unnest($5, $6, $7, $8) c(shard, key, value, due_ms) WHERE EXISTS (TABLE applied)),
    written AS (
        INSERT INTO {schema}.funk_state SELECT * FROM changes WHERE value IS NOT NULL
        ON CONFLICT (shard, key) DO UPDATE SET value = excluded.value, due_ms = excluded.due_ms),
    deleted AS (DELETE FROM {schema}.funk_state s USING changes c WHERE c.value IS NULL AND (s.shard, s.key) = (c.shard, c.key))
    TABLE applied";

const POSITIONS: &str = "SELECT shard, key FROM {schema}.funk_state WHERE (shard, key) > ($1, $2) AND shard < $3 ORDER BY shard, key LIMIT $4";

/// The timeout outlasts a backup's own, and ends the transaction of a node that hangs. The lock keeps out `TRUNCATE`, which ignores snapshots.
const BEGIN: &str = "
    BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL idle_in_transaction_session_timeout = '5min';
    SELECT FROM {schema}.funk_state LIMIT 1";

/// `length` does not read a large value. 64 is the overhead of `Change::bytes`.
pub(super) const PAGE: &str = "
    SELECT shard, key, value, due_ms FROM (
        SELECT *, sum(length(key) + length(value) + 64) OVER (ORDER BY shard, key ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS earlier
        FROM (SELECT * FROM {schema}.funk_state WHERE (shard, key) > ($1, $2) ORDER BY shard, key LIMIT $3) following) sized
    WHERE coalesce(earlier, 0) < $4 ORDER BY shard, key";

fn array<'a, T: tokio_postgres::types::FromSql<'a>>(
    row: &'a tokio_postgres::Row,
    index: usize,
) -> Result<Vec<T>, StoreError> {
    column(row, index).map(Option::unwrap_or_default)
}

fn position(row: &tokio_postgres::Row) -> Result<Position, StoreError> {
    Ok((
        ShardId(column::<i32>(row, 0)? as u32),
        Bytes::copy_from_slice(column(row, 1)?),
    ))
}

/// A row of the result of [`PAGE`].
pub(super) fn paged_row(row: &tokio_postgres::Row) -> Result<Row, StoreError> {
    let (shard, key) = position(row)?;
    let value = Bytes::copy_from_slice(column(row, 2)?);
    let due_ms = column::<Option<i64>>(row, 3)?.map(|due| due as u64);
    Ok((shard, Change::new(key, Some(value), due_ms)))
}

/// A dump gets other values. A physical replica keeps them, so a failover changes nothing.
/// The limit is a parameter, because a statement without one returns no rows.
const FINGERPRINT: &str = "SELECT concat_ws(' ', system_identifier, (SELECT oid FROM pg_database WHERE datname = current_database()), tableoid)
    FROM pg_control_system(), (SELECT tableoid FROM {schema}.funk_fence LIMIT $1) AS fence";

impl Control for PostgresStore {
    fn fingerprint(&self) -> Pending<'_, Option<u64>> {
        Box::pin(async move {
            // A role may lack the right to call that function.
            let rows = self.query(FINGERPRINT, &[(&1_i64, Type::INT8)]).await;
            let rows = rows.unwrap_or_default();
            let text = rows.first().map(|row| column::<&str>(row, 0)).transpose()?;
            Ok(text.map(|text| xxhash_rust::xxh3::xxh3_64(text.as_bytes())))
        })
    }

    fn prepare<'a>(&'a self, cluster: &'a str, shards: u32, may_create: bool) -> Pending<'a, ()> {
        Box::pin(self.open_tables(cluster, shards, may_create))
    }

    fn inspect<'a>(&'a self, shards: &'a [ShardId]) -> Pending<'a, Inspection> {
        Box::pin(async move {
            let shards: Vec<_> = shards.iter().map(|shard| shard.0 as i32).collect();
            let rows = self
                .query(
                    INSPECT,
                    &[(&(SHARD.0 as i32), Type::INT4), (&shards, Type::INT4_ARRAY)],
                )
                .await?;
            let row = rows.first().ok_or_else(|| {
                StoreError::Unknown("PostgreSQL: an aggregate has no row".to_owned())
            })?;
            let bytes = |index| {
                array(row, index).map(|values| values.into_iter().map(Bytes::copy_from_slice))
            };
            let fences = array::<i64>(row, 4)?.into_iter().zip(array::<i64>(row, 5)?);
            let fences =
                fences.map(|(epoch, sequence)| Fence::new(Epoch(epoch as u64), sequence as u64));
            let fences: BTreeMap<i32, _> = array(row, 3)?.into_iter().zip(fences).collect();
            Ok(Inspection {
                rows: bytes(1)?.zip(bytes(2)?).collect(),
                fences: shards
                    .iter()
                    .map(|shard| fences.get(shard).copied().unwrap_or_default())
                    .collect(),
                now_ms: column::<i64>(row, 0)? as u64,
            })
        })
    }

    fn swap(&self, swap: Swap) -> Pending<'_, bool> {
        Box::pin(async move {
            let columns = swap.rows.iter().map(|(shard, change)| {
                (
                    shard.0 as i32,
                    &change.key[..],
                    change.value.as_deref(),
                    change.due_ms.map(signed),
                )
            });
            let (shards, keys, values, due): (Vec<_>, Vec<_>, Vec<_>, Vec<_>) = columns.collect();
            let parameters: [Parameter<'_>; 8] = [
                (&(SHARD.0 as i32), Type::INT4),
                (&&swap.key[..], Type::BYTEA),
                (&swap.old.as_deref(), Type::BYTEA),
                (&&swap.new[..], Type::BYTEA),
                (&shards, Type::INT4_ARRAY),
                (&keys, Type::BYTEA_ARRAY),
                (&values, Type::BYTEA_ARRAY),
                (&due, Type::INT8_ARRAY),
            ];
            tokio::select! {
                biased;
                rows = self.query(SWAP, &parameters) => Ok(!rows?.is_empty()),
                never = self.unblock("{schema}.funk_state") => match never {},
            }
        })
    }

    fn positions(&self, (shard, key): Position, limit: usize) -> Pending<'_, Vec<Position>> {
        Box::pin(async move {
            let parameters: [Parameter<'_>; 4] = [
                (&(shard.0 as i32), Type::INT4),
                (&&key[..], Type::BYTEA),
                (&(SHARD.0 as i32), Type::INT4),
                (&signed(limit as u64), Type::INT8),
            ];
            self.query(POSITIONS, &parameters)
                .await?
                .iter()
                .map(position)
                .collect()
        })
    }

    fn snapshot(&self) -> Pending<'_, Box<dyn Snapshot>> {
        Box::pin(async move {
            let checkout = self.pool.take().await?;
            let begun = checkout
                .client()
                .batch_execute(&expand(BEGIN, self.schema()))
                .await;
            begun.map_err(|error| StoreError::NotApplied(describe(&error)))?;
            Ok(Box::new(Transaction {
                checkout,
                page: expand(PAGE, self.schema()),
            }) as _)
        })
    }
}

/// Dropping it closes the connection, which ends the transaction.
struct Transaction {
    checkout: Checkout,
    page: String,
}

impl Snapshot for Transaction {
    fn page(&self, (shard, key): Position, bytes: usize) -> Pending<'_, Vec<Row>> {
        Box::pin(async move {
            let parameters: [Parameter<'_>; 4] = [
                (&(shard.0 as i32), Type::INT4),
                (&&key[..], Type::BYTEA),
                (&(MAX_PAGE_ROWS as i64), Type::INT8),
                (&signed(bytes as u64), Type::INT8),
            ];
            let rows = self
                .checkout
                .client()
                .query_typed(&self.page, &parameters)
                .await;
            let rows = rows.map_err(|error| StoreError::NotApplied(describe(&error)))?;
            rows.iter().map(paged_row).collect()
        })
    }
}
