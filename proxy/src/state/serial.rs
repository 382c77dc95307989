//! `--one-at-a-time`: a lock for each key, for programs with a store of their own.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use funk::runtime::Environment;
use funk_http::internal::proxy::{Failure, is_grpc};
use funk_http::{Body, Shard};
use funk_state::internal::blob::{Upload, Uploads};
use http::{Request, Response};
use tokio::sync::oneshot;
use tracing::Instrument;

use super::slots::Slots;
use crate::upstream::{Guard, Upstream};

pub(super) struct Serial {
    slots: Arc<Slots>,
    uploads: Uploads,
    lock_timeout: Duration,
}

impl Serial {
    pub(super) fn new(lock_timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            slots: Slots::new(1),
            uploads: Uploads::default(),
            lock_timeout,
        })
    }

    /// Forwards a request once the responses to all earlier ones of its key have begun.
    pub(super) async fn forward(
        self: Arc<Self>,
        upstream: Upstream,
        shard: Shard,
        request: Request<Body>,
    ) -> Response<Body> {
        let is_grpc = is_grpc(request.headers());
        let (head, mut body) = request.into_parts();
        let upload = self.uploads.watch(&head, &mut body);
        if let Some(upload) = upload.filter(Upload::has_length) {
            upload.read_ahead().await;
        }
        let slot = match self.slots.acquire(shard.key()).await {
            Ok(slot) => slot,
            Err(failure) => return failure.response(is_grpc),
        };
        let mut request = Request::from_parts(head, body);
        request.extensions_mut().remove::<Shard>();
        let (sender, output) = oneshot::channel();
        // Most programs continue with a request whose connection is closed, so the lock outlasts the client.
        let task = async move {
            let _slot = slot;
            let (shard, environment) = (Arc::new(shard), Environment::current());
            let weak = Arc::downgrade(&shard);
            let response = upstream.forward_under(Guard::Weak(&weak), request);
            let mut response = pin!(environment.timeout(self.lock_timeout, response));
            if let Some(response) = shard.run(&mut response).await {
                return drop(sender.send(response));
            }
            // It outlasts the guard too, because the lease may return under the same epoch.
            drop((shard, sender));
            response.await;
        };
        Environment::current().spawn(task.in_current_span());
        let reason = match output.await {
            Ok(Some(response)) => return response,
            Ok(None) => "the program did not respond within --lock-timeout",
            Err(_) => "this node lost the shard while it worked on the request",
        };
        Failure::Lost(reason.to_owned()).response(is_grpc)
    }
}
