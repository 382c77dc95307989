//! [`DevConsole`]: the console for the nodes of `funk dev`. It may make changes.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::HeaderValue;
use axum::http::header::AUTHORIZATION;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Redirect, Response};
use funk::ids::ClusterName;

use super::access::{Access, authorize};
use super::session::Session;
use crate::state::connection::Connection;

#[derive(Clone)]
pub(crate) struct DevConsole {
    cluster: ClusterName,
    session: Arc<Session>,
}

impl DevConsole {
    pub(crate) fn new(cluster: ClusterName, nodes: Vec<SocketAddr>) -> Self {
        let connection = Connection::local(cluster.clone(), nodes);
        let access = Access {
            is_dev: true,
            ..Access::for_operator(true)
        };
        let session = Arc::new(Session::new(connection, access));
        Self { cluster, session }
    }

    /// The token is in the path, so that a test needs nothing but this URL, to which it appends its own path.
    pub(crate) fn url(&self, address: SocketAddr) -> String {
        format!("http://{address}/{}", self.session.access.token)
    }

    /// Combines the [page](Self::routes) with further routes that need the token. The caller adds [`same_origin`](super::access::same_origin).
    pub(crate) fn with_api(&self, page: Router, api: Router) -> Router {
        let access = &self.session.access;
        let api = api.route_layer(from_fn_with_state(access.clone(), authorize));
        // As a fallback, so that it routes by the path without the token.
        Router::new()
            .fallback_service(page.merge(api))
            .layer(from_fn_with_state(access.clone(), take_token))
    }

    /// The page and its own API.
    pub(crate) fn routes(&self) -> Router {
        super::routes(self.session.clone())
    }

    /// Reaches the cluster at this address from now on.
    pub(crate) async fn follow(&self, node: SocketAddr) {
        let connection = Connection::local(self.cluster.clone(), vec![node]);
        self.session.reconnect(connection).await;
    }
}

/// Moves the token from the start of the path to the header `Authorization`. The token alone opens the page.
async fn take_token(State(access): State<Access>, mut request: Request, next: Next) -> Response {
    let (target, token) = (request.uri().path_and_query(), &access.token);
    let parts = target.and_then(|target| {
        let target = target.as_str().strip_prefix('/')?;
        target.split_at_checked(token.len())
    });
    if let Some((_, rest)) = parts.filter(|(given, _)| access.accepts(given.as_bytes())) {
        if matches!(rest, "" | "/") {
            return Redirect::to(&format!("/#token={token}")).into_response();
        }
        if let Ok(uri) = rest.parse() {
            let header = HeaderValue::try_from(format!("Bearer {token}"));
            let header = header.expect("a token has only digits");
            request.headers_mut().insert(AUTHORIZATION, header);
            *request.uri_mut() = uri;
        }
    }
    next.run(request).await
}
