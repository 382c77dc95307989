//! Gives the console the busiest entities. It has no login, so keys that may be secret are left out.

use std::sync::Arc;

use bytes::Bytes;
use funk::internal::extension::Extension;
use funk::transport::{BoxFuture, Stream};
use funk::{Cluster, ServiceError, ServiceRequest};
use funk_http::internal::TOP_SERVICE;

use crate::api::client::EntityClient;

const KEYS_PER_MEASURE: usize = 5;

pub(crate) fn serve_top(cluster: &Cluster) {
    cluster.extend(TOP_SERVICE, Arc::new(TopService));
}

struct TopService;

impl Extension for TopService {
    fn call(
        self: Arc<Self>,
        request: ServiceRequest,
    ) -> BoxFuture<'static, Result<Bytes, ServiceError>> {
        let (cluster, guard) = (request.cluster, request.guard);
        Box::pin(async move {
            let (map, client) = (cluster.shard_map(), EntityClient::from(cluster));
            let mut top = tokio::select! {
                biased;
                // The calls may wait for the same hand-over that waits for this guard.
                () = guard.draining() => return Err("shards are moving; try again".into()),
                top = client.top(&map, KEYS_PER_MEASURE) => top.map_err(|error| error.to_string())?,
            };
            for secret in top.keys.iter_mut().filter(|key| key.hash.is_some()) {
                (secret.entity.key, secret.entity.key_hex) = (None, None);
            }
            Ok(serde_json::to_vec(&top)
                .expect("text and numbers always encode")
                .into())
        })
    }

    fn stream(self: Arc<Self>, _: Bytes, _: Stream) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}
