//! Plain values that every layer may use.

pub(crate) mod error;
pub(crate) mod items;
pub mod limits;
pub(crate) mod position;
