//! Runs a simulation for many seeds, and explains the first that fails.
//!
//! [`Runner`] does all of it. The other items are its parts, for simulators with faults and reports of their own.

mod divergence;
mod report;
mod search;
mod shrink;
mod sweep;
pub(crate) mod timeline;
mod watchdog;

pub use divergence::Divergence;
pub use report::Report;
pub use search::{Runner, Trial};
pub use shrink::shrink;
pub use sweep::{Sweep, parse_seeds};
pub use timeline::note;
pub use watchdog::Watchdog;
