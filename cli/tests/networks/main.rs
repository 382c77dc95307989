//! Clusters whose nodes are on a network: addresses move, cables are pulled, and hosts have names.
//!
//! Each node has a network namespace of its own, and so has the client. Making them needs the program `ip` and the rights
//! of root; without these the tests say on standard error that they are skipped. Everything is judged by what the programs
//! printed, as in `process_faults`.
#![cfg(target_os = "linux")]
#![allow(
    clippy::disallowed_methods,
    reason = "tests beside the nodes, not inside one"
)]

mod address_changed;
mod addresses_exchanged;
mod discovery;
mod followers_cut;
mod links_cut;
mod network;
mod scene;
mod small_mtu;

use funk_harness::{arguments, authority, fleet, load, process, settings, test_dir};
