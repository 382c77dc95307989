//! What every node does as an owner: it renews its lease, and acquires, serves, drains and releases its shards.

pub(super) mod catch_up;
pub(super) mod lease;
pub(super) mod pings;
pub(super) mod serving;
mod shards;
