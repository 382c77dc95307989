//! How shard maps are computed and encoded.

pub mod encoding;
pub mod placement;
