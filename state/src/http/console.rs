//! Gives the console the busiest entities. It has no login, so their keys are left out (rule E33).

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
            // A hash would confirm a guess of the key.
            for busy in &mut top.keys {
                (busy.entity.key, busy.entity.key_hex, busy.hash) = (None, None, None);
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
