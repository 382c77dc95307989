//! Has no code: its manifest makes every build of the workspace select the same features.
//!
//! Cargo compiles a crate again for each set of features of its dependencies. Every member has this crate as a dev-dependency, so
//! `cargo run`, `cargo test` and `cargo test -p` share one build. Users' builds and the installed program do not include it.
