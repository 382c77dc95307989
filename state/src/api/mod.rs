//! What programs use: kinds, entities and their collections, jobs, snapshots, subscriptions and the client.

pub(crate) mod client;
pub(crate) mod collections;
pub(crate) mod entities;
pub(crate) mod entity;
pub mod feed;
pub(crate) mod index;
pub(crate) mod job;
pub(crate) mod kind;
pub(crate) mod query;
pub(crate) mod repeat;
pub(crate) mod runs;
mod schema;
pub(crate) mod snapshot;
pub(crate) mod subscription;
mod typed;
