//! [`ShardLayer`], which wraps an application.

use std::convert::Infallible;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use funk::internal::extension::Worked;
use funk::transport::BoxFuture;
use funk::{Cluster, Metadata};
use http::request::Parts;
use http::{Method, Request, Response};
use http_body::Body as _;
use tokio::sync::OwnedSemaphorePermit;
use tower::{Layer, Service};
use tracing::Instrument;

use crate::internal::identity::{CALL, Follow, Follower, Identify, MAX_TIMEOUT, mark_repeated};
use crate::internal::proxy::{Chosen, Interim, TryNextOwner};
use crate::key::Key;
use crate::message::body::{Body, BoxError, Buffered, boxed, either};
use crate::message::grpc::Flavor;
use crate::message::outcome::{Failure, remove_own_headers, sign};
use crate::message::trace::trace_of;
use crate::origin::buffer::Buffers;
use crate::origin::exchange::Exchanges;
use crate::origin::expiry::Expiry;
use crate::origin::forward::{forward, is_idempotent, is_upgrade};
use crate::origin::lasting::Lasting;
use crate::overload::Limiter;
use crate::owner::application::{Application, Erased, Lent};
use crate::owner::running::Running;
use crate::owner::shard::{Holding, Shard};
use crate::owner::{Owner, handle};
use crate::streams::Streams;
use crate::wire::head::remove_hops;

/// The default timeout until a response begins: 30 s.
pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(30);
/// What the layer's service is called among those of the cluster, unless the layer has a name.
const DEFAULT_NAME: &str = "http";
/// Stands for no timeout, where one is needed.
const FOREVER: Duration = Duration::from_secs(365 * 24 * 3_600);

/// Routes each request to the owner of its shard, where the wrapped application handles it.
///
/// **Requests for one key run concurrently on the owner.** The layer guarantees that one node at a time serves a shard. It does
/// not queue or order the requests, so a handler that reads and then writes a key's state needs a lock or a transaction,
/// unless that state is an entity of the crate `funk-state`.
///
/// All nodes that own shards run the application behind such a layer. Put the layer around the *whole* application, with
/// [`layer`](Layer::layer): the owner must find the right handler by itself. With axum, [serve](Sharded::into_make_service) the
/// result, or give it to a router as its fallback. `Router::layer` puts a layer around each route instead, which does not work.
///
/// # Order of layers
///
/// **Request extensions do not travel between nodes.** Those that middleware outside this layer adds, and axum's `ConnectInfo`, reach
/// the handler only if the request happened to arrive on the owner. That always holds in a test with one node. So put authentication,
/// sessions and `Extension` inside, where they run on the owner: `shards.layer(routes.layer(authentication))`. Pass what only the
/// first node knows, such as the client's address, in a header that the outer middleware always overwrites.
#[derive(Clone)]
pub struct ShardLayer {
    cluster: Cluster,
    key: Arc<dyn Key>,
    name: Arc<str>,
    deadline: Duration,
    queue_timeout: Option<Duration>,
    identify: Option<Identification>,
    follow: Option<Arc<Follow>>,
    tries_next_owner: bool,
    manages_streams: bool,
    holding: Holding,
}

impl fmt::Debug for ShardLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ShardLayer({} of {:?})", self.name, self.cluster)
    }
}

impl ShardLayer {
    /// Creates a layer that finds the key of a request with `key`; see [`key`](crate::key).
    pub fn new(cluster: Cluster, key: impl Key) -> Self {
        Self {
            cluster,
            key: Arc::new(key),
            name: DEFAULT_NAME.into(),
            deadline: DEFAULT_DEADLINE,
            queue_timeout: None,
            identify: None,
            follow: None,
            tries_next_owner: false,
            manages_streams: false,
            holding: Holding::Never,
        }
    }

    /// Sets how long a request may take until its response begins; [`DEFAULT_DEADLINE`] if not set. The handler's future is dropped
    /// then. Each piece of the request's body restarts the timeout, so an upload that makes progress is not cut off.
    ///
    /// A gRPC call has its `grpc-timeout` instead. Without one it waits this long for an owner, and may then run for any time.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Sheds load: while the application cannot keep up, further requests wait in the layer, and get status 503 after `timeout`,
    /// or after a quarter of the [deadline](Self::deadline) if that is less. Their handlers are not called.
    ///
    /// The layer detects a queue by latencies that rise with the number of requests, so slow handlers, long polls and streams are
    /// not limited. A sudden burst of them may be delayed by about a second.
    ///
    /// The requests for an entity whose lock cannot keep up have a queue of their own, with the same timeout.
    ///
    /// With `None` every request reaches the application at once. That is the default, but an `App` of the crate `funk-cluster`
    /// sets [`DEFAULT_QUEUE_TIMEOUT`](crate::DEFAULT_QUEUE_TIMEOUT).
    pub fn queue_timeout(mut self, timeout: impl Into<Option<Duration>>) -> Self {
        self.queue_timeout = timeout.into();
        self
    }

    /// Names the application, if a node runs several behind layers of their own. The same on all nodes.
    pub fn name(mut self, name: &str) -> Self {
        self.name = name.into();
        self
    }

    /// Leaves the end of streams and WebSockets to the layer, as `funk proxy` does. They are held through a short expiry of the
    /// lease instead of being cut. When their shard moves, the layer closes WebSockets, event streams and gRPC streams at once and
    /// cleanly, instead of waiting for the application. An event stream whose client is no `EventSource` is aborted.
    ///
    /// Use it only if no handler keeps its [`Shard`] once its response has begun: a guard that has expired stays expired, even
    /// though its stream resumes.
    pub fn manage_streams(mut self) -> Self {
        self.manages_streams = true;
        self
    }
}

impl<S, B> Layer<S> for ShardLayer
where
    S: Service<Request<Body>, Response = Response<B>> + Clone + Send + Sync + 'static,
    S::Error: Into<BoxError>,
    S::Future: Send,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Service = Sharded;

    /// Puts the layer around an application. From then on other nodes can send requests to it.
    ///
    /// # Panics
    ///
    /// If this node has an application, or a service, of the same name.
    fn layer(&self, application: S) -> Sharded {
        let limiter = |timeout| Limiter::new(&self.cluster, timeout, self.deadline, None);
        let limiter = self.queue_timeout.map(limiter);
        self.around(Limiter::around(limiter, Arc::new(Erased(application))))
    }
}

#[doc(hidden)]
impl ShardLayer {
    /// See [`Key::may_be_secret`].
    pub fn has_secret_keys(&self) -> bool {
        self.key.may_be_secret()
    }

    /// Gives an identity to each request with such a method, and repeats it on a new owner.
    pub fn identify(
        mut self,
        identify: Arc<Identify>,
        needs_identity: fn(&Method) -> bool,
    ) -> Self {
        self.identify = Some((identify, needs_identity));
        self
    }

    /// Lets the node that has accepted a request replace its response.
    pub fn follow(mut self, hook: impl FnOnce(&Cluster) -> Arc<Follow>) -> Self {
        self.follow = Some(hook(&self.cluster));
        self
    }

    /// Keeps small requests of any method, for an application that responds with [`TryNextOwner`].
    pub fn try_next_owner(mut self) -> Self {
        self.tries_next_owner = true;
        self
    }

    /// Holds requests through an expiry of the lease.
    pub fn hold_requests(mut self, holding: Holding) -> Self {
        self.holding = holding;
        self
    }

    /// Like [`layer`](Layer::layer), for an application that does not need to own the heads of its requests.
    pub fn around(&self, application: Arc<dyn Application>) -> Sharded {
        let environment = self.cluster.environment();
        let exchanges = Exchanges::new(environment.next_seed());
        let streams = Streams::new(&self.cluster, self.manages_streams);
        let owner = Owner {
            streams: streams.clone(),
            application: application.clone(),
            name: self.name.clone(),
            exchanges: exchanges.clone(),
            running: Running::new(environment.clone()),
            holding: self.holding,
        };
        assert!(
            self.cluster.extend(&self.name, Arc::new(owner)),
            "node {} already has a service called {:?}: put one ShardLayer around the whole application, with \
             `ShardLayer::layer` and not with `Router::layer`, or give each its own `name`",
            self.cluster.node_id(),
            self.name,
        );
        Sharded(Arc::new(Shared {
            cluster: self.cluster.clone(),
            application,
            key: self.key.clone(),
            name: self.name.clone(),
            deadline: self.deadline,
            identify: self.identify.clone(),
            follow: self.follow.clone(),
            exchanges,
            streams,
            tries_next_owner: self.tries_next_owner,
            buffers: Buffers::new(environment.clone()),
            lasting: Lasting::default(),
            holding: self.holding,
        }))
    }
}

/// An application behind a [`ShardLayer`]. Every node accepts requests for every key.
#[derive(Clone)]
pub struct Sharded(Arc<Shared>);

/// [`Sharded`] with axum's own type of responses.
#[cfg(feature = "axum")]
type ForAxum =
    tower::util::MapResponse<Sharded, fn(Response<Body>) -> axum_core::response::Response>;

#[cfg(feature = "axum")]
impl Sharded {
    /// Turns this into what `axum::serve` takes. That is faster than a router with this as its fallback, which is needed only if
    /// some routes are to stay outside the layer.
    pub fn into_make_service(self) -> tower::make::Shared<ForAxum> {
        let convert = |response: Response<Body>| response.map(axum_core::body::Body::new);
        tower::make::Shared::new(ForAxum::new(self, convert))
    }
}

impl Sharded {
    /// Closes this owner's managed sockets as a hand-over would, and leaves new ones to the next owner. For a node that is about to leave.
    #[doc(hidden)]
    pub fn close_sockets(&self) {
        self.0.streams.closes_sockets.send_replace(true);
    }

    /// Serves a request whose key and deadline are not the layer's to choose.
    #[doc(hidden)]
    #[inline(never)]
    pub fn serve<'a>(
        &'a self,
        head: &'a mut Parts,
        body: Body,
        chosen: Chosen,
    ) -> BoxFuture<'a, Response<Body>> {
        remove_own_headers(&mut head.headers);
        Box::pin(self.0.serve(head, body, chosen))
    }
}

/// What gives identities, and the methods that need one.
type Identification = (Arc<Identify>, fn(&Method) -> bool);

pub(crate) struct Shared {
    pub(crate) cluster: Cluster,
    application: Arc<dyn Application>,
    key: Arc<dyn Key>,
    pub(crate) name: Arc<str>,
    deadline: Duration,
    identify: Option<Identification>,
    follow: Option<Arc<Follow>>,
    pub(crate) exchanges: Arc<Exchanges>,
    pub(crate) streams: Arc<Streams>,
    pub(crate) tries_next_owner: bool,
    pub(crate) buffers: Buffers,
    pub(crate) lasting: Lasting,
    holding: Holding,
}

impl fmt::Debug for Sharded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Sharded({} of {:?})", self.0.name, self.0.cluster)
    }
}

impl<B> Service<Request<B>> for Sharded
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        self.0.clone().begin(request.map(boxed))
    }
}

impl Shared {
    // Neither generic nor async, or all of the layer would be compiled into each crate that uses it.
    #[inline(never)]
    fn begin(
        self: Arc<Self>,
        request: Request<Body>,
    ) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
        Box::pin(async move {
            let (mut head, body) = request.into_parts();
            remove_own_headers(&mut head.headers);
            let chosen = match self.key.try_of(&head) {
                Ok(key) => Chosen::new(key, self.deadline, None),
                Err(reason) => {
                    let (flavor, failure) = (Flavor::of(&head.headers), reason.to_string());
                    let response = Failure::Invalid(failure).response(flavor == Flavor::Grpc);
                    return Ok(flavor.finish(response));
                }
            };
            Ok(self.serve(&mut head, body, chosen).await)
        })
    }

    async fn serve(&self, head: &mut Parts, mut body: Body, chosen: Chosen) -> Response<Body> {
        let (flavor, interim) = (Flavor::of(&head.headers), chosen.interim.as_ref());
        let identify = self.identify.as_ref();
        let identify = identify
            .filter(|(_, needs_identity)| chosen.key.is_some() && needs_identity(&head.method));
        let max = if identify.is_some() {
            MAX_TIMEOUT
        } else {
            FOREVER
        };
        let (environment, deadline) = (self.cluster.environment(), chosen.deadline);
        let expiry = Expiry::start(environment, &head.headers, &mut body, flavor, deadline, max);
        let follow = self.follow.as_ref().zip(chosen.key.as_ref());
        let follow = follow.map(|(follow, key)| (follow, Follower::new(key, head)));
        let answer = match chosen.key {
            None => {
                let answer = self.application.answer(Lent::new(head, body, interim));
                expiry.limit(answer).await.ok_or(Failure::Late)
            }
            Some(key) => {
                let _call = identify.map(|(identify, _)| {
                    let (identity, call) = identify(&key, expiry.timeout);
                    head.headers.insert(CALL, identity);
                    call
                });
                self.answer(key, head, body, interim, expiry).await
            }
        };
        let response = answer.unwrap_or_else(|failure| failure.response(flavor == Flavor::Grpc));
        flavor.finish(match follow {
            Some((follow, follower)) => follow(follower, response),
            None => response,
        })
    }

    /// Handles the request on this node, or forwards it to the owner of its shard.
    async fn answer(
        &self,
        key: Bytes,
        head: &mut Parts,
        mut body: Body,
        interim: Option<&Interim>,
        mut expiry: Expiry,
    ) -> Result<Response<Body>, Failure> {
        let (mut was_begun, has_identity) = (false, head.headers.contains_key(CALL));
        if !is_upgrade(head) {
            // The application sees the same request, whichever node received it.
            remove_hops(&mut head.headers);
            let request = Lent::new(head, body, interim);
            body = match self.here(&key, request, &mut expiry).await? {
                Here::Answered(response) => return Ok(response),
                Here::NotBegun(body) => body,
                Here::ShardLost(body) => {
                    was_begun = true;
                    body
                }
            };
        }
        let request = Lent::new(head, body, interim);
        // Boxed, because this future is far larger than that of a request that is handled locally.
        let mut answer = Box::pin(forward(self, key, request, expiry, &mut was_begun)).await;
        if was_begun {
            answer = answer.and_then(|response| mark_repeated(response, has_identity));
        }
        answer.map_err(|failure| match failure {
            // Not by the next owner, but perhaps by an earlier one.
            Failure::NotExecuted(reason) if was_begun => Failure::Lost(reason),
            failure => failure,
        })
    }

    /// Handles the request, if this node owns its shard.
    async fn here(
        &self,
        key: &Bytes,
        mut request: Lent<'_>,
        expiry: &mut Expiry,
    ) -> Result<Here, Failure> {
        let guard = || self.cluster.guard(self.cluster.shard_of(key)?);
        let is_idempotent = is_idempotent(&request.head.method, &request.head.headers);
        let kept = if !is_idempotent && !self.tries_next_owner {
            None
        } else if request.body.is_end_stream() {
            Some(Replay::default())
        } else if guard().is_some() {
            // No guard is held yet: a slow upload must not hold the shard.
            self.keep(&mut request, expiry, is_idempotent).await?
        } else {
            return Ok(Here::NotBegun(request.body));
        };
        let Some(guard) = guard() else {
            return Ok(Here::NotBegun(request.body));
        };
        let guard = self.holding.guard(guard, expiry.timeout);
        request.is_kept = kept.is_some();
        let (shard, epoch) = (guard.shard(), guard.epoch());
        let trace = || trace_of(&request.head.headers);
        let span = Metadata::serve_here(self.cluster.node_id(), shard, epoch, trace);
        let mut request = Some(request);
        let timeout = if expiry.is_renewable() {
            FOREVER
        } else {
            expiry.left()
        };
        let worked = {
            let begin = |guard| {
                let request = request.take().expect("it is begun once");
                let shard = Shard::new(guard, key.clone(), self.holding);
                handle(&*self.application, &self.streams, request, shard)
            };
            let work = pin!(self.cluster.work(guard, timeout, begin).instrument(span));
            match expiry.is_renewable() {
                true => expiry.limit(work).await.unwrap_or(Worked::TimeUp),
                false => work.await,
            }
        };
        match (worked, kept) {
            (Worked::Done(response), Some(kept))
                if self.tries_next_owner
                    && response.extensions().get::<TryNextOwner>().is_some() =>
            {
                Ok(Here::NotBegun(kept.body.into()))
            }
            (Worked::Done(response), _) => {
                let mut response = response.map(either);
                remove_hops(response.headers_mut());
                sign(&mut response, self.cluster.node_id(), shard, epoch);
                Ok(Here::Answered(response))
            }
            (Worked::Panicked, _) => Err(Failure::Broken("the handler panicked".to_owned())),
            (Worked::TimeUp, _) => Err(Failure::Late),
            (Worked::ShardLost, Some(kept)) if is_idempotent => {
                Ok(Here::ShardLost(kept.body.into()))
            }
            (Worked::ShardLost, _) => Err(Failure::Lost(
                "this node lost the shard while it worked on the request".to_owned(),
            )),
            (Worked::NotBegun, _) => {
                let body = request.map(|request| request.body);
                body.map(Here::NotBegun).ok_or(Failure::Late)
            }
        }
    }

    /// Keeps a copy of a body that may have to be sent to another owner.
    async fn keep(
        &self,
        request: &mut Lent<'_>,
        expiry: &mut Expiry,
        is_idempotent: bool,
    ) -> Result<Option<Replay>, Failure> {
        let (headers, body) = (&request.head.headers, std::mem::take(&mut request.body));
        let filled = self.buffers.fill(headers, body, expiry, is_idempotent);
        let (buffered, _permit) = filled.await?;
        let copy = buffered.as_ref().ok().cloned();
        request.body = either(buffered);
        Ok(copy.map(|body| Replay { body, _permit }))
    }
}

/// The result of trying to handle a request locally.
enum Here {
    Answered(Response<Body>),
    /// The request with this body was not executed, and is for another node.
    NotBegun(Body),
    /// The request is to be retried on the next owner, so it may be executed twice.
    ShardLost(Body),
}

/// A copy of a request's body, for the next owner.
#[derive(Default)]
struct Replay {
    body: Buffered,
    _permit: Option<OwnedSemaphorePermit>,
}
