//! The PostgreSQL store. Every request is one unnamed statement and leaves no session state, so it works through PgBouncer.

mod cancel;
mod connect;
mod control;
mod feed;
pub(crate) mod files;
mod floor;
mod functions;
mod pool;
mod renumber;
mod scan;
pub(crate) mod settings;
mod tables;
mod tls;
mod url;
mod verifier;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use funk::ShardId;
use funk::runtime::Environment;
use tokio_postgres::Row;
use tokio_postgres::error::DbError;
use tokio_postgres::types::Type;

use super::control::Control;
use super::{Batch, DueScan, Fence, Pending, Scan, Scanned, Store, StoreError};
use crate::types::error::Error;
use connect::Connector;
use functions::{Function, Functions};
use pool::{Parameter, Pool};
use settings::Settings;

/// Follows the name of what is missing in an error.
const VANISHED: &str =
    "has vanished, or this is another database; correct the URL or restore the database";

/// How long a claim or commit waits before it looks for a suspended session in its way.
const UNBLOCK_INTERVAL: Duration = Duration::from_millis(250);

/// A condition that is always true. It overrides defaults for the current transaction only, because behind PgBouncer the session is
/// shared. The advisory lock conflicts with nothing, and marks the backend as ours for `UNBLOCK`.
const WRITE_SETTINGS: &str = "(SELECT concat(
    set_config('synchronous_commit', CASE current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END, true),
    set_config('lock_timeout', '0', true), set_config('client_min_messages', 'warning', true),
    pg_advisory_xact_lock_shared(1718972011, 1)) <> '')";

/// Rows are locked in the order of their shards, here and in `COMMIT`, so the two cannot deadlock.
const CLAIM: &str = "
    INSERT INTO {schema}.funk_fence AS f SELECT * FROM unnest($1, $2, $3) c(shard, epoch, sequence) WHERE {settings} ORDER BY shard
    ON CONFLICT (shard) DO UPDATE SET epoch = excluded.epoch, sequence = excluded.sequence
        WHERE (f.epoch, f.sequence) <= (excluded.epoch, excluded.sequence)
    RETURNING shard";

/// The fence is checked under a row lock that conflicts with a claim. `EXISTS` or `FOR KEY SHARE` would let a former owner's write land
/// after the new owner's load.
///
/// [`functions`] explains the joins. `IS TRUE` makes the planner hash the shards, whatever number of them it expects.
const COMMIT: &str = "
    WITH locked AS (
        SELECT f.shard FROM unnest($1, $2, $3) b(shard, epoch, sequence)
        JOIN {schema}.funk_fence f ON f.shard = ANY(ARRAY[b.shard]) AND (f.epoch, f.sequence) = (b.epoch, b.sequence)
        WHERE {settings} ORDER BY b.shard FOR NO KEY UPDATE OF f),
    applied AS (
        UPDATE {schema}.funk_fence f SET sequence = sequence + 1 FROM locked WHERE f.shard = ANY(ARRAY[locked.shard]) RETURNING f.shard),
    changes AS (
        SELECT shard, key, value, due_ms FROM unnest($4, $5, $6, $7, $8) c(shard, key, value, due_ms, batch)
        WHERE (batch IN (TABLE applied)) IS TRUE),
    written AS (
        INSERT INTO {schema}.funk_state SELECT * FROM changes WHERE value IS NOT NULL
        ON CONFLICT (shard, key) DO UPDATE SET value = excluded.value, due_ms = excluded.due_ms),
    deleted AS (
        DELETE FROM {schema}.funk_state s USING changes c
        WHERE c.value IS NULL AND s.shard = ANY(ARRAY[c.shard]) AND s.key = c.key)
    SELECT shard FROM applied";

const LOAD: &str = "
    SELECT (SELECT value FROM {schema}.funk_state s WHERE (s.shard, s.key) = (k.shard, k.key))
    FROM unnest($1, $2) WITH ORDINALITY k(shard, key, position) ORDER BY position";

const DUE: &str = "SELECT due_ms, shard, key FROM {schema}.funk_state WHERE due_ms <= $2 AND shard = ANY($1) ORDER BY due_ms LIMIT $3";

const DUE_AMONG: &str = "
    SELECT due_ms, shard, key FROM {schema}.funk_state
    WHERE due_ms BETWEEN $2 AND $3 AND shard = ANY($1) AND substr(key, 1, 1) = ANY($4) ORDER BY due_ms {order} LIMIT $5";

const LIST: &str =
    "SELECT key FROM {schema}.funk_state WHERE shard = $1 AND key > $2 ORDER BY key LIMIT $3";

/// A client that is suspended between the end of a statement and its `Sync` keeps its row locks, and no timeout before PostgreSQL 17
/// ends that. Ending the session is safe: its commit had not been acknowledged.
///
/// Nodes of release f53d3f0 take no advisory lock, and are recognised by their statements.
const UNBLOCK: &str = "
    SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE usename = current_user AND datname = current_database() AND wait_event_type = 'Client'
        AND (pid IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND (classid, objid, objsubid) = (1718972011, 1, 2))
            OR query ~ '(SELECT shard FROM funk_fence JOIN|INSERT INTO funk_fence AS f SELECT [*] FROM) unnest[(][$]1')
        AND pid IN (SELECT pid FROM pg_locks WHERE relation = to_regclass($1) AND mode = 'RowExclusiveLock')
        AND pid IN (SELECT unnest(pg_blocking_pids(pid)) FROM pg_stat_activity WHERE wait_event_type = 'Lock')";

/// Keeps entities in PostgreSQL. See [`EntitiesBuilder::store_url`](crate::EntitiesBuilder::store_url).
pub struct PostgresStore {
    pool: Arc<Pool>,
    /// The parameter `schema`.
    configured_schema: Option<String>,
    /// Where the tables were when the store was first opened. From then on they are not looked up.
    opened_schema: OnceLock<String>,
    functions: Functions,
    feed_hints: std::sync::Mutex<feed::Hints>,
}

impl fmt::Debug for PostgresStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PostgresStore")
    }
}

impl PostgresStore {
    /// Creates a store for a URL such as `postgres://user:password@host/database?sslmode=verify-full`. Connects on first use.
    ///
    /// As in psql, the `PG*` environment variables and libpq's files supply what the URL omits. The parameter `schema` selects the
    /// schema of the tables. Without `sslmode`, a server beyond this machine needs TLS and a trusted certificate. `docs/operating/postgresql.md` has the details.
    ///
    /// # Errors
    ///
    /// If a setting is invalid or unsupported, or a certificate or key cannot be read. The error never contains the URL.
    pub fn new(url: &str) -> Result<Self, Error> {
        let variables = |name: &str| {
            let value: std::ffi::OsString = match name {
                "HOME" => std::env::home_dir()?.into(),
                _ => std::env::var_os(name)?,
            };
            Some(value.to_string_lossy().into_owned())
        };
        let settings = Settings::new(url, &variables)?;
        settings.tls.connector(false)?;
        Ok(Self {
            configured_schema: settings.schema.clone(),
            opened_schema: OnceLock::new(),
            functions: Functions::default(),
            feed_hints: Default::default(),
            pool: Pool::new(Connector::new(settings)),
        })
    }

    fn schema(&self) -> Option<&str> {
        self.opened_schema
            .get()
            .or(self.configured_schema.as_ref())
            .map(String::as_str)
    }

    async fn query(
        &self,
        template: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, StoreError> {
        // Without a schema, the search path could lead to another cluster's tables.
        let unopened =
            || StoreError::NotApplied("PostgreSQL: the store is not open yet".to_owned());
        let schema = self.schema().ok_or_else(unopened)?;
        self.pool
            .query(&expand(template, Some(schema)), parameters)
            .await
    }

    /// Runs a commit, or without one a claim. Both lock fences, and return the shards for which they succeeded.
    async fn fenced(
        &self,
        commit: Option<Function>,
        fences: &[(ShardId, Fence)],
        more: &[Parameter<'_>],
    ) -> Result<Vec<bool>, StoreError> {
        let shards: Vec<_> = fences.iter().map(|(shard, _)| shard.0 as i32).collect();
        let epochs: Vec<_> = fences
            .iter()
            .map(|(_, fence)| signed(fence.epoch.0))
            .collect();
        let sequences: Vec<_> = fences
            .iter()
            .map(|(_, fence)| signed(fence.sequence))
            .collect();
        let own: [Parameter<'_>; 3] = [
            (&shards, Type::INT4_ARRAY),
            (&epochs, Type::INT8_ARRAY),
            (&sequences, Type::INT8_ARRAY),
        ];
        let parameters = [&own, more].concat();
        let rows = async {
            match commit {
                Some(commit) => self.call(commit, || commit.statement(), &parameters).await,
                None => self.query(CLAIM, &parameters).await,
            }
        };
        let rows = tokio::select! {
            biased;
            rows = rows => rows?,
            never = self.unblock("{schema}.funk_fence") => match never {},
        };
        let succeeded: BTreeSet<i32> = rows
            .iter()
            .map(|row| column(row, 0))
            .collect::<Result<_, _>>()?;
        Ok(shards
            .iter()
            .map(|shard| succeeded.contains(shard))
            .collect())
    }

    async fn unblock(&self, table: &str) -> Infallible {
        loop {
            Environment::current().sleep(UNBLOCK_INTERVAL).await;
            let table = expand(table, self.schema());
            if let Err(error) = self.query(UNBLOCK, &[(&table, Type::TEXT)]).await {
                tracing::debug!(%error, "sessions that block a fence could not be ended");
            }
        }
    }
}

fn quoted(identifier: &str) -> String {
    format!("\"{}\"", identifier.replace('"', "\"\""))
}

fn expand(template: &str, schema: Option<&str>) -> String {
    let prefix = schema.map_or_else(String::new, |schema| quoted(schema) + ".");
    template
        .replace("{settings}", WRITE_SETTINGS)
        .replace("{schema}.", &prefix)
}

fn signed(number: u64) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

fn column<'a, T: tokio_postgres::types::FromSql<'a>>(
    row: &'a Row,
    index: usize,
) -> Result<T, StoreError> {
    row.try_get(index)
        .map_err(|error| StoreError::Unknown(describe(&error)))
}

fn due_row(row: &Row) -> Result<(u64, ShardId, Bytes), StoreError> {
    let (due_ms, shard): (i64, i32) = (column(row, 0)?, column(row, 1)?);
    let key = Bytes::copy_from_slice(column(row, 2)?);
    Ok((due_ms as u64, ShardId(shard as u32), key))
}

/// The error with its causes: tokio-postgres says only "db error".
fn causes(error: &(dyn std::error::Error + 'static)) -> String {
    // A detail may quote a row, and this text appears on ports without a login. The server's log has it.
    let text = |cause: &(dyn std::error::Error + 'static)| match cause.downcast_ref::<DbError>() {
        Some(error) => {
            let hint = error.hint().map(|hint| format!("\nHINT: {hint}"));
            let (severity, code, message) =
                (error.severity(), error.code().code(), error.message());
            format!("{severity} {code}: {message}{}", hint.unwrap_or_default())
        }
        None => cause.to_string(),
    };
    let causes = std::iter::successors(Some(error), |error| error.source());
    let causes: Vec<_> = causes.map(text).collect();
    causes.join(": ")
}

fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    format!("PostgreSQL: {}", causes(error))
}

impl Store for PostgresStore {
    fn open<'a>(&'a self, cluster: &'a str, shards: u32) -> Pending<'a, ()> {
        Box::pin(self.open_tables(cluster, shards, self.opened_schema.get().is_none()))
    }

    fn control(&self) -> Option<&dyn Control> {
        Some(self)
    }

    fn claim<'a>(&'a self, claims: &'a [(ShardId, Fence)]) -> Pending<'a, Vec<bool>> {
        Box::pin(self.fenced(None, claims, &[]))
    }

    fn commit<'a>(&'a self, batches: &'a [Batch]) -> Pending<'a, Vec<bool>> {
        Box::pin(async move {
            let fences: Vec<_> = batches
                .iter()
                .map(|batch| (batch.shard, batch.fence))
                .collect();
            let (mut shards, mut keys, mut values, mut due) =
                (Vec::new(), Vec::new(), Vec::new(), Vec::new());
            let mut origins = Vec::new();
            for batch in batches {
                for (shard, change) in batch.writes() {
                    origins.push(batch.shard.0 as i32);
                    shards.push(shard.0 as i32);
                    keys.push(&change.key[..]);
                    values.push(change.value.as_deref());
                    due.push(change.due_ms.map(signed));
                }
            }
            let changes: [Parameter<'_>; 5] = [
                (&shards, Type::INT4_ARRAY),
                (&keys, Type::BYTEA_ARRAY),
                (&values, Type::BYTEA_ARRAY),
                (&due, Type::INT8_ARRAY),
                (&origins, Type::INT4_ARRAY),
            ];
            self.renumbering(|| self.fenced_and_recorded(&fences, &changes, batches))
                .await
        })
    }

    fn load<'a>(&'a self, keys: &'a [(ShardId, Bytes)]) -> Pending<'a, Vec<Option<Bytes>>> {
        Box::pin(async move {
            let (shards, keys): (Vec<_>, Vec<_>) = keys
                .iter()
                .map(|(shard, key)| (shard.0 as i32, &key[..]))
                .unzip();
            let rows = self
                .call(
                    Function::Load,
                    || LOAD.to_owned(),
                    &[(&shards, Type::INT4_ARRAY), (&keys, Type::BYTEA_ARRAY)],
                )
                .await?;
            let value = |row| Ok(column::<Option<&[u8]>>(row, 0)?.map(Bytes::copy_from_slice));
            rows.iter().map(value).collect()
        })
    }

    fn has_rows(&self) -> bool {
        true
    }

    fn has_indexes(&self) -> bool {
        true
    }

    fn scan<'a>(&'a self, scans: &'a [Scan]) -> Pending<'a, Vec<Scanned>> {
        Box::pin(self.scan_ranges(scans))
    }

    fn due<'a>(
        &'a self,
        shards: &'a [ShardId],
        until_ms: u64,
        limit: usize,
    ) -> Pending<'a, Vec<(u64, ShardId, Bytes)>> {
        Box::pin(async move {
            let shards: Vec<_> = shards.iter().map(|shard| shard.0 as i32).collect();
            let (until, limit) = (signed(until_ms), signed(limit as u64));
            let rows = self
                .query(
                    DUE,
                    &[
                        (&shards, Type::INT4_ARRAY),
                        (&until, Type::INT8),
                        (&limit, Type::INT8),
                    ],
                )
                .await?;
            rows.iter().map(due_row).collect()
        })
    }

    fn due_among<'a>(&'a self, scan: &'a DueScan) -> Pending<'a, Vec<(u64, ShardId, Bytes)>> {
        Box::pin(async move {
            let shards = Vec::from_iter(scan.shards.iter().map(|shard| shard.0 as i32));
            let parameters: [Parameter<'_>; 5] = [
                (&shards, Type::INT4_ARRAY),
                (&signed(*scan.times_ms.start()), Type::INT8),
                (&signed(*scan.times_ms.end()), Type::INT8),
                (
                    &Vec::from_iter(scan.first_bytes.chunks(1)),
                    Type::BYTEA_ARRAY,
                ),
                (&signed(scan.limit as u64), Type::INT8),
            ];
            let order = if scan.is_reverse { "DESC" } else { "ASC" };
            let sql = DUE_AMONG.replace("{order}", order);
            let rows = self.query(&sql, &parameters).await?;
            rows.iter().map(due_row).collect()
        })
    }

    fn list<'a>(
        &'a self,
        shard: ShardId,
        after: &'a [u8],
        limit: usize,
    ) -> Pending<'a, Vec<Bytes>> {
        Box::pin(async move {
            let (shard, limit) = (shard.0 as i32, signed(limit as u64));
            let rows = self
                .query(
                    LIST,
                    &[
                        (&shard, Type::INT4),
                        (&after, Type::BYTEA),
                        (&limit, Type::INT8),
                    ],
                )
                .await?;
            rows.iter()
                .map(|row| column(row, 0).map(Bytes::copy_from_slice))
                .collect()
        })
    }
}
