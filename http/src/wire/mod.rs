//! What travels between the origin of a request and the owner of its shard.

pub(crate) mod head;
pub(crate) mod signal;
pub(crate) mod tunnel;
