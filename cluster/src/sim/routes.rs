//! The routes of a program, so that faults and the summary can name them.

use std::convert::Infallible;

use axum::Router;
use axum::body::Body;
use axum::extract::MatchedPath;
use axum::http::{Request, Response};
use axum::routing::Route;
use funk_history::trace::{self, Handler, Source};
use futures_util::FutureExt;
use tower::layer::layer_fn;
use tower::{ServiceExt, service_fn};

/// A copy of a program's router that runs no handler, and only declares the route that a request matches.
#[derive(Clone, Debug)]
pub(super) struct Routes(Router);

impl Routes {
    pub(super) fn new(router: &Router) -> Self {
        trace::declare(|| guess_all(router));
        let declare = |request: Request<Body>| async move {
            let path = request.extensions().get::<MatchedPath>();
            trace::declare(|| Vec::from_iter(path.map(|path| route(path.as_str()))));
            Ok::<_, Infallible>(Response::new(Body::empty()))
        };
        Self(
            router
                .clone()
                .layer(layer_fn(move |_: Route| service_fn(declare))),
        )
    }

    /// Call this before the program gets the request.
    pub(super) fn declare_route_of<B>(&self, request: &Request<B>) {
        let mut probe = Request::new(Body::empty());
        *probe.uri_mut() = request.uri().clone();
        self.0.clone().oneshot(probe).now_or_never();
    }
}

fn route(path: &str) -> Handler {
    Handler::new(Source::Route, "", path)
}

/// Axum lists its routes only in its debug output. If that changes, the summary only lacks the routes that never ran.
fn guess_all(router: &Router) -> Vec<Handler> {
    let text = format!("{router:?}");
    let own = text.split("fallback_router").next().unwrap_or_default();
    let paths = own
        .split("): \"")
        .skip(1)
        .filter_map(|rest| rest.split('"').next());
    let paths = paths.map(|path| path.replace("__private__axum_nest_tail_param", "rest"));
    paths.map(|path| route(&path)).collect()
}
