//! What a node reports to operators. No protocol decision depends on it, except that the leader can balance shards by their
//! measured cost (rule M16).

pub(crate) mod event_log;
pub(crate) mod health;
pub(crate) mod map_history;
pub(crate) mod metrics;
pub(crate) mod plan;
pub(crate) mod simulated;
pub(crate) mod spans;
pub(crate) mod status;
pub(crate) mod traffic;
