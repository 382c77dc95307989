//! Runs a simulation for many seeds, and explains the first that fails.
//!
//! [`Runner`] does all of it. The other items are its parts, for simulators with faults and reports of their own.

mod aim;
mod copies;
mod divergence;
mod evidence;
mod handlers;
mod page;
pub(crate) mod recording;
mod report;
mod run;
mod search;
mod shrink;
mod summary;
mod sweep;
mod tasks;
mod timeline;
mod watchdog;

pub(crate) use aim::elected;
pub use aim::moment;
pub(crate) use copies::audit;
pub use copies::note_release;
pub use divergence::Divergence;
pub(crate) use evidence::problems;
pub use evidence::set_calm;
pub use recording::{note, note_fault, note_skip, running_handlers, warn};
pub use report::Report;
pub(crate) use report::Standalone;
pub use search::{Runner, Trial};
pub use shrink::shrink;
pub use summary::{Summary, sometimes};
pub use sweep::{Sweep, parse_seeds};
pub use tasks::overtime;
pub(crate) use timeline::{Subject, Topic};
pub use watchdog::Watchdog;
