//! When a proxy that leaves closes its port. Its program calls other keys through that port, so it stays open while the program works.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use funk::Cluster;
use futures_util::FutureExt;

use crate::front::Front;
use crate::routing::Routed;

/// How long requests without a key may take once the shards have moved.
const KEYLESS_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a request that was accepted just before the port closed may take to be forwarded.
const FORWARD_TIMEOUT: Duration = Duration::from_millis(250);

/// Serves clients until the node has left and its program is idle, and then completes the requests in flight.
pub(crate) async fn serve(front: Front, routed: Arc<Routed>, cluster: Cluster) {
    let environment = cluster.environment();
    let idle = async {
        cluster.departed().await;
        let until = environment.now() + KEYLESS_TIMEOUT;
        while routed.has_keyless_requests() && environment.now() < until {
            environment.sleep(POLL_INTERVAL).await;
        }
    };
    let idle = idle.shared();
    let mut served = pin!(front.serve(routed.clone(), idle.clone()));
    let is_complete = cluster.keep_calls_open(async {
        tokio::select! {
            () = &mut served => true,
            () = idle.then(|()| environment.sleep(FORWARD_TIMEOUT)) => false,
        }
    });
    if !is_complete.await {
        served.await;
    }
}
