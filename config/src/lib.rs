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
//! A value that is given by flag, or in the program, takes precedence over one of a variable, and that over one of the file. Nothing has to
//! be given: nodes without any settings find each other if one user runs them on one machine.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod checked;
#[doc(hidden)]
pub mod credentials;
mod discovery;
mod error;
mod layers;
mod node;
mod place;
mod settings;

pub use error::{SetupError, SetupProblem};
pub use layers::{Loaded, Origin, Setting};
pub use node::PreparedNode;
#[doc(hidden)]
pub use place::{Place, place, place_or_port};
pub use settings::Config;
