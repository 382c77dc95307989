//! Keeps a request with an idempotency key going after its client has left, so that a retry finds its response.

use std::time::Duration;

use funk::runtime::Environment;
use funk_http::Shard;
use funk_http::internal::proxy::LimitedRequest;
use tokio::sync::oneshot;
use tracing::Instrument;

use crate::upstream::extensions::Begun;

/// Runs `work` in a task. If the caller stops waiting, work that has `begun` continues until `timeout` after its start.
///
/// `None`: the shard was lost.
pub(super) async fn detached<T: Send + 'static>(
    shard: Shard,
    timeout: Duration,
    begun: Begun,
    work: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let (mut sender, output) = oneshot::channel();
    let task = async move {
        let abandoned = async {
            let timeout = Environment::current().sleep(timeout);
            sender.closed().await;
            if begun.is_set() {
                timeout.await;
            }
        };
        let output = tokio::select! {
            biased;
            output = shard.run(work) => output,
            () = abandoned => return,
        };
        let _ = output.map(|output| sender.send(output));
    };
    Environment::current().spawn(LimitedRequest::inherit(task).in_current_span());
    output.await.ok()
}
