//! The settings of a funk node, for programs that are configured by flags, `FUNK_*` variables and a TOML file.
//!
//! ```no_run
//! # async fn start(service: impl funk::Service) -> Result<(), Box<dyn std::error::Error>> {
//! use funk_config::Config;
//!
//! // With the feature `clap`: a field of your arguments, with `#[command(flatten)]`.
//! let config = Config { name: Some("n1".to_owned()), ..Config::default() };
//! let node = config.load()?.prepare()?;
//! let cluster = node.start(|builder| builder.service(service)).await?;
//! # Ok(())
//! # }
//! ```
//!
//! A value from a flag, or set by the program, overrides an environment variable, which overrides the file. A node without state
//! needs no setting: such nodes find each other if one user runs them on one machine. One with a replicated state or entities needs
//! `data-dir` or `in-memory`, and looks for others only with `discover`.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod credentials;
mod discovery;
mod error;
mod host_port;
#[doc(hidden)]
pub mod internal;
mod layers;
mod node;
mod passwords;
mod settings;
mod validation;
mod variables;

pub use error::{SetupError, SetupProblem};
pub use layers::{Loaded, Origin, Setting};
pub use node::{PreparedNode, local_node};
pub use settings::Config;
