//! Carts behind the layer for HTTP: the same puts and looks, which any node takes as HTTP requests, judged like all others.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use funk::{Answer, CallError, Cluster, Epoch, NodeId, ShardId};
use funk_http::{Body, EPOCH, EXECUTED, OWNER, SHARD, Shard, ShardLayer, Sharded};
use http::{HeaderName, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use tower::{Layer, ServiceExt};

use super::plan::Load;
use super::service::{Operation, Registers, Watched};

/// The header that names the cart.
const CART: HeaderName = HeaderName::from_static("x-cart");

/// The application on one run of a node.
pub(super) fn application(cluster: &Cluster, registers: Registers, load: Load) -> Sharded {
    let registers = Arc::new(registers);
    let application = tower::service_fn(move |request| {
        let registers = registers.clone();
        async move { Ok::<_, Infallible>(answer(&registers, request).await) }
    });
    let layer = ShardLayer::new(cluster.clone(), funk_http::key::header(CART.as_str()));
    layer.deadline(load.deadline).layer(application)
}

async fn answer(registers: &Registers, request: Request<Body>) -> Response<Full<Bytes>> {
    let done = async {
        let (head, body) = request.into_parts();
        let shard = head.extensions.get::<Shard>().cloned();
        let guard = Watched::of(shard.ok_or("no shard")?, registers.node, &registers.shared);
        let body = body.collect().await.map_err(|_| "no body")?.to_bytes();
        let operation = Operation::decode(&mut &body[..]).ok_or("no operation")?;
        let cart = head.headers.get(CART).ok_or("no cart")?;
        let done = registers.on_cart(&guard, cart.as_bytes(), operation).await;
        done.map_err(|_| "the store has refused it")
    };
    let (status, body) = match done.await {
        Ok(value) => (StatusCode::OK, value),
        Err(reason) => (StatusCode::CONFLICT, reason.into()),
    };
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    response
}

/// Asks the node whose application this is.
pub(super) async fn call(
    application: &Sharded,
    cart: &str,
    operation: Operation,
) -> Result<Answer, CallError> {
    let body = Full::new(operation.encode()).map_err(|never| match never {});
    // To put twice does no harm, to put late does.
    let request = Request::put("/").header(CART, cart);
    let request = request.body(body.boxed_unsync());
    let request = request.expect("a number is a header's value");
    let response = application.clone().oneshot(request).await;
    let (head, body) = response.unwrap_or_else(|never| match never {}).into_parts();
    let lost = |error| CallError::Ambiguous(format!("the body broke off: {error}"));
    let body = body.collect().await.map_err(lost)?.to_bytes();
    let text = || String::from_utf8_lossy(&body).into_owned();
    let header = |name| {
        let value = head.headers.get(name);
        value.and_then(|value| value.to_str().ok())
    };
    match (header(EXECUTED), head.status) {
        (Some("no"), _) => Err(CallError::Deadline { waited_for: text() }),
        (Some(_), _) => Err(CallError::Ambiguous(text())),
        (None, StatusCode::OK) => {
            let number = |name| header(name).and_then(|value| value.parse().ok());
            let (shard, epoch): (Option<u64>, Option<u64>) = (number(SHARD), number(EPOCH));
            let owner = header(OWNER).and_then(|owner| NodeId::new(owner).ok());
            Ok(Answer {
                body,
                owner: owner.expect("the layer names the owner"),
                shard: ShardId(shard.expect("the layer names the shard") as u32),
                epoch: Epoch(epoch.expect("the layer names the token")),
            })
        }
        (None, _) => Err(CallError::Service(body)),
    }
}
