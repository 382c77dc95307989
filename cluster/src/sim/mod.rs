//! Simulates clusters under faults, all from one seed. Needs the feature `simulation`, and `--cfg tokio_unstable`.
//!
//! [`check`] tests an [`App`](crate::App) through its routes. The rest is the crate [`funk_sim`], for programs that assemble a node
//! themselves.

mod check;
mod connection;
mod events;
mod http;
mod run;

pub use check::{Check, check};
pub use events::{EventSource, ServerEvent};
pub use funk_sim::runner::Report;
pub use funk_sim::*;
pub use http::{BodyStream, HttpClient, HttpError};
pub use run::TestCluster;
