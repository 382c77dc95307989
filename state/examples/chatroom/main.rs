//! Chat rooms with a durable history. A browser shows every message once and in order, whichever nodes crash or restart.
//!
//! Run `cargo run -p funk-state --example chatroom 1`, the same with 2 and 3, and open <http://127.0.0.1:8081/rooms/lobby>.
use axum::extract::{DefaultBodyLimit, Path};
use axum::http::header::CONTENT_TYPE;
use axum::response::Html;
use axum::routing::{get, post};
use axum::{Json, Router, serve::ListenerExt};
use funk_http::{ShardLayer, key};
use funk_state::{Entities, Entity, Entry, Error, Follow, Kind, Log, Snapshot};
use serde::{Deserialize, Serialize};

const POSTS: Log<Post> = Log::new("posts");
const POSTS_PER_PAGE: usize = 50;
const MAX_POST_BYTES: usize = 16 << 10;

#[derive(Default, Serialize, Deserialize)]
struct Room {}

#[derive(Serialize, Deserialize)]
struct Post {
    author: String,
    text: String,
}

async fn say(mut room: Entity<Room>, Json(post): Json<Post>) {
    POSTS.append(&mut room, &post);
}

async fn history(
    room: Snapshot<Room>,
    Path((_, index)): Path<(String, u64)>,
) -> Result<Json<Vec<Entry<Post>>>, Error> {
    POSTS.before(&room, index, POSTS_PER_PAGE).await.map(Json)
}

/// A private room would check its members here.
async fn events(room: Snapshot<Room>) -> Follow {
    POSTS.follow(&room).last(POSTS_PER_PAGE as u64)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt()
        .with_env_filter("warn,openraft=error")
        .init();
    let n: u16 = std::env::args().nth(1).map_or(Ok(1), |n| n.parse())?;
    let entities = Entities::builder().kind(Kind::<Room>::new("room")).build();
    let node = funk_config::local_node(n)?;
    let timeout = node.shutdown_timeout();
    let cluster = node.start(|builder| entities.install(builder)).await?;

    let routes = Router::new()
        .route(
            "/page.js",
            get(([(CONTENT_TYPE, "text/javascript")], include_str!("page.js"))),
        )
        .route("/rooms/{room}", get(Html(include_str!("page.html"))))
        .route("/rooms/{room}/posts", post(say))
        .route("/rooms/{room}/before/{index}", get(history))
        .route("/rooms/{room}/events", get(events))
        .layer(DefaultBodyLimit::max(MAX_POST_BYTES));
    let layer = ShardLayer::new(cluster.clone(), key::path_segment(1));
    let service = entities.behind(layer, routes).into_make_service();
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 8080 + n)).await?;
    let listener = listener.tap_io(|socket| drop(socket.set_nodelay(true)));
    let server = axum::serve(listener, service).with_graceful_shutdown(cluster.shutdown_signal()?);
    cluster.run_server(server, timeout).await?;
    Ok(())
}
