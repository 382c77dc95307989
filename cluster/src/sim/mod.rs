//! Simulates clusters under faults, all from one seed. Needs the feature `simulation`, and `--cfg tokio_unstable`.
//!
//! [`check`] tests an [`App`](crate::App) through its routes, and [`check_service`] a service on the core through its calls. The rest is
//! the crate [`funk_sim`], for tests that step a cluster themselves.

mod check;
mod connection;
mod events;
mod failing_work;
mod http;
mod rollout;
mod routes;
mod run;
mod service;
mod test_cluster;

use std::time::Duration;

pub use check::{Check, check, check_for, check_service};
pub use events::{EventSource, ServerEvent};
pub use funk_sim::runner::{Report, Summary};
pub use funk_sim::*;
pub use http::{BodyStream, HttpClient, HttpError};
pub use test_cluster::TestCluster;

/// One step of the simulation. Long steps make simulated time cheap.
const TICK: Duration = Duration::from_millis(5);
