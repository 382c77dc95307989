//! Decides the key and the deadline of each request, in front of the layer.

pub(crate) mod declared;
mod ids;
mod json;
mod key;
pub(crate) mod keyless;
pub(crate) mod kinds;
mod routes;
mod wrapper;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use funk::Cluster;
use funk_http::internal::proxy::{Chosen, Failure, Flavor, Interim};
use funk_http::key::Ambiguous;
use funk_http::{Body, Sharded};
use http::request::Parts;
use http::{HeaderName, Response, StatusCode};

use crate::front::Handler;
use crate::headers::RequestFilter;
use crate::reserved::Reserved;
use declared::DeclaredRoutes;
use ids::{IdIn, Ids};
use json::JsonReader;
use key::KeyIn;
use routes::Route;
pub(crate) use routes::{Delivery, Routes};
use wrapper::{MISSING_SECRET, Wrapper};

/// How often the file of `--await-routes` is looked for.
const AWAIT_INTERVAL: Duration = Duration::from_millis(10);

/// The arguments that decide where a request goes.
#[derive(Args, Clone, Debug)]
pub(crate) struct RoutingArgs {
    /// Where the key of a request is: path:N (a segment of the path, counted from 0), header:NAME, query:NAME, cookie:NAME,
    /// json:FIELD (of the body), or none
    #[arg(long, value_name = "WHERE", value_parser = key::parse, required_unless_present_any = ["route", "routes_file"])]
    key: Option<KeyIn>,
    /// Another key, kind or deadline for the paths below a prefix, such as '/carts/{key} kind=cart' or '/orders key=json:customer
    /// deadline=5'. Can be repeated; the longest prefix wins, and * matches any one segment. Each kind has entities of its own. With
    /// state=inline or state=pipelined the value of --state arrives with the request
    #[arg(long, value_name = "ROUTE", value_parser = routes::parse, value_delimiter = ',')]
    route: Vec<Route>,
    /// File with the routes that the program declares, as `funk routes` writes it. It is read at the start, and --route wins
    #[arg(long, value_name = "FILE")]
    routes_file: Option<PathBuf>,
    /// For `funk dev`, which starts the proxy before the program: the node is not ready until --routes-file exists
    #[arg(long, hide = true, requires = "routes_file")]
    await_routes: bool,
    /// A key that the program chooses and sends in a response: cookie:NAME, header:NAME, or query:sid for Socket.IO. Clients get it
    /// with a prefix that leads back to the same shard. Can be repeated
    #[arg(long, value_name = "WHERE", value_parser = ids::parse, value_delimiter = ',')]
    wrap_id: Vec<IdIn>,
    /// File with the secret that signs the ids of --wrap-id, the same for all proxies. Further lines are secrets that are only accepted
    #[arg(long, value_name = "FILE", requires = "wrap_id")]
    wrap_id_secret: Option<PathBuf>,
    /// Request headers that reach the program although their names have `_` or other punctuation, such as api_key. Others are
    /// discarded, because many servers take X_User for X-User
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    allow_headers: Vec<HeaderName>,
}

/// The checked arguments.
pub(crate) struct Routing {
    pub(crate) routes: Arc<Routes>,
    /// The file of `--await-routes`.
    awaited: Option<PathBuf>,
    ids: Vec<IdIn>,
    wrapper: Wrapper,
    pub(crate) filter: Arc<RequestFilter>,
    reserved: Reserved,
    json: JsonReader,
    /// Only a gateway has them.
    pub(crate) placeholders: Option<keyless::Placeholders>,
}

impl Routing {
    /// `deadline` is that of requests whose route has none.
    pub(crate) fn new(
        arguments: RoutingArgs,
        deadline: Duration,
        reserved: Reserved,
    ) -> Result<Self, String> {
        let routes = Routes::new(arguments.route, arguments.key, deadline)?;
        let mut awaited = None;
        match arguments.routes_file {
            Some(file) if arguments.await_routes => awaited = Some(file),
            file => declare(&routes, file.as_deref())?,
        }
        let mut ids: Vec<IdIn> = Vec::new();
        for id in arguments.wrap_id {
            if !routes.keys().any(|key| id.is(key)) {
                return Err(format!(
                    "--wrap-id {id} is not a key: add --key {id}, or a --route with key={id}"
                ));
            }
            if !ids.contains(&id) {
                ids.push(id);
            }
        }
        let wrapper = match arguments.wrap_id_secret {
            Some(file) => Wrapper::load(&file)?,
            None if ids.is_empty() => Wrapper::default(),
            None => return Err(MISSING_SECRET.to_owned()),
        };
        // A wrapped id is a session's.
        if !ids.is_empty() || routes.keys().any(KeyIn::may_be_secret) {
            funk_state::internal::blob::redact_keys();
        }
        let routes = Arc::new(routes);
        let filter = RequestFilter {
            allowed: arguments.allow_headers,
            routes: routes.clone(),
        };
        Ok(Self {
            routes,
            wrapper,
            filter: Arc::new(filter),
            awaited,
            ids,
            reserved,
            json: JsonReader::new(),
            placeholders: None,
        })
    }

    /// Completes once all routes are known.
    pub(crate) fn complete(&self) -> impl Future<Output = ()> + Send + use<> {
        let (routes, awaited) = (self.routes.clone(), self.awaited.clone());
        async move {
            while awaited.is_some() && declare(&routes, awaited.as_deref()).is_err() {
                tokio::time::sleep(AWAIT_INTERVAL).await;
            }
        }
    }

    /// Puts the routing in front of a layer whose key is [`no_key`].
    pub(crate) fn around(self, cluster: Cluster, sharded: Sharded) -> Arc<Routed> {
        Arc::new(Routed {
            routing: self,
            cluster,
            sharded,
            keyless: Arc::default(),
        })
    }
}

/// Adds the routes of `--routes-file`.
fn declare(routes: &Routes, file: Option<&Path>) -> Result<(), String> {
    let declared = file.map(DeclaredRoutes::read).transpose()?;
    routes
        .declared
        .get_or_init(|| declared.unwrap_or_default().0);
    if routes.keys().any(KeyIn::may_be_secret) {
        funk_state::internal::blob::redact_keys();
    }
    Ok(())
}

/// The [`Key`](funk_http::key::Key) of the layer behind [`Routed`], which chooses all keys itself.
pub(crate) fn no_key(_: &Parts) -> Option<Bytes> {
    None
}

/// The layer with the routing in front of it.
pub(crate) struct Routed {
    routing: Routing,
    cluster: Cluster,
    sharded: Sharded,
    /// Each request without a key holds a clone until its response begins.
    keyless: Arc<()>,
}

impl Handler for Arc<Routed> {
    async fn handle(
        &self,
        head: &mut Parts,
        body: Body,
        interim: Option<Interim>,
    ) -> Response<Body> {
        let flavor = Flavor::of(&head.headers);
        let served = self.serve(head, body, interim).await;
        served.unwrap_or_else(|rejection| rejection.response(flavor))
    }
}

impl Routed {
    /// Whether the program is working on a request that no hand-over waits for.
    pub(crate) fn has_keyless_requests(&self) -> bool {
        Arc::strong_count(&self.keyless) > 1
    }

    /// Sends a request that the proxy itself has made to the owner of a key.
    pub(crate) async fn call(
        &self,
        key: Bytes,
        head: &mut Parts,
        body: Body,
        deadline: Duration,
    ) -> Response<Body> {
        let chosen = Chosen::new(Some(key), deadline, None);
        self.sharded.serve(head, body, chosen).await
    }

    async fn serve(
        &self,
        head: &mut Parts,
        mut body: Body,
        interim: Option<Interim>,
    ) -> Result<Response<Body>, Rejection> {
        let (routing, environment) = (&self.routing, self.cluster.environment());
        // The owner checks this too, but many spellings of a reserved path are ambiguous and would not get that far.
        if routing.reserved.contains(head.uri.path()) {
            return Err(
                Failure::Forbidden("this path is reserved for the proxy".to_owned()).into(),
            );
        }
        if routing.routes.is_undecided(head) {
            let reason = "the program has not declared its routes yet";
            return Err(Failure::NotExecuted(reason.to_owned()).into());
        }
        let (place, mut deadline) = routing.routes.find(head)?;
        let mut key = place.in_head(head)?;
        if let KeyIn::Json(field) = place {
            let start = environment.now();
            let read = routing
                .json
                .key(field, &head.headers, body, environment, deadline);
            (key, body) = Box::pin(read).await?;
            deadline = deadline.saturating_sub(environment.now().since(start));
        }
        let ids = Ids::unwrap(
            &routing.ids,
            &routing.wrapper,
            head,
            place,
            key,
            &self.cluster,
        );
        let key = ids.key();
        // The owner reads some reserved headers before it filters, so a client's must not reach it.
        routing.filter.apply(&mut head.headers);
        if key.is_some() {
            routing.routes.announce_kind(head);
        }
        let _keyless = key.is_none().then(|| self.keyless.clone());
        let key = key.or_else(|| Some(routing.placeholders.as_ref()?.mark(head)));
        let chosen = Chosen::new(key, deadline, interim);
        let response = self.sharded.serve(head, body, chosen).await;
        match routing.ids.is_empty() {
            true => Ok(response),
            false => Ok(Box::pin(ids.wrap(response, deadline)).await?),
        }
    }
}

/// Why the routing responds by itself.
#[derive(Debug)]
struct Rejection {
    failure: Failure,
    /// A more specific HTTP status than the failure's.
    status: Option<StatusCode>,
}

impl Rejection {
    fn invalid(status: StatusCode, reason: String) -> Self {
        Self {
            failure: Failure::Invalid(reason),
            status: Some(status),
        }
    }

    fn response(self, flavor: Flavor) -> Response<Body> {
        let mut response = self.failure.response(flavor == Flavor::Grpc);
        // A gRPC status travels in a 200 response.
        if let Some(status) = self.status.filter(|_| response.status() != StatusCode::OK) {
            *response.status_mut() = status;
        }
        flavor.finish(response)
    }
}

impl From<Failure> for Rejection {
    fn from(failure: Failure) -> Self {
        Self {
            failure,
            status: None,
        }
    }
}

impl From<Ambiguous> for Rejection {
    fn from(reason: Ambiguous) -> Self {
        Failure::Invalid(reason.to_string()).into()
    }
}
