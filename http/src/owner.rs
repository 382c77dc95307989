//! The owner's side: handles a request that arrived as a call from another node or from this one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::extension::Extension;
use funk::runtime::Environment;
use funk::transport::{BoxFuture, Stream};
use funk::{ServiceError, ServiceRequest};
use http::{Request, Response};

use crate::application::Application;
use crate::body::{Body, Buffered, Guarded, at_once, boxed, either};
use crate::exchange::Exchanges;
use crate::head::{Received, RequestContent, ResponseContent, read_request, write_response};
use crate::shard::Shard;
use crate::trace::continue_trace;
use crate::tunnel::{Bodies, Origin};

/// The application as a service of the cluster. An error means that the application was not called.
pub(crate) struct Owner {
    pub(crate) application: Arc<dyn Application>,
    pub(crate) name: Arc<str>,
    pub(crate) exchanges: Arc<Exchanges>,
}

impl Extension for Owner {
    fn call(
        self: Arc<Self>,
        request: ServiceRequest,
    ) -> BoxFuture<'static, Result<Bytes, ServiceError>> {
        Box::pin(async move { self.answer(request).await })
    }

    fn stream(self: Arc<Self>, head: Bytes, stream: Stream) -> BoxFuture<'static, ()> {
        self.exchanges.arrived(&head, stream);
        Box::pin(async {})
    }
}

/// Calls the application, which holds the shard until its response is complete: at once, if the body is small and ready.
pub(crate) async fn handle(
    application: &dyn Application,
    environment: &Environment,
    mut request: Request<Body>,
    shard: Shard,
) -> Response<Result<Buffered, Body>> {
    request.extensions_mut().insert(shard.clone());
    continue_trace(request.headers_mut());
    let response = application.answer(request).await;
    response.map(|body| at_once(body).map_err(|rest| boxed(Guarded::new(rest, shard, environment))))
}

impl Owner {
    async fn answer(&self, call: ServiceRequest) -> Result<Bytes, ServiceError> {
        let received = read_request(&call.body);
        let Received {
            request,
            content,
            exchange,
        } = received
            .ok_or("the request cannot be read: do all nodes run the same release of funk-http?")?;
        let origin = Origin {
            cluster: call.cluster,
            node: call.from,
            name: self.name.clone(),
            exchange,
        };
        let shard = Shard::new(call.guard, call.key);
        let (request, bodies) = match content {
            RequestContent::Buffered => (request.map(Body::from), None),
            RequestContent::Streamed => {
                let mut bodies = origin.bodies().await?;
                let upload = (&mut bodies.upload).await;
                let upload = upload.map_err(|_| "the body of the request is gone")?;
                (request.map(|_| upload), Some(bodies))
            }
            RequestContent::Upgrade => return self.upgrade(&origin, shard).await,
        };
        let environment = origin.environment();
        let response = handle(&*self.application, environment, request, shard.clone()).await;
        Ok(respond(origin, bodies, response, shard, call.time_left).await)
    }

    async fn upgrade(&self, origin: &Origin, shard: Shard) -> Result<Bytes, ServiceError> {
        let tunnel = origin.upgrade(shard.clone()).await?;
        let request = tunnel.request.await;
        let request = request.map_err(|_| "the request is gone")?;
        let response = handle(&*self.application, origin.environment(), request, shard).await;
        let response = response.map(either);
        // The origin hears the response through the tunnel, or not at all.
        let _ = tunnel.response.send(response);
        let (head, ()) = Response::new(()).into_parts();
        let content = ResponseContent::Upgrade;
        Ok(write_response(&head, &Buffered::default(), content))
    }
}

/// The response with its body, if that is here at once and small. Otherwise the origin fetches the body.
async fn respond(
    origin: Origin,
    bodies: Option<Bodies>,
    response: Response<Result<Buffered, Body>>,
    shard: Shard,
    within: Duration,
) -> Bytes {
    let (head, body) = response.into_parts();
    let body = match body {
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
            () = shard.ended() => false,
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
