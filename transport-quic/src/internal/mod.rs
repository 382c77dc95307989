//! What `funk-config`, the program and the fuzzer need beyond the public API. Not covered by semantic versioning.

pub mod fuzzing;

pub use crate::certificates::development::directory as development_dir;
pub use crate::certificates::files;
