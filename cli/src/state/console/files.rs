//! The files of the page, which are built into the program. They hold no data, so they need no token.

use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        [$((concat!("/page/", $name), include_str!(concat!("page/", $name)))),*]
    };
}

pub(super) fn routes() -> Router {
    let files = files![
        "style.css",
        "main.js",
        "api.js",
        "commands.js",
        "dialog.js",
        "differences.js",
        "dom.js",
        "format.js",
        "job-groups.js",
        "job-repairs.js",
        "json.js",
        "pages.js",
        "routes.js",
        "shell.js",
        "sources.js",
        "widgets.js",
        "views/entities.js",
        "views/entity.js",
        "views/finished.js",
        "views/history.js",
        "views/jobs.js",
        "views/limits.js",
        "views/load.js",
        "views/messages.js",
        "views/nodes.js",
        "views/overview.js",
        "views/timeline.js",
        "views/timers.js",
    ];
    let all = files
        .into_iter()
        .chain([("/", include_str!("page/index.html"))]);
    all.fold(Router::new(), |routes, (path, text)| {
        let media_type = match path.rsplit_once('.') {
            Some((_, "js")) => "text/javascript; charset=utf-8",
            Some((_, "css")) => "text/css; charset=utf-8",
            _ => "text/html; charset=utf-8",
        };
        let file = move || async move { ([(CONTENT_TYPE, media_type)], text) };
        routes.route(path, get(file))
    })
}
