//! Routes HTTP and gRPC requests to the node of a [`funk`] cluster that owns their shard.
//!
//! [`ShardLayer`] wraps a whole application: an axum router, tonic's routes, or any other tower service. Every node runs the same
//! application and accepts requests for every key. The owner of the request's shard runs the handler, which gets a [`Shard`]: the
//! proof of ownership, with a fencing token. Requests travel between nodes over the cluster's own port.
//!
//! ```no_run
//! # async fn serve(cluster: funk::Cluster) -> std::io::Result<()> {
//! use axum::{Router, routing::get, serve::ListenerExt};
//! use funk_http::{Shard, ShardLayer, key};
//! use tower::Layer;
//!
//! async fn read(shard: Shard) -> String {
//!     format!("served by the owner of shard {}, token {}", shard.shard(), shard.epoch())
//! }
//!
//! let carts = Router::new().route("/carts/{user}", get(read));
//! let carts = ShardLayer::new(cluster, key::path_segment(1)).layer(carts);
//! let app = Router::new().route("/live", get(|| async { "yes" })).fallback_service(carts);
//! let listener = tokio::net::TcpListener::bind("0.0.0.0:8080").await?;
//! // Without TCP_NODELAY, a response that is written in pieces can wait 40 ms.
//! axum::serve(listener.tap_io(|socket| drop(socket.set_nodelay(true))), app).await
//! # }
//! ```
//!
//! # What a client sees
//!
//! The headers [`funk-owner`](OWNER), [`funk-shard`](SHARD) and [`funk-epoch`](EPOCH) name the node that responded, the shard
//! and the fencing token. If the application did not respond, the layer sends an error response, whose header
//! [`funk-executed`](EXECUTED) states whether the request may have been executed. As with
//! [`Cluster::call`](funk::Cluster::call), the request can no longer run once that response has arrived. The section "What
//! clients see" of `docs/building/http.md` in the repository lists the HTTP and gRPC statuses.
//!
//! After a change of owner a request is retried automatically if its method is idempotent (RFC 9110) or it has an
//! `Idempotency-Key`, and its body has at most [`WHOLE_BYTES`]. A body without `Content-Length` must also end within 250 ms.

#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(feature = "health")]
mod console;
#[cfg(feature = "health")]
pub mod health;
#[doc(hidden)]
pub mod internal;
pub mod key;
mod layer;
mod message;
#[doc(hidden)]
pub mod mutants;
mod origin;
mod overload;
mod owner;
mod streams;
mod wire;

pub use layer::{DEFAULT_DEADLINE, ShardLayer, Sharded};
pub use message::body::{Body, BoxError, WHOLE_BYTES};
pub use message::outcome::{EPOCH, EXECUTED, OWNER, SHARD};
pub use overload::DEFAULT_QUEUE_TIMEOUT;
pub use owner::shard::Shard;
