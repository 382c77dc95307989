//! The stored format of entities: records, their keys, and states as JSON.

pub(crate) mod causes;
pub(crate) mod feed;
pub(crate) mod head;
pub(crate) mod index;
pub(crate) mod job_notes;
pub(crate) mod json;
pub(crate) mod key_type;
pub(crate) mod keys;
pub(crate) mod periods;
pub(crate) mod position;
pub(crate) mod record;
pub(crate) mod rejected;
pub(crate) mod repeat;
pub(crate) mod runs;
mod sections;
pub(crate) mod steps;
pub(crate) mod tickets;
pub(crate) mod trace;
