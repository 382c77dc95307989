//! Finds the tables, or creates them on first use.

use tokio_postgres::types::Type;

use super::pool::Parameter;
use super::{PostgresStore, VANISHED, column, expand, quoted};
use crate::store::StoreError;
use crate::store::other_cluster;

const FORMAT: i32 = 1;
const TABLES: [&str; 3] = ["funk_cluster", "funk_fence", "funk_state"];
const VIEW: &str = "funk_entities";

/// Free space in pages lets updates skip the indexes.
const CREATE: &str = "
    CREATE TABLE IF NOT EXISTS funk_fence (shard int PRIMARY KEY, epoch bigint NOT NULL, sequence bigint NOT NULL)
        WITH (fillfactor = 30);
    CREATE TABLE IF NOT EXISTS funk_state (shard int, key bytea, value bytea NOT NULL, due_ms bigint, PRIMARY KEY (shard, key))
        WITH (fillfactor = 70);
    CREATE INDEX IF NOT EXISTS funk_state_due ON funk_state (due_ms) WHERE due_ms IS NOT NULL;
    CREATE TABLE IF NOT EXISTS funk_cluster (
        one bool PRIMARY KEY DEFAULT true CHECK (one), format int NOT NULL, name text NOT NULL, shards int NOT NULL)";

/// The view is not worth waiting for.
const CREATE_VIEW: &str = concat!("SET LOCAL lock_timeout = '1s';", include_str!("view.sql"));

/// The given schema, or else the first of the search path that has one of the tables, or else the first of the search path.
/// The third column is the first of the search path, if that is another.
const FIND: &str = "
    SELECT nspname::text, ARRAY(SELECT relname::text FROM pg_class WHERE relnamespace = n.oid AND relname = ANY(($2 || $3)::name[])),
        CASE WHEN $1 IS NULL THEN nullif(current_schema(), nspname)::text END, current_setting('fsync')::bool,
        EXISTS (SELECT FROM pg_proc WHERE pronamespace = n.oid AND proname = 'funk_state_of')
    FROM pg_namespace n WHERE nspname = $1 OR ($1 IS NULL AND nspname = ANY(current_schemas(false)))
    ORDER BY EXISTS (SELECT FROM pg_class WHERE relnamespace = n.oid AND relname = ANY($2::name[])) DESC,
        array_position(current_schemas(false), nspname)
    LIMIT 1";

const READ_CLUSTER: &str = "SELECT format, name, shards FROM {schema}.funk_cluster WHERE one = $1";

const RECORD_CLUSTER: &str = "
    INSERT INTO {schema}.funk_cluster (format, name, shards) SELECT $1, $2, $3 WHERE {settings}
    ON CONFLICT (one) DO UPDATE SET one = true RETURNING format, name, shards";

fn vanished(what: &str) -> StoreError {
    StoreError::NotApplied(format!(
        "PostgreSQL: {what} {VANISHED}. Or drop funk's other tables, and run `funk state restore FILE`, or `funk state use-store` to start without state"
    ))
}

impl PostgresStore {
    pub(super) async fn open_tables(
        &self,
        cluster: &str,
        shards: u32,
        may_create: bool,
    ) -> Result<(), StoreError> {
        let (was_open, wanted) = (!may_create, self.schema());
        let parameters: [Parameter<'_>; 3] = [
            (&wanted, Type::TEXT),
            (&TABLES.as_slice(), Type::TEXT_ARRAY),
            (&VIEW, Type::TEXT),
        ];
        let Some(found) = self.pool.query(FIND, &parameters).await?.pop() else {
            return Err(match wanted.map(quoted) {
                Some(schema) if was_open => vanished(&format!("the schema {schema}")),
                Some(schema) => StoreError::NotApplied(format!("PostgreSQL: the schema does not exist; run CREATE SCHEMA {schema}")),
                None => StoreError::NotApplied("PostgreSQL: the role can use no schema of its search path; add schema=NAME to the URL".to_owned()),
            });
        };
        let (schema, relations): (&str, Vec<&str>) = (column(&found, 0)?, column(&found, 1)?);
        let (earlier, syncs): (Option<&str>, bool) = (column(&found, 2)?, column(&found, 3)?);
        // Rule O2: they may be another cluster's, and new ones would hide them if they are this one's.
        if let Some(first) = earlier {
            return Err(StoreError::NotApplied(format!(
                "PostgreSQL: the search path begins with the schema {first}, but funk's tables are in {schema}. Add schema={first} to the URL \
                 to give this cluster its own tables, or schema={schema} if those are this cluster's"
            )));
        }
        if let Some(missing) = TABLES.iter().find(|table| !relations.contains(table)) {
            // They are created in one transaction, so each proves that all have existed.
            if was_open || TABLES.iter().any(|table| relations.contains(table)) {
                return Err(vanished(&format!("the table {schema}.{missing}")));
            }
            self.create(schema, CREATE).await?;
            tracing::info!(schema, "created the tables of an empty store");
        }
        self.check_cluster(schema, (cluster, shards as i32), was_open)
            .await?;
        if self.opened_schema.set(schema.to_owned()).is_err() && !relations.is_empty() {
            return Ok(());
        }
        if !syncs {
            tracing::warn!(
                "PostgreSQL runs with fsync=off, so a crash of its machine can lose acknowledged changes"
            );
        }
        // The view of an earlier release lacks that function.
        let is_view_current: bool = column(&found, 4)?;
        if !(relations.contains(&VIEW) && is_view_current)
            && let Err(error) = self.create(schema, CREATE_VIEW).await
        {
            tracing::warn!(%error, "the view {VIEW} was not created or updated; the store works without it");
        }
        self.create_functions(schema).await
    }

    /// One implicit transaction. Without the lock, concurrent statements fail on the catalog's unique indexes.
    pub(super) async fn create(&self, schema: &str, statements: &str) -> Result<(), StoreError> {
        let sql = format!(
            "SET LOCAL search_path = {}; SELECT pg_advisory_xact_lock(1718972011); {statements}",
            quoted(schema)
        );
        self.pool.query(&sql, &[]).await.map(drop)
    }

    async fn check_cluster(
        &self,
        schema: &str,
        ours: (&str, i32),
        was_open: bool,
    ) -> Result<(), StoreError> {
        let [read, record] =
            [READ_CLUSTER, RECORD_CLUSTER].map(|template| expand(template, Some(schema)));
        let mut rows = self.pool.query(&read, &[(&true, Type::BOOL)]).await?;
        if rows.is_empty() && !was_open {
            let parameters: [Parameter<'_>; 3] = [
                (&FORMAT, Type::INT4),
                (&ours.0, Type::TEXT),
                (&ours.1, Type::INT4),
            ];
            rows = self.pool.query(&record, &parameters).await?;
        }
        let row = rows
            .first()
            .ok_or_else(|| vanished(&format!("the row of {schema}.funk_cluster")))?;
        let (format, found): (i32, (&str, i32)) =
            (column(row, 0)?, (column(row, 1)?, column(row, 2)?));
        if format != FORMAT {
            return Err(StoreError::NotApplied(format!(
                "the tables have format {format}; upgrade this node"
            )));
        }
        if found != ours {
            return Err(other_cluster(found.0, found.1 as u32));
        }
        Ok(())
    }
}
