//! Plain values that all layers share. Nothing here does IO, reads a clock or knows a running node.

pub mod call;
pub(crate) mod chunks;
pub(crate) mod collect;
pub(crate) mod conditions;
pub(crate) mod context;
pub mod cordons;
pub mod events;
pub mod ids;
pub mod key;
pub mod limits;
pub mod moves;
pub(crate) mod names;
pub mod orders;
pub(crate) mod peer;
pub(crate) mod register;
pub mod settings;
pub mod shard_map;
pub(crate) mod stall;
pub mod state;
pub(crate) mod tags;
pub mod time;
pub mod timeout_scale;
pub mod timing;
pub mod versions;
pub(crate) mod work;
