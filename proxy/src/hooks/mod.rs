//! The node's service: calls the program's hooks, and reports its health.

pub(crate) mod moves;
mod transfers;

use std::time::Duration;

use bytes::Bytes;
use funk::moves::{ExportRequest, Exported, GainedShard, IncomingShard};
use funk::{AcquireError, Cluster, OwnedShard, Service, ServiceError, ServiceRequest, ShardId};

use crate::upstream::Upstream;
use crate::upstream::acquired::list;
use moves::Moves;

/// How long a program that hangs gets for `--release`: enough to send it the request, which it reads if it resumes.
const HUNG_RELEASE_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) struct Hooks {
    pub(crate) upstream: Upstream,
    pub(crate) release: Option<String>,
    pub(crate) moves: Moves,
}

impl Hooks {
    /// Waits for as long as the program needs to save its state, unless it hangs: the shards could never move otherwise.
    async fn post_release(&self, shards: &[OwnedShard]) -> Result<(), String> {
        let Some(path) = &self.release else {
            return Ok(());
        };
        let hangs = async {
            self.upstream.health.hangs().await;
            tokio::time::sleep(HUNG_RELEASE_TIMEOUT).await;
        };
        tokio::select! {
            posted = self.upstream.ask(path, Some(list(shards))) => posted,
            () = hangs => Err("it hangs".to_owned()),
        }
    }
}

/// Tells the node of an outcome that `Service` cannot return, so that a failure stalls a rollout.
fn report(
    cluster: &Cluster,
    hook: &'static str,
    outcome: Result<(), String>,
) -> Result<(), String> {
    cluster.report_hook(hook, outcome.as_ref().map_err(String::as_str).copied());
    outcome
}

impl Service for Hooks {
    async fn call(&self, _: ServiceRequest) -> Result<Bytes, ServiceError> {
        Err("the nodes of this cluster take requests over HTTP only".into())
    }

    fn prepares(&self) -> bool {
        self.moves.hooks.prepare.is_some()
    }

    fn transfers(&self) -> bool {
        self.moves.hooks.export.is_some()
    }

    async fn prepare(&self, _: Cluster, shards: Vec<IncomingShard>) -> Result<(), AcquireError> {
        Ok(self.moves.prepare(shards).await?)
    }

    async fn cancel_prepare(&self, cluster: Cluster, shards: Vec<ShardId>) {
        if let Err(error) = report(&cluster, "cancellation", self.moves.cancel(&shards).await)
            && !self.upstream.health.is_gone()
        {
            tracing::warn!(error, "cannot notify the program that shards will not come");
        }
    }

    async fn export(&self, request: ExportRequest) -> Result<Option<Exported>, ServiceError> {
        Ok(self.moves.export(request).await?)
    }

    async fn acquire_with(
        &self,
        cluster: Cluster,
        shards: Vec<GainedShard>,
    ) -> Result<(), AcquireError> {
        let current = self.moves.import_final(&cluster, &shards).await;
        let shards: Vec<OwnedShard> = shards.iter().map(|gained| gained.owned).collect();
        let program = &self.upstream;
        program.acquired.acquire(program, &shards, current).await?;
        self.moves.forget(shards.iter().map(|owned| owned.shard));
        Ok(())
    }

    async fn release(&self, cluster: Cluster, shards: Vec<OwnedShard>) {
        let released = self
            .upstream
            .acquired
            .release(&shards, self.post_release(&shards));
        if let Err(error) = report(&cluster, "release", released.await)
            && !self.upstream.health.is_gone()
        {
            tracing::warn!(
                error,
                shards = shards.len(),
                "cannot notify the program that it lost shards"
            );
        }
    }

    async fn ready(&self) -> bool {
        self.upstream.health.may_own_shards().await
    }
}
