//! The owner's side: handles a request that arrived as a call from another node or from this one.

pub(crate) mod application;
pub(crate) mod running;
pub(crate) mod shard;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::internal::extension::Extension;
use funk::internal::lock;
use funk::runtime::Task;
use funk::transport::{BoxFuture, Stream};
use funk::{ServiceError, ServiceRequest};
use http::Response;

use crate::internal::proxy::{Failure, Interim, TryNextOwner};
use crate::message::body::{Body, Buffered, at_once, boxed, either};
use crate::message::outcome::is_grpc;
use crate::message::trace::continue_trace;
use crate::mutants::{Mutant, mutated};
use crate::origin::exchange::Exchanges;
use crate::streams::{Gate, Guarded, Streams, credit, is_event_source};
use crate::wire::head::{
    Accepts, Received, RequestContent, ResponseContent, read_request, write_notice, write_response,
};
use crate::wire::signal::{self, Signal, StreamHead};
use crate::wire::tunnel::{Bodies, Origin};
use application::{Application, Lent};
use running::{Handler, Running};
use shard::{Holding, Shard};

/// Most interim responses that are passed on for one request.
const MAX_INTERIM_RESPONSES: usize = 16;

/// The application as a service of the cluster. An error means that the application was not called.
pub(crate) struct Owner {
    pub(crate) application: Arc<dyn Application>,
    pub(crate) name: Arc<str>,
    pub(crate) exchanges: Arc<Exchanges>,
    pub(crate) running: Arc<Running>,
    pub(crate) streams: Arc<Streams>,
    pub(crate) holding: Holding,
}

impl Extension for Owner {
    fn call(
        self: Arc<Self>,
        request: ServiceRequest,
    ) -> BoxFuture<'static, Result<Bytes, ServiceError>> {
        Box::pin(self.answer(request))
    }

    fn is_resumable(&self) -> bool {
        self.holding != Holding::Never
    }

    fn stream(self: Arc<Self>, head: Bytes, stream: Stream) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            match StreamHead::decode(&head) {
                Some((exchange, StreamHead::Tunnel(tunnel))) => {
                    self.exchanges.arrived(exchange, tunnel, stream)
                }
                Some((exchange, StreamHead::Signal(Signal::CreditTunnel(tunnel)))) => {
                    let stream = credit::wrap(stream, &self.streams.environment);
                    self.exchanges.arrived(exchange, tunnel, stream)
                }
                Some((exchange, StreamHead::Signal(Signal::Cancel))) => {
                    self.running.cancel(exchange).await
                }
                Some((exchange, StreamHead::Signal(Signal::Interim(response)))) => {
                    self.exchanges.interim(exchange, &response)
                }
                None => {}
            }
        })
    }
}

/// Calls the application, which holds the shard until its response is complete: at once, if the body is small and ready.
pub(crate) async fn handle(
    application: &dyn Application,
    streams: &Arc<Streams>,
    mut request: Lent<'_>,
    shard: Shard,
) -> Response<Result<Buffered, Body>> {
    continue_trace(&mut request.head.headers);
    let reconnects = streams.is_managed && is_event_source(request.head);
    let upload = Gate::before(&mut request.body, &shard, streams);
    let request = Lent {
        shard: Some(&shard),
        ..request
    };
    let (head, body) = application.answer(request).await.into_parts();
    let guarded = |rest| {
        boxed(Guarded::new(
            &head.headers,
            reconnects,
            rest,
            upload,
            shard,
            streams,
        ))
    };
    let body = at_once(body).map_err(guarded);
    Response::from_parts(head, body)
}

impl Owner {
    async fn answer(self: Arc<Self>, call: ServiceRequest) -> Result<Bytes, ServiceError> {
        let received = read_request(&call.body);
        let received = received
            .ok_or("the request cannot be read: do all nodes run the same release of funk-http?")?;
        let (exchange, accepts, time_left) = (
            received.exchange,
            Accepts::of(call.metadata()),
            call.time_left,
        );
        let handler = if received.content == RequestContent::Resume {
            match self.running.resume(exchange, call.guard.epoch()) {
                Some(handler) => handler,
                None => return Ok(write_notice(ResponseContent::Gone)),
            }
        } else {
            let is_upgrade = received.content == RequestContent::Upgrade;
            let headers = received.request.headers();
            self.streams
                .admit(&call.cluster, &call.from, headers, is_upgrade)?;
            let origin = Origin {
                cluster: call.cluster,
                node: call.from,
                name: self.name.clone(),
                exchange,
                stalls: self.streams.stalls.clone(),
            };
            let shard = Shard::new(call.guard, call.key, self.holding);
            let (owner, held) = (self.clone(), shard.clone());
            let future = Box::pin(owner.serve(received, origin, held, accepts, time_left));
            Handler::new(future, shard)
        };
        let suspend_after = accepts.suspension.then_some(time_left / 2);
        self.running.run(exchange, handler, suspend_after).await
    }

    async fn serve(
        self: Arc<Self>,
        Received {
            request, content, ..
        }: Received,
        origin: Origin,
        shard: Shard,
        accepts: Accepts,
        time_left: Duration,
    ) -> Result<Bytes, ServiceError> {
        let (mut head, whole) = request.into_parts();
        let is_grpc = is_grpc(&head.headers);
        let (body, bodies) = match content {
            RequestContent::Buffered | RequestContent::Resume => (whole.into(), None),
            RequestContent::Streamed => {
                let mut bodies = origin.bodies().await?;
                let upload = (&mut bodies.upload).await;
                let upload = upload.map_err(|_| "the body of the request is gone")?;
                (upload, Some(bodies))
            }
            RequestContent::Upgrade if *self.streams.closes_sockets.borrow() => {
                let reason = "the key's owner is about to leave; retry".to_owned();
                let (head, body) = Failure::NotExecuted(reason).response(false).into_parts();
                let body = at_once(body).unwrap_or_default();
                return Ok(write_response(&head, &body, ResponseContent::Declined));
            }
            RequestContent::Upgrade => {
                return Box::pin(self.upgrade(&origin, shard, accepts)).await;
            }
        };
        let interims = accepts.interim.then(|| Interims::new(origin.clone()));
        let send =
            |interims: Arc<Interims>| Interim(Arc::new(move |response| interims.send(response)));
        let interim = interims.clone().map(send);
        let request = Lent::new(&mut head, body, interim.as_ref());
        let response = handle(&*self.application, &self.streams, request, shard.clone()).await;
        if let Some(interims) = interims {
            interims.flush().await;
        }
        // The application takes a broken body for the client's mistake, and no client retries after a 400.
        let is_upload_lost = |bodies: &Bodies| bodies.is_upload_lost.load(Relaxed);
        if bodies.as_ref().is_some_and(is_upload_lost) && !mutated(Mutant::LostUploadBlamesClient) {
            let reason = format!(
                "the connection from {} to the key's owner broke during the upload; retry",
                origin.node
            );
            let failure = Failure::Lost(reason).response(is_grpc);
            let (head, body) = failure.into_parts();
            let body = at_once(body).unwrap_or_default();
            return Ok(write_response(&head, &body, ResponseContent::Buffered));
        }
        Ok(respond(origin, bodies, response, shard, accepts, time_left).await)
    }

    async fn upgrade(
        &self,
        origin: &Origin,
        shard: Shard,
        accepts: Accepts,
    ) -> Result<Bytes, ServiceError> {
        let tunnel = origin
            .upgrade(shard.clone(), accepts, &self.streams)
            .await?;
        let request = tunnel.request.await;
        let (mut head, body) = request.map_err(|_| "the request is gone")?.into_parts();
        let request = Lent::new(&mut head, body, None);
        let response = handle(&*self.application, &self.streams, request, shard).await;
        let response = response.map(either);
        // The origin hears the response through the tunnel, or not at all.
        let _ = tunnel.response.send(response);
        Ok(write_notice(ResponseContent::Upgrade))
    }
}

/// Sends a request's interim responses to its origin, in order.
struct Interims {
    origin: Origin,
    /// How many there were, and the task that sends the last one.
    sent: Mutex<(usize, Option<Task<()>>)>,
}

impl Interims {
    fn new(origin: Origin) -> Arc<Self> {
        let sent = Mutex::default();
        Arc::new(Self { origin, sent })
    }

    fn send(&self, response: Response<()>) {
        let mut sent = lock(&self.sent);
        if sent.0 == MAX_INTERIM_RESPONSES {
            return;
        }
        let encoded = write_response(
            &response.into_parts().0,
            &Buffered::default(),
            ResponseContent::Buffered,
        );
        let (previous, origin) = (sent.1.take(), self.origin.clone());
        let task = self.origin.environment().spawn(async move {
            if let Some(previous) = previous {
                let _ = previous.await;
            }
            signal::send(
                &origin.cluster,
                &origin.node,
                &origin.name,
                origin.exchange,
                Signal::Interim(encoded),
            )
            .await;
        });
        *sent = (sent.0 + 1, Some(task));
    }

    /// Waits until they have arrived, so that the final response does not overtake them.
    async fn flush(&self) {
        let last = lock(&self.sent).1.take();
        if let Some(last) = last {
            let _ = last.await;
        }
    }
}

/// The response with its body, if that is here at once and small. Otherwise the origin fetches the body.
async fn respond(
    origin: Origin,
    bodies: Option<Bodies>,
    response: Response<Result<Buffered, Body>>,
    shard: Shard,
    accepts: Accepts,
    within: Duration,
) -> Bytes {
    let (head, body) = response.into_parts();
    let is_declined = accepts.declining && head.extensions.get::<TryNextOwner>().is_some();
    let body = match body {
        Ok(whole) if is_declined => {
            return write_response(&head, &whole, ResponseContent::Declined);
        }
        Ok(whole) => return write_response(&head, &whole, ResponseContent::Buffered),
        Err(body) => body,
    };
    let bodies = match bodies {
        Some(bodies) => Ok(bodies),
        None => origin.bodies().await,
    };
    let Ok(bodies) = bodies else {
        return write_response(&head, &Buffered::default(), ResponseContent::Lost);
    };
    let (tunnel, environment) = (bodies.tunnel, origin.environment().clone());
    origin.environment().spawn(async move {
        let wanted = tokio::select! {
            wanted = bodies.wanted => wanted.is_ok(),
            () = shard.guard().ended() => false,
            () = environment.sleep(within) => false,
        };
        if wanted {
            let _ = bodies.download.send(body);
        }
    });
    write_response(
        &head,
        &Buffered::default(),
        ResponseContent::Streamed(tunnel),
    )
}
