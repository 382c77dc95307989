//! Durable state per key for [`funk`] clusters: one request at a time, stored before it is acknowledged, exactly once.
//!
//! An *entity* is the state of one key. A handler gets it as an [`Entity`] and changes it like a local variable. The crate locks and
//! loads it, commits the change before the reply leaves, and repeats a call whose owner died without applying it twice.
//!
//! ```
//! use funk::typed::Message;
//! use funk_state::{Entities, Entity, EntityClient, Kind};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Default, Serialize, Deserialize)]
//! struct Counter { value: i64 }
//!
//! #[derive(Serialize, Deserialize)]
//! struct Add(i64);
//!
//! impl Message for Add {
//!     type Reply = i64;
//! }
//!
//! async fn add(mut counter: Entity<Counter>, Add(n): Add) -> i64 {
//!     counter.value += n;
//!     counter.value
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let transport = funk::transport::memory::MemoryNetwork::new().transport();
//! let entities = Entities::builder().kind(Kind::new("counter").on(add)).build();
//! let node = funk::Cluster::builder("shop", "n1").transport(transport);
//! let node = node.storage(funk::Storage::memory()); // In production: `Storage::dir`.
//! let cluster = entities.install(node).start().await?;
//! # assert!(cluster.operational(std::time::Duration::from_secs(60)).await);
//!
//! let counters = EntityClient::from(cluster);
//! assert_eq!(counters.ask("apples", Add(2)).await?, 2);
//! assert_eq!(counters.ask("apples", Add(3)).await?, 5);
//! # Ok(())
//! # }
//! ```
//!
//! | to | use |
//! | --- | --- |
//! | reach entities from axum or tonic | `Entities::behind` |
//! | act later | [`Entity::set_timer`], [`Kind::on_timer`] |
//! | act at an interval, or by a cron expression | [`Entity::set_repeating_timer`], [`Repeat`] |
//! | keep changes despite an error | [`Entity::keep_changes`] |
//! | call another entity | [`Entity::ask`] |
//! | change another entity exactly once | [`Entity::send`] |
//! | keep more than one value | [`Map`], [`Log`] |
//! | list keys, or find entities by their content | [`EntityClient::keys`], [`Index`] |
//! | read without waiting for the lock | [`Snapshot`] |
//! | follow a log | [`EntityClient::subscribe`], `Log::follow` |
//! | work for minutes or hours | [`Entity::start_job`], [`Job`] |
//! | call a durable function, and await its result | [`JobFunction`], [`EntityClient::run`], [`Job::run`] |
//! | write a long process as plain code | [`Job::step`], [`Job::wait_for`], [`Entity::signal_job`] |
//! | bound the calls to a provider, in the whole cluster | [`Limit`] |
//! | copy all changes to another system | [`feed`] |
//! | delete an entity after a while | [`Entity::expire_after`] |
//! | change the state's type | [`Kind::version`], [`Kind::check_sample`] |
//! | keep state in PostgreSQL instead of the cluster's log | [`EntitiesBuilder::store_url`] |
//! | simulate a failing database | [`store::SimulatedStore`] |
//!
//! Only the entity changes exactly once. A handler that is cut off runs again, so **its other effects may happen twice**.
//! `docs/building/entities.md` in the repository has the guarantees, the stores and the limits.

mod api;
mod engine;
mod format;
#[cfg(feature = "http")]
mod http;
#[doc(hidden)]
pub mod internal;
#[doc(hidden)]
pub mod mutants;
mod operator;
mod shell;
pub mod store;
mod types;
mod wire;

use std::time::Duration;

pub use api::client::{Ask, EntityClient};
pub use api::collections::{Log, Map, Readable, Writable};
pub use api::entities::{Entities, EntitiesBuilder};
pub use api::entity::Entity;
pub use api::feed;
pub use api::index::Index;
pub use api::job::children::ChildRun;
pub use api::job::errors::{StepError, StepTimeout};
pub use api::job::options::{StepOptions, StepTry};
pub use api::job::unread::UnreadSignal;
pub use api::job::waits::{Named, Race};
pub use api::job::{Job, cloned};
pub use api::kind::{BoxError, EntityState, Kind, Rejected};
pub use api::query::{Found, Page, Query};
pub use api::repeat::Repeat;
pub use api::runs::{JobFunction, RunCall, RunError};
pub use api::snapshot::Snapshot;
pub use api::subscription::Subscription;
#[cfg(feature = "http")]
pub use api::subscription::events::Follow;
pub use operator::backup;
pub use operator::export::{Exported, ExportedTerm};
pub use operator::jobs::{JobStatus, RelatedJob};
pub use operator::limits::{LimitStatus, LimitedStep};
pub use operator::parts::{ExportedPart, ExportedRow};
pub use operator::repeats::ExportedRepeat;
pub use types::acceptance::Acceptance;
pub use types::error::{Error, ErrorKind};
pub use types::index_status::{IndexState, IndexStatus, SkippedEntity};
pub use types::items::Items;
pub use types::limits;
pub use types::position::{Entry, Position, Start};
pub use types::retry::{GiveUp, JobOutcome, Retry, RetryPolicy};
pub use types::step_limit::{Limit, LimitNumbers, Rate};
pub use types::term::{Term, ToTerm};

/// The time `duration` after `ms`, rounded up, and capped to what a store can hold.
fn later(ms: u64, duration: Duration) -> u64 {
    (u128::from(ms) + duration.as_nanos().div_ceil(1_000_000)).min(i64::MAX as u128) as u64
}
