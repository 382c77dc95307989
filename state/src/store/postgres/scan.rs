//! Reads many ranges, each with its shard's fence, in one statement.

use bytes::Bytes;
use funk::Epoch;
use tokio_postgres::types::Type;

use super::functions::Function;
use super::pool::Parameter;
use super::{PostgresStore, column, signed};
use crate::store::{Scan, Scanned, StoreError};

/// `octet_length` does not fetch a large value, so only those that are returned are read. The planner cannot see the limit of each scan.
/// `$8`, the highest of them, makes it follow the index instead of sorting the range.
const SCAN: &str = "
    SELECT position, (SELECT epoch FROM {schema}.funk_fence WHERE shard = q.shard), key, CASE WHEN has_values THEN value END
    FROM unnest($1, $2, $3, $4, $5, $6, $7) WITH ORDINALITY q(shard, low, high, is_reverse, has_values, max_rows, max_bytes, position)
    LEFT JOIN LATERAL ({directions}) r ON earlier < max_bytes";

/// `is_needed` gets whether a direction is reverse. Without a fixed plan, planning a direction takes longer than running it.
pub(super) fn statement(is_needed: impl Fn(bool) -> bool) -> String {
    let directions = [(false, "ASC"), (true, "DESC")]
        .into_iter()
        .filter(|(is_reverse, _)| is_needed(*is_reverse))
        .map(|(is_reverse, order)| {
            format!(
                "(SELECT key, value, sum(size) OVER (ORDER BY key {order} ROWS UNBOUNDED PRECEDING) - size AS earlier FROM (
                    SELECT key, value, octet_length(key) + has_values::int * octet_length(value) AS size FROM {{schema}}.funk_state
                    WHERE is_reverse = {is_reverse} AND shard = q.shard AND key >= low AND key < high ORDER BY key {order} LIMIT $8) s
                ORDER BY key {order} LIMIT max_rows)"
            )
        });
    SCAN.replace(
        "{directions}",
        &Vec::from_iter(directions).join(" UNION ALL "),
    )
}

fn each<'a, T>(scans: &'a [Scan], field: impl Fn(&'a Scan) -> T) -> Vec<T> {
    scans.iter().map(field).collect()
}

impl PostgresStore {
    pub(super) async fn scan_ranges(&self, scans: &[Scan]) -> Result<Vec<Scanned>, StoreError> {
        if scans.is_empty() {
            return Ok(Vec::new());
        }
        let limits = each(scans, |scan| signed(scan.limit as u64));
        let parameters: [Parameter<'_>; 8] = [
            (&each(scans, |scan| scan.shard.0 as i32), Type::INT4_ARRAY),
            (
                &each(scans, |scan| &scan.range.start[..]),
                Type::BYTEA_ARRAY,
            ),
            (&each(scans, |scan| &scan.range.end[..]), Type::BYTEA_ARRAY),
            (&each(scans, |scan| scan.is_reverse), Type::BOOL_ARRAY),
            (&each(scans, |scan| scan.has_values), Type::BOOL_ARRAY),
            (&limits, Type::INT8_ARRAY),
            (
                &each(scans, |scan| signed(scan.max_bytes as u64)),
                Type::INT8_ARRAY,
            ),
            (&limits.iter().max(), Type::INT8),
        ];
        let mut results = vec![Scanned::default(); scans.len()];
        let plain =
            || statement(|is_reverse| scans.iter().any(|scan| scan.is_reverse == is_reverse));
        for row in self.call(Function::Scan, plain, &parameters).await? {
            let result = &mut results[column::<i64>(&row, 0)? as usize - 1];
            result.epoch = Epoch(column::<Option<i64>>(&row, 1)?.unwrap_or(0) as u64);
            let bytes = |index| {
                column::<Option<&[u8]>>(&row, index).map(|bytes| bytes.map(Bytes::copy_from_slice))
            };
            if let Some(key) = bytes(2)? {
                result.rows.push((key, bytes(3)?.unwrap_or_default()));
            }
        }
        for (result, scan) in results.iter_mut().zip(scans) {
            result.rows.sort_unstable();
            if scan.is_reverse {
                result.rows.reverse();
            }
        }
        Ok(results)
    }
}
