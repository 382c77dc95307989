//! The jobs of a shard, for `funk state jobs`.

use funk::ShardId;
use serde::Serialize;

use super::export::Exported;
use super::parts::{Address, line};
use crate::api::client::EntityClient;
use crate::format::keys::{JOB, prefixed};
use crate::types::error::Error;
use crate::wire::{Inspect, JobReport};

/// A job that has not ended. As JSON it is a line of `funk state jobs --json`.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct JobStatus {
    /// The kind and the key of its entity, without the content.
    #[serde(flatten)]
    pub entity: Exported,
    /// Its name. Empty if its entity cannot be read.
    pub job: String,
    /// Whether an attempt is running.
    pub running: bool,
    /// How many attempts have failed.
    pub failures: u32,
    /// When its next attempt is due, or the running one was, in milliseconds since 1970.
    pub due_ms: u64,
    /// Why it has last failed. Only the node that made the attempt knows that, and only for its last 4,096 failures.
    pub last_error: Option<String>,
}

impl EntityClient {
    /// Lists the jobs of a shard, whether they run, wait or fail. It needs an operator's certificate.
    ///
    /// # Errors
    ///
    /// If the store is unavailable, or the owner runs a release before 0.1.2.
    pub async fn jobs(&self, shard: ShardId) -> Result<Vec<JobStatus>, Error> {
        let (mut range, mut jobs) = (prefixed(vec![JOB].into()), Vec::new());
        while !range.is_empty() {
            let reports: Vec<JobReport>;
            (reports, range) = self
                .inspect(&Address::Shard(shard), Inspect::Jobs(range))
                .await?;
            jobs.extend(reports.into_iter().map(|report| JobStatus {
                entity: line(&report.entity, None),
                job: report.name,
                running: report.is_running,
                failures: report.timer.failures,
                due_ms: report.timer.due_ms,
                last_error: report.last_error,
            }));
        }
        Ok(jobs)
    }
}
