//! Turns a service into a cluster with durable state per key. This crate is all of funk in one dependency.
//!
//! ```no_run
//! use axum::{Router, routing::post};
//! use funk_cluster::{App, Entity, Kind, key};
//!
//! async fn visit(mut visits: Entity<u64>) -> String {
//!     *visits += 1; // One request at a time has the entity.
//!     visits.to_string() // Sent once the change is durable.
//! }
//!
//! #[tokio::main]
//! async fn main() -> std::process::ExitCode {
//!     let routes = Router::new().route("/pages/{page}", post(visit));
//!     App::new(key::path_segment(1), routes).kind(Kind::<u64>::new("visits")).run().await
//! }
//! ```
//!
//! Start with [`App`] and [`Entity`]. The crates below them are here too, for programs that assemble a node themselves.
//!
//! | feature | adds |
//! | --- | --- |
//! | `postgres` | the PostgreSQL store, selected by `FUNK_STATE=postgres://...` |
//! | `metrics` | `/metrics` for Prometheus |
//! | `testing` | `App::test`: handlers without ports, on a clock that the test advances |
//! | `simulation` | `testing`, and `sim`: whole clusters under faults. Needs `--cfg tokio_unstable` |
//! | `clap` | [`config::Config`] as command-line flags |

mod app;
#[doc(hidden)]
pub mod internal;
mod marks;
mod run;
mod settings;
#[cfg(feature = "simulation")]
pub mod sim;
#[cfg(feature = "testing")]
mod testing;

pub use app::App;
pub use axum::body::Bytes;
pub use funk::{self as node, Cluster, typed::Message};
pub use funk_config as config;
pub use funk_http::{self as http, Shard, ShardLayer, key};
pub use funk_quic as quic;
pub use funk_state::*;
pub use marks::{moment, sometimes};
#[cfg(feature = "testing")]
pub use testing::TestApp;
