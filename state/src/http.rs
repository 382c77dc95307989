//! Entities in handlers of axum, tonic and other tower services.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum_core::extract::FromRequestParts;
use axum_core::response::IntoResponse;
use bytes::Bytes;
use funk::OwnedShard;
use funk::runtime::Environment;
use funk::transport::BoxFuture;
use funk_http::identity::{Buffered, CALL, at_once, boxed, either, error_response, is_grpc};
use funk_http::{Body, BoxError, Shard, ShardLayer, Sharded, WHOLE_BYTES};
use http::header::CONTENT_LENGTH;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};
use tower::util::BoxCloneSyncService;
use tower::{Layer, Service, ServiceExt};
use xxhash_rust::xxh3::xxh3_64;

use crate::call_ids::CallIds;
use crate::engine::Engine;
use crate::engine::transaction::{self, Identity, Outcome, Reply};
use crate::record::{CallId, Fingerprint};
use crate::{Entities, Entity, EntityState, Error, ErrorKind};

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

impl Entities {
    /// Puts an application behind `layer`, such that its handlers can use the [`Entity`] of their request's key.
    ///
    /// A response with a status of 400 or more, or with a `grpc-status` other than 0, discards the handler's changes. Any other
    /// response leaves once they are durable. A request whose owner dies is repeated on the next owner, and changes its entity once;
    /// with an `Idempotency-Key` header, so does a client's own retry. **Other effects of a handler may happen twice.**
    ///
    /// ```
    /// use axum::{Json, Router, routing::post};
    /// use funk_http::{ShardLayer, key};
    /// use funk_state::{Entities, Entity};
    ///
    /// async fn add(mut cart: Entity<Vec<String>>, item: String) -> Json<usize> {
    ///     cart.push(item);
    ///     Json(cart.len())
    /// }
    ///
    /// # fn example(cluster: funk::Cluster, entities: Entities) {
    /// let routes = Router::new().route("/carts/{user}", post(add));
    /// let service = entities.behind(ShardLayer::new(cluster, key::path_segment(1)), routes);
    /// # }
    /// ```
    ///
    /// # Panics
    ///
    /// If the node already has an application of the layer's name.
    pub fn behind<S, B>(&self, layer: ShardLayer, application: S) -> Sharded
    where
        S: Service<Request<Body>, Response = Response<B>> + Clone + Send + Sync + 'static,
        S::Error: Into<BoxError>,
        S::Future: Send,
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        let application = application
            .map_response(|response| response.map(boxed))
            .map_err(Into::into);
        self.wrap(layer, BoxCloneSyncService::new(application))
    }

    // Not generic, so that it is compiled once.
    fn wrap(&self, layer: ShardLayer, application: Application) -> Sharded {
        let call_ids = CallIds::new(&Environment::current());
        let layer = layer.identify(Arc::new(move |key, timeout| {
            let call = CallIds::begin(call_ids.clone(), key);
            let CallId {
                caller,
                slot,
                number,
            } = call.id;
            let header = format!("{caller} {slot} {number} {}", crate::later(0, timeout));
            (
                HeaderValue::try_from(header).expect("digits and spaces are valid"),
                Box::new(call),
            )
        }));
        layer.layer(Transactional(Arc::new((self.0.clone(), application))))
    }
}

/// The identity and the timeout in the header that the first node has added.
fn read_call(header: &HeaderValue) -> Option<(CallId, Duration)> {
    let mut numbers = header.to_str().ok()?.split(' ').map(str::parse::<u64>);
    let mut next = || numbers.next()?.ok();
    let call = CallId {
        caller: next()?,
        slot: next()?.try_into().ok()?,
        number: next()?,
    };
    Some((call, Duration::from_millis(next()?)))
}

type Application = BoxCloneSyncService<Request<Body>, Response<Body>, BoxError>;

/// Runs each request that has a key as a transaction.
#[derive(Clone)]
struct Transactional(Arc<(Arc<Engine>, Application)>);

impl Service<Request<Body>> for Transactional {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<Body>, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let shared = self.0.clone();
        Box::pin(async move { serve(&shared.0, &shared.1, request).await })
    }
}

fn start(
    application: &Application,
    request: Request<Body>,
) -> BoxFuture<'static, Result<Response<Body>, BoxError>> {
    Box::pin(application.clone().oneshot(request))
}

async fn serve(
    engine: &Arc<Engine>,
    application: &Application,
    mut request: Request<Body>,
) -> Result<Response<Body>, BoxError> {
    let call = request
        .headers_mut()
        .remove(CALL)
        .as_ref()
        .and_then(read_call);
    let Some(shard) = request.extensions().get::<Shard>().cloned() else {
        return start(application, request).await;
    };
    let (parts, body) = request.into_parts();
    let (body, is_grpc) = (at_once(body), is_grpc(&parts.headers));
    // A node whose program has no entities yet sends no identity.
    let (identity, time_left) = call.map_or((Identity::None, Duration::ZERO), |(call, timeout)| {
        (Identity::Call(call), timeout)
    });
    let identity = idempotency_key(&parts, &body).unwrap_or(identity);
    let owned = OwnedShard {
        shard: shard.shard(),
        epoch: shard.epoch(),
    };
    let request = transaction::Request {
        owned,
        key: shard.key().clone(),
        identity,
        chain: Vec::new(),
        time_left,
    };
    let mut body = body.map_err(Some);
    let outcome = engine.execute(request, move || {
        // A streamed body can be read only once.
        let body = match &mut body {
            Ok(buffered) => buffered.clone().into(),
            Err(streamed) => streamed.take()?,
        };
        let response = start(application, Request::from_parts(parts.clone(), body));
        Some(async move {
            let response = response
                .await
                .map_err(|error| Error::invalid(format!("the application failed: {error}")))?;
            Ok(response.map(at_once))
        })
    });
    Ok(match outcome.await {
        Ok(Outcome::Handled(response)) => response.map(either),
        Ok(Outcome::Replayed(recorded)) => {
            replay(&recorded).unwrap_or_else(|error| respond(&error, is_grpc))
        }
        Err(error) => respond(&error, is_grpc),
    })
}

/// The identity that the client has given the request, if any.
pub(crate) fn idempotency_key(parts: &Parts, body: &Result<Buffered, Body>) -> Option<Identity> {
    let key = parts.headers.get(IDEMPOTENCY_KEY);
    let key = key.filter(|key| !key.is_empty() && !parts.method.is_safe())?;
    let target = parts
        .uri
        .path_and_query()
        .map_or("", |target| target.as_str());
    let head = xxh3_64(format!("{} {target}", parts.method).as_bytes());
    // A body that is too long to be buffered is known by its length.
    let is_long = |length: &&HeaderValue| {
        length
            .to_str()
            .is_ok_and(|text| text.parse().is_ok_and(|bytes: usize| bytes > WHOLE_BYTES))
    };
    let length = parts
        .headers
        .get(CONTENT_LENGTH)
        .filter(is_long)
        .map(HeaderValue::as_bytes);
    let body = body
        .as_ref()
        .ok()
        .map(|body| &body.bytes[..])
        .or(length)
        .map(xxh3_64);
    Some(Identity::IdempotencyKey(
        Bytes::copy_from_slice(key.as_bytes()),
        Fingerprint { head, body },
    ))
}

/// Whether a response reports success, as far as it has arrived.
pub fn is_success(response: &Response<Result<Buffered, Body>>) -> bool {
    let body = response.body().as_ref().ok();
    let trailers = body.and_then(|body| body.trailers.as_ref());
    let mut statuses = [response.headers()]
        .into_iter()
        .chain(trailers)
        .filter_map(|fields| fields.get("grpc-status"));
    response.status().as_u16() < 400 && statuses.all(|status| status == "0")
}

/// A response in a receipt: status, headers, body and trailers. Part of the stored format.
type Recorded<'a> = (u16, Fields<'a>, &'a [u8], Option<Fields<'a>>);
type Fields<'a> = Vec<(&'a str, &'a [u8])>;

impl Reply for Response<Result<Buffered, Body>> {
    fn is_success(&self) -> bool {
        is_success(self)
    }

    fn record(&self) -> Option<Bytes> {
        fn fields(map: &HeaderMap) -> Fields<'_> {
            map.iter()
                .map(|(name, value)| (name.as_str(), value.as_bytes()))
                .collect()
        }
        // An upgraded connection cannot be replayed.
        let body = self
            .body()
            .as_ref()
            .ok()
            .filter(|_| !self.status().is_informational())?;
        let recorded: Recorded<'_> = (
            self.status().as_u16(),
            fields(self.headers()),
            &body.bytes,
            body.trailers.as_ref().map(fields),
        );
        Some(
            postcard::to_stdvec(&recorded)
                .ok()?
                .into_boxed_slice()
                .into(),
        )
    }
}

pub(crate) fn replay(recorded: &Bytes) -> Result<Response<Body>, Error> {
    let message = "an earlier attempt succeeded, but its response cannot be read";
    decode(recorded).ok_or_else(|| Error::new(ErrorKind::ReplyLost, message))
}

fn decode(recorded: &Bytes) -> Option<Response<Body>> {
    let (status, headers, body, trailers): Recorded<'_> = postcard::from_bytes(recorded).ok()?;
    let map = |fields: Fields<'_>| -> Option<HeaderMap> {
        let field = |(name, value): (&str, &[u8])| {
            Some((name.parse().ok()?, HeaderValue::from_bytes(value).ok()?))
        };
        fields.into_iter().map(field).collect()
    };
    let trailers = match trailers {
        Some(fields) => Some(map(fields)?),
        None => None,
    };
    let mut response = Response::new(
        Buffered {
            bytes: recorded.slice_ref(body),
            trailers,
        }
        .into(),
    );
    *response.status_mut() = StatusCode::from_u16(status).ok()?;
    *response.headers_mut() = map(headers)?;
    Some(response)
}

/// The HTTP and gRPC status of an error: the table in `docs/entities.md`.
pub fn statuses(error: &Error) -> (StatusCode, u16) {
    match error.kind() {
        ErrorKind::Ambiguous => (StatusCode::BAD_GATEWAY, 2),
        ErrorKind::Unavailable | ErrorKind::Overloaded => (StatusCode::SERVICE_UNAVAILABLE, 14),
        ErrorKind::Full => (StatusCode::INSUFFICIENT_STORAGE, 8),
        ErrorKind::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, 8),
        ErrorKind::KeyReused => (StatusCode::UNPROCESSABLE_ENTITY, 3),
        ErrorKind::ReplyLost => (StatusCode::CONFLICT, 6),
        ErrorKind::Cycle => (StatusCode::INTERNAL_SERVER_ERROR, 10),
        ErrorKind::Unreadable => (StatusCode::INTERNAL_SERVER_ERROR, 15),
        ErrorKind::Panicked | ErrorKind::Invalid => (StatusCode::INTERNAL_SERVER_ERROR, 13),
    }
}

fn respond(error: &Error, is_grpc: bool) -> Response<Body> {
    let (status, grpc) = statuses(error);
    error_response(
        status,
        is_grpc.then_some(grpc),
        error.may_be_executed(),
        error.to_string(),
    )
}

/// Lets a handler pass on the error of an [`ask`](Entity::ask) with `?`.
impl IntoResponse for Error {
    fn into_response(self) -> axum_core::response::Response {
        respond(&self, false).map(axum_core::body::Body::new)
    }
}

impl<T: EntityState, S: Send + Sync> FromRequestParts<S> for Entity<T> {
    type Rejection = Error;

    async fn from_request_parts(_: &mut Parts, _: &S) -> Result<Self, Error> {
        Self::current().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let trailers = Some(HeaderMap::from_iter([(
            HeaderName::from_static("t"),
            HeaderValue::from(2),
        )]));
        let body = Ok::<_, Body>(Buffered {
            bytes: "ok".into(),
            trailers,
        });
        let response = Response::builder()
            .status(201)
            .header("h", "1")
            .body(body)
            .unwrap();
        let golden = Bytes::from_static(b"\xc9\x01\x01\x01h\x011\x02ok\x01\x01\x01t\x012");
        assert_eq!(response.record().unwrap(), golden);
        assert_eq!(
            replay(&golden).unwrap().map(at_once).record().unwrap(),
            golden
        );
    }
}
