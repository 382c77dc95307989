//! Plain values that every layer may use.

pub(crate) mod cron;
pub(crate) mod error;
pub(crate) mod items;
pub(crate) mod kind_name;
pub mod limits;
pub(crate) mod position;
pub(crate) mod retry;
