//! What a node reports to operators. The protocol decides nothing by it.

pub(crate) mod event_log;
pub mod health;
pub(crate) mod map_history;
pub(crate) mod metrics;
pub(crate) mod plan;
pub(crate) mod spans;
pub mod status;
pub(crate) mod traffic;
