//! Clusters of real processes, their load and what they print, for the test programs beside this folder.
#![allow(dead_code, reason = "each of them uses a part")]

pub(crate) mod authority;
pub(crate) mod fleet;
pub(crate) mod load;
pub(crate) mod process;
pub(crate) mod records;
pub(crate) mod settings;
pub(crate) mod skip;
pub(crate) mod test_dir;
mod transcript;
