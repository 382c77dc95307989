//! From a key to the node that answers for it, and to the service there.
//!
//! `serving_table` and `lease_cell` are what the driver publishes and every request reads; `outgoing` sends a call
//! to the owner of its shard, `incoming` answers on the owner, `messages` is what they say to each other. `clients` does
//! for a client, which is no member, what `outgoing` does for the node itself. `word` is what the first two are made of, and
//! `model` tries them in every order in which threads can meet.
//!
//! Calls are exact: one that has returned is not executed any more. For that they have identities (`call_ids`), which the
//! owner remembers (`dedup`), and end by the owner's own clock (`clocks`).
//!
//! When two nodes cannot reach each other, `links` notices and picks a third node, and `relay` carries calls and
//! `extension_streams` through it.

mod atomic;
mod call_ids;
pub(crate) mod clients;
mod clocks;
mod dedup;
mod extension_streams;
pub(crate) mod fuzzing;
mod incoming;
mod lease_cell;
mod links;
#[cfg(test)]
mod loom_tests;
mod messages;
mod outgoing;
pub(crate) mod relay;
mod serving_table;
mod timeouts;

pub(crate) use call_ids::{CallId, CallIds, CallerId};
pub(crate) use clients::serve as serve_client;
pub(crate) use clocks::{ClockReading, Clocks, query_clock};
pub(crate) use dedup::DedupTable;
pub(crate) use extension_streams::open as open_extension_stream;
pub(crate) use incoming::{serve, work};
pub(crate) use lease_cell::LeaseCell;
pub(crate) use messages::EXACT_CALLS_VERSION;
pub(crate) use outgoing::call;
pub(crate) use serving_table::{Entry, ServingTable};
pub(crate) use timeouts::{FINAL_RESPONSE_TIMEOUT, SERVICE_REGISTRATION_TIMEOUT};
