//! The paths of a router, so that a summary can name the routes that never ran.

use axum::Router;
use funk_history::trace::{self, Handler, Source};

/// Axum shows them only in its debug output. If that changes, routes are merely named by the paths of their requests.
pub(crate) fn declare(router: &Router) {
    trace::declare(|| {
        let text = format!("{router:?}");
        let own = text.split("fallback_router").next().unwrap_or_default();
        let paths = own
            .split("): \"")
            .skip(1)
            .filter_map(|rest| rest.split('"').next());
        let paths = paths.map(|path| path.replace("__private__axum_nest_tail_param", "rest"));
        paths
            .map(|path| Handler::new(Source::Route, "", path))
            .collect()
    });
}
