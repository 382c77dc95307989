//! What operators do with entities: backups, exports, imports, repairs, and operations on the whole store.

pub mod archive;
pub mod backup;
pub mod compaction;
pub(crate) mod export;
pub mod import;
pub(crate) mod job_notes;
pub(crate) mod jobs;
mod keys;
pub(crate) mod limits;
pub(crate) mod operations;
pub(crate) mod parts;
mod past_jobs;
mod reads;
pub(crate) mod rejected;
pub(crate) mod repeats;
mod steps;
pub(crate) mod top;
pub(crate) mod usage;
#[doc(hidden)]
pub mod views;
pub(crate) mod waiting;
