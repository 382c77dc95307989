//! Calls the program's `--acquire`, `--release` and `--ready` hooks.

use bytes::Bytes;
use funk::{AcquireError, Cluster, OwnedShard, Service, ServiceError, ServiceRequest};

use super::acquired::list;
use super::upstream::Upstream;

pub(super) struct Hooks {
    pub(super) upstream: Upstream,
    pub(super) release: Option<String>,
    pub(super) ready: Option<String>,
}

impl Service for Hooks {
    async fn call(&self, _: ServiceRequest) -> Result<Bytes, ServiceError> {
        Err("the nodes of this cluster take requests over HTTP only".into())
    }

    async fn acquire(&self, _: Cluster, shards: Vec<OwnedShard>) -> Result<(), AcquireError> {
        let acquired = self
            .upstream
            .acquired
            .acquire(&self.upstream, &shards)
            .await;
        acquired.map_err(AcquireError::from)
    }

    async fn release(&self, _: Cluster, shards: Vec<OwnedShard>) {
        let tell = async {
            match &self.release {
                Some(path) => self.upstream.ask(path, Some(list(&shards))).await,
                None => Ok(()),
            }
        };
        if let Err(error) = self.upstream.acquired.release(&shards, tell).await {
            tracing::warn!(
                error,
                shards = shards.len(),
                "cannot notify the program that it lost shards"
            );
        }
    }

    async fn ready(&self) -> bool {
        let is_ready = match &self.ready {
            Some(path) => self.upstream.ask(path, None).await.is_ok(),
            None => self.upstream.connect().await.is_ok(),
        };
        // One that does not take its shards after a restart loses them.
        is_ready && self.upstream.acquired.is_up_to_date()
    }
}
