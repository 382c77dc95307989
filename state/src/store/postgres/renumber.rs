//! Repairs the feed's serial numbers when their sequence is behind, as it is after a move by logical replication (rule H11).

use tokio_postgres::error::SqlState;

use super::{PostgresStore, quoted};
use crate::mutants::{Mutant, mutated};
use crate::store::StoreError;
use crate::store::feed::{FeedStore, MAX_STEP_RECORDS, MAX_TRIM_BYTES};

/// One transaction. The lock keeps out a trim, which would miss the records that move. Offsets are unique, so the new numbers are too.
const RENUMBER: &str = "
    LOCK TABLE funk_feed IN EXCLUSIVE MODE;
    SELECT setval(name, id) FROM pg_get_serial_sequence('funk_feed', 'id') name, (SELECT max(id) FROM funk_feed) highest(id)
    WHERE CASE WHEN has_sequence_privilege(name, 'UPDATE') THEN id > nextval(name) END;
    WITH highest AS (
        SELECT id, start, sum(size) OVER (ORDER BY id DESC) - size AS earlier
        FROM (SELECT id, start, octet_length(frames) AS size FROM funk_feed WHERE id > 0 ORDER BY id DESC LIMIT {records}) sized
        WHERE NOT has_sequence_privilege(pg_get_serial_sequence('funk_feed', 'id'), 'UPDATE')),
    moved AS (DELETE FROM funk_feed WHERE id = ANY(ARRAY(SELECT id FROM highest WHERE start IS NOT NULL AND earlier < {bytes})) RETURNING *)
    INSERT INTO funk_feed (id, start, sum, checksum, time_ms, frames) OVERRIDING SYSTEM VALUE
    SELECT -1 - start, start, sum, checksum, time_ms, frames FROM moved";

/// Whether a commit's number was taken or too low. These parts of the errors do not depend on the server's language.
fn is_sequence_behind(error: &StoreError) -> bool {
    let text = error.to_string();
    let is_taken =
        text.contains("funk_feed_pkey") && text.contains(SqlState::UNIQUE_VIOLATION.code());
    (is_taken || text.contains("funk_feed_id_seq is behind at"))
        && !mutated(Mutant::FeedTrustsSequence)
}

impl PostgresStore {
    /// Runs a commit until its serial number is in order. Each repair is durable, so a commit that times out leaves less to the next.
    pub(super) async fn renumbering<T, F>(&self, commit: impl Fn() -> F) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        let mut is_logged = false;
        loop {
            match commit().await {
                Err(error) if is_sequence_behind(&error) => {}
                result => return result,
            }
            if !std::mem::replace(&mut is_logged, true) {
                tracing::warn!(
                    "the sequence of funk_feed is behind its records, as after logical replication; writes wait while that is repaired"
                );
            }
            Box::pin(self.renumber()).await?;
        }
    }

    async fn renumber(&self) -> Result<(), StoreError> {
        self.publish().await?;
        let statements = RENUMBER
            .replace("{records}", &MAX_STEP_RECORDS.to_string())
            .replace("{bytes}", &MAX_TRIM_BYTES.to_string());
        let path = self.schema().map_or_else(String::new, |schema| {
            format!("SET LOCAL search_path = {};", quoted(schema))
        });
        self.pool.query(&(path + &statements), &[]).await.map(drop)
    }
}
