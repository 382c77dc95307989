//! Runs the frequent statements as PL/pgSQL functions. A backend plans those once, and they need no session state.
//!
//! A function's name has a hash of its definition, which includes the schema. So releases with different statements can share a
//! database, and a renamed or copied schema never calls a function that uses the tables of another.
//!
//! A fixed plan may have been made while a table had one row, and must still suit a million. So sequential scans are off, and the
//! statements join a table with `shard = ANY(ARRAY[value])`. An index supports that, but a merge join does not. With `=`, the planner may
//! read a whole index for its order.

use std::sync::{Mutex, OnceLock};

use funk::internal::lock;
use tokio_postgres::Row;
use tokio_postgres::types::Type;
use xxhash_rust::xxh3::xxh3_64;

use super::pool::Parameter;
use super::{COMMIT, LOAD, PostgresStore, column, expand, feed, quoted, scan};
use crate::store::StoreError;

const SETTINGS: &str = "SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off";

/// A function runs with its caller's rights. So it counts only if it belongs to the caller, or to the owner of the tables.
const COUNT: &str = "
    SELECT count(DISTINCT proname) FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace
    WHERE nspname = $1 AND proname = ANY($2::name[]) AND has_function_privilege(p.oid, 'EXECUTE') AND (pg_get_userbyid(proowner) = current_user
        OR proowner = (SELECT relowner FROM pg_class WHERE relnamespace = n.oid AND relname = 'funk_state'))";

#[derive(Clone, Copy)]
pub(super) enum Function {
    Commit,
    /// A commit that also writes to the feed.
    RecordedCommit,
    Load,
    Scan,
}

impl Function {
    const ALL: [Self; 4] = [Self::Commit, Self::RecordedCommit, Self::Load, Self::Scan];

    pub(super) fn statement(self) -> String {
        match self {
            Self::Commit => COMMIT.to_owned(),
            Self::RecordedCommit => feed::recorded_commit(),
            Self::Load => LOAD.to_owned(),
            Self::Scan => scan::statement(|_| true),
        }
    }

    /// The name without its hash, the types of the parameters, and the columns.
    fn signature(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Commit => (
                "commit",
                "int[], bigint[], bigint[], int[], bytea[], bytea[], bigint[], int[]",
                "c1 int",
            ),
            Self::RecordedCommit => (
                "commit",
                "int[], bigint[], bigint[], int[], bytea[], bytea[], bigint[], int[], int[], bigint[], bigint[], bytea[]",
                "c1 int",
            ),
            Self::Load => ("load", "int[], bytea[]", "c1 bytea"),
            Self::Scan => (
                "scan",
                "int[], bytea[], bytea[], bool[], bool[], bigint[], bigint[], bigint",
                "c1 bigint, c2 bigint, c3 bytea, c4 bytea",
            ),
        }
    }
}

/// A function in one schema.
struct Definition {
    name: String,
    create: String,
    call: String,
}

impl Definition {
    fn new(function: Function, schema: &str) -> Self {
        let (stem, parameters, columns) = function.signature();
        let body = expand(&function.statement(), Some(schema));
        // Unlike dollar quotes, this literal cannot be ended by the schema's name.
        let body = body.replace('\\', "\\\\").replace('\'', "''");
        let rest = format!(
            "({parameters}) RETURNS TABLE ({columns}) LANGUAGE plpgsql {SETTINGS} AS E'BEGIN RETURN QUERY {body}; END'"
        );
        let name = format!("funk_{stem}_{:016x}", xxh3_64(rest.as_bytes()));
        let qualified = format!("{}.{name}", quoted(schema));
        let numbers = 1..=parameters.split(',').count();
        let arguments = Vec::from_iter(numbers.map(|number| format!("${number}"))).join(", ");
        Self {
            name,
            create: format!("CREATE OR REPLACE FUNCTION {qualified}{rest};"),
            call: format!("SELECT * FROM {qualified}({arguments})"),
        }
    }
}

#[derive(Default)]
pub(super) struct Functions {
    /// The schema, and the definitions by [`Function`]. Set when the store is first opened.
    definitions: OnceLock<(String, [Definition; Function::ALL.len()])>,
    /// `None`: the next call must look for them.
    are_usable: Mutex<Option<bool>>,
}

impl PostgresStore {
    /// Creates the functions if they are missing. The store works without them.
    pub(super) async fn create_functions(&self, schema: &str) -> Result<(), StoreError> {
        let define = || Function::ALL.map(|function| Definition::new(function, schema));
        let definitions = &self.functions.definitions;
        let (_, definitions) = definitions.get_or_init(|| (schema.to_owned(), define()));
        if self.find_functions().await? {
            return Ok(());
        }
        let statements = String::from_iter(definitions.iter().map(|each| each.create.as_str()));
        if let Err(error) = self.create(schema, &statements).await {
            tracing::warn!(
                %error,
                "the functions for commits and reads were not created, so PostgreSQL plans each statement anew; for quicker \
                 writes, grant this role CREATE on the schema until a node has started"
            );
        }
        self.find_functions().await.map(drop)
    }

    async fn find_functions(&self) -> Result<bool, StoreError> {
        let Some((schema, definitions)) = self.functions.definitions.get() else {
            return Ok(false);
        };
        let names = definitions.each_ref().map(|each| each.name.as_str());
        let parameters: [Parameter<'_>; 2] =
            [(schema, Type::TEXT), (&names.as_slice(), Type::TEXT_ARRAY)];
        let found = self.pool.query(COUNT, &parameters).await?.pop();
        let count: Option<i64> = found.map(|row| column(&row, 0)).transpose()?;
        let are_usable = count == Some(names.len() as i64);
        *lock(&self.functions.are_usable) = Some(are_usable);
        Ok(are_usable)
    }

    /// Calls a function, or else runs the `plain` statement that has the same result.
    pub(super) async fn call(
        &self,
        function: Function,
        plain: impl FnOnce() -> String,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, StoreError> {
        let known = *lock(&self.functions.are_usable);
        let are_usable = match known {
            Some(are_usable) => are_usable,
            None => self.find_functions().await?,
        };
        let Some((_, definitions)) = self.functions.definitions.get().filter(|_| are_usable) else {
            return self.query(&plain(), parameters).await;
        };
        let call = &definitions[function as usize].call;
        let rows = self.pool.query(call, parameters).await;
        if rows.is_err() {
            // It may have been dropped, or the database may have moved without it.
            *lock(&self.functions.are_usable) = None;
        }
        rows
    }
}
