//! Routes a call to the node that owns its shard, and to the service there.
//!
//! - `serving_table` and `lease_cell` hold the state that the driver publishes and every request reads, without locks. They are
//!   generic over `atomic`, so that `loom_tests` can check their thread interleavings. Guards reach both through `handles`.
//!   `resumption` lets the library's own guards outlast an expiry of the lease.
//! - `outgoing` sends a call to the owner, `incoming` executes it there, and `messages` defines their wire format. `clients`
//!   forwards the calls of clients, which are not cluster members, if `access` allows them.
//! - Calls are *exact*: a call that has returned can no longer execute. Each call has an id (`call_ids`), the owner
//!   deduplicates its attempts (`dedup`), and its deadline is translated to the owner's clock (`clocks`).
//! - When two nodes cannot reach each other, `links` detects that and picks a third node. `relay` carries calls and
//!   `extension_streams` through it.
//!
//! The *origin* of a call is the node or client that made it. An *attempt* is one transmission of the call. Rules C1 to C9 are
//! in `docs/internals/protocol.md`.

mod access;
mod atomic;
mod call_ids;
pub(crate) mod clients;
mod clocks;
mod dedup;
mod extension_streams;
pub(crate) mod fuzzing;
mod handles;
mod incoming;
mod lease_cell;
mod links;
#[cfg(test)]
mod loom_tests;
mod messages;
mod outgoing;
pub(crate) mod relay;
mod resumption;
mod serving_table;
mod timeouts;

pub(crate) use call_ids::{CallId, CallIds, CallerId};
pub(crate) use clients::serve as serve_client;
pub(crate) use clocks::{ClockReading, Clocks, query_clock};
pub(crate) use dedup::DedupTable;
pub(crate) use extension_streams::open as open_extension_stream;
pub(crate) use handles::{Handle, Handles, Installed};
pub(crate) use incoming::{replace_reason, serve, work};
pub(crate) use lease_cell::LeaseCell;
pub(crate) use links::probe;
pub(crate) use outgoing::call;
pub(crate) use resumption::Resumption;
pub(crate) use serving_table::{Entry, ServingTable, TableRef};
pub(crate) use timeouts::{FINAL_RESPONSE_TIMEOUT, RESPONSE_MARGIN, SERVICE_REGISTRATION_TIMEOUT};
