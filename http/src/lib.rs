//! Brings HTTP and gRPC requests to the node of a [`funk`] cluster that owns their shard.
//!
//! [`ShardLayer`] goes around a whole application: an axum router, tonic's routes, or any other tower service. Every node
//! runs the same application, and can be asked for anything. The owner of the request's shard runs the handler, which gets
//! a [`Shard`], the proof of that, with a fencing token. Requests travel between nodes over the cluster's own port.
//!
//! ```no_run
//! # async fn serve(cluster: funk::Cluster) -> std::io::Result<()> {
//! use axum::{Router, routing::get};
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
//! axum::serve(tokio::net::TcpListener::bind("0.0.0.0:8080").await?, app).await
//! # }
//! ```
//!
//! # What a client sees
//!
//! The response names who answered in the headers `funk-owner`, `funk-shard` and `funk-epoch`. A request that fails is as
//! exact as [`Cluster::call`](funk::Cluster::call): when the response arrives, it is not executed any more. The header
//! `funk-executed` says whether it may have been.
//!
//! | status | `funk-executed` | gRPC status | |
//! | --- | --- | --- | --- |
//! | 503 | `no` | `UNAVAILABLE` | nobody could take the request before its deadline, or too many are waiting |
//! | 502 | `maybe` | `UNKNOWN` | the owner was lost while it worked on the request |
//! | 504 | `maybe` | `DEADLINE_EXCEEDED` | the deadline passed while the owner worked on the request |
//! | 500 | `maybe` | `INTERNAL` | the handler panicked, or returned an error |
//! | 408 | `no` | `DEADLINE_EXCEEDED` | the request's own body did not arrive in time |
//!
//! After a change of owner a request is sent again by itself if its method is idempotent (RFC 9110) or it has an
//! `Idempotency-Key`, and its body has at most [`WHOLE_BYTES`]. A body without `Content-Length` must also end within 250 ms.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod application;
mod body;
#[cfg(feature = "health")]
#[doc(hidden)]
pub mod console;
mod exchange;
mod forward;
mod guarded_work;
mod head;
#[cfg(feature = "health")]
pub mod health;
pub mod key;
mod layer;
mod outcome;
mod owner;
#[doc(hidden)]
pub mod proxy;
mod shard;
mod trace;
mod tunnel;

pub use body::{Body, BoxError, WHOLE_BYTES};
#[doc(hidden)]
pub use forward::splice;
pub use layer::{DEFAULT_DEADLINE, ShardLayer, Sharded};
pub use outcome::{EPOCH, EXECUTED, OWNER, SHARD};
pub use shard::Shard;
