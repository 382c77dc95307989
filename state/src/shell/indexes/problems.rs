//! Finds the indexes that stay incomplete or leave entities out, for the condition `indexes-failing` (rules X5 and E41).

use std::time::Duration;

use funk::OwnedShard;
use funk::internal::lock;

use super::Indexes;
use crate::format::index::SHARD;
use crate::store::Scan;
use crate::types::error::Error;

const INTERVAL: Duration = Duration::from_secs(5);

impl Indexes {
    pub(crate) fn problem(&self) -> Option<String> {
        lock(&self.problem).clone()
    }

    /// The task of the catalog's owner. It reports what two surveys in a row have found, because a move can cause one failure.
    pub(super) async fn survey_problems(&self) {
        let mut had_problem = false;
        loop {
            self.node.environment().sleep(INTERVAL).await;
            let has_indexes = self
                .shards
                .get(SHARD)
                .is_ok_and(|shard| shard.step(|shard| !shard.catalog().kinds.is_empty()));
            let found = match self.catalog_shard().filter(|_| has_indexes) {
                Some(owned) => self.first_problem(owned).await,
                None => Ok(None),
            };
            // An unavailable store has a condition of its own.
            if let Ok(found) = found {
                let is_lasting = std::mem::replace(&mut had_problem, found.is_some());
                *lock(&self.problem) = found.filter(|_| is_lasting);
            }
        }
    }

    async fn first_problem(&self, owned: OwnedShard) -> Result<Option<String>, Error> {
        let catalog = self
            .amend_catalog(owned, |catalog, _| Ok(catalog.clone()))
            .await?;
        for (id, declared) in Vec::from_iter(catalog.iter()) {
            // A lasting failure is reported again within the longest backoff.
            let failed_at = lock(&self.errors).get(&id).map(|(_, at)| *at);
            if failed_at.is_some_and(|at| self.node.now().lease.since(at) < 12 * INTERVAL)
                && (declared.pass.is_some()
                    || !self
                        .records
                        .scan_unfenced(&Scan::new(SHARD, id.marks(), 1))
                        .await?
                        .rows
                        .is_empty())
            {
                return Ok(Some(format!(
                    "{id} cannot be completed, so its queries fail; `funk state indexes` has the error"
                )));
            }
            if self.describe_skipped(&id).await?.is_some() {
                return Ok(Some(format!(
                    "{id} leaves out entities, so its queries fail; `funk state indexes --skipped` lists them"
                )));
            }
        }
        Ok(None)
    }
}
