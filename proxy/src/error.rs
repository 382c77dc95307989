//! Why a proxy cannot start.

/// Why a proxy cannot start. Each message names the flag and the remedy.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting is invalid, or conflicts with another.
    #[error("{0}")]
    Setting(String),
    /// An address cannot be listened on.
    #[error("{0}")]
    Listen(String),
    /// A host name cannot be resolved.
    #[error(transparent)]
    Resolve(#[from] funk_config::SetupError),
    /// The system is out of a resource, such as threads.
    #[error("{0}")]
    Other(String),
}
