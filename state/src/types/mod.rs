//! Plain values that every layer may use.

pub(crate) mod acceptance;
pub(crate) mod activity;
pub(crate) mod cron;
pub(crate) mod error;
pub(crate) mod feed;
pub(crate) mod ids;
pub(crate) mod index_status;
pub(crate) mod items;
pub(crate) mod kind_name;
pub mod limits;
pub(crate) mod position;
pub(crate) mod retry;
pub(crate) mod step_limit;
pub(crate) mod term;
