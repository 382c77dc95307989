//! Returns an index to an older version when no program has the newer one any more (rule X6).

use std::time::Duration;

use funk::internal::lock;
use futures_util::future::try_join_all;

use super::Indexes;
use crate::format::index::{IndexId, SHARD};
use crate::mutants::{Mutant, mutated};
use crate::types::error::{Error, ErrorKind};
use crate::wire::index::IndexCall;

/// How often a node asks the others about one index, and how long it waits for them.
const INTERVAL: Duration = Duration::from_secs(1);
/// A node declares its indexes before it owns a shard, and until then it cannot be asked.
const SETTLING_TIME: Duration = Duration::from_secs(10);

impl Indexes {
    /// On the catalog's owner: fails shortly after a declaration.
    pub(super) fn check_settled(&self) -> Result<(), Error> {
        match lock(&self.revised_at)
            .is_some_and(|at| self.node.now().lease.since(at) < SETTLING_TIME)
        {
            true => Err(Error::new(
                ErrorKind::Unavailable,
                "an index has just been declared",
            )),
            false => Ok(()),
        }
    }

    /// The version in which this node's program has an index. Behind the proxy that is known only after a use.
    pub(super) fn program_version(&self, id: &IndexId) -> Option<u32> {
        self.kinds
            .index_version(id)
            .or_else(|| self.declarations.used_version(id))
    }

    /// Call when this node's program lacks the catalog's version. Returns the older version whose build has begun, if one has.
    pub(super) async fn revert_if_unused(&self, id: &IndexId, newer: u32) -> Option<u32> {
        let own = self.program_version(id).filter(|own| *own < newer)?;
        let now = self.node.now().lease;
        {
            let mut asked = lock(&self.asked_for_versions);
            asked.retain(|_, at| now.since(*at) < INTERVAL);
            if asked.contains_key(id) {
                return None;
            }
            asked.insert(id.clone(), now);
        }
        let map = self.node.cluster().ok()?.shard_map();
        let mut calls = Vec::new();
        for member in map.members() {
            if let Some((shard, _)) = map.owned_by(&member.instance).next() {
                calls.push(
                    self.declarations
                        .call_index::<Option<u32>>(shard, IndexCall::ProgramVersion(id.clone())),
                );
            }
        }
        let versions = self
            .node
            .environment()
            .timeout(INTERVAL, try_join_all(calls))
            .await?
            .ok()?;
        let older = match mutated(Mutant::IndexVersionFallsEarly) {
            true => own,
            false => versions.into_iter().flatten().fold(own, u32::max),
        };
        if older >= newer {
            return None;
        }
        let revert = IndexCall::Revert {
            id: id.clone(),
            newer,
            older,
        };
        self.declarations
            .call_index::<()>(SHARD, revert)
            .await
            .ok()?;
        tracing::info!(node = %self.node.name(), "{id} returns to version {older}, because no program has version {newer}");
        Some(older)
    }
}
