//! A continuous archive of the feed, from which the cluster or one entity can be restored to any time. See `docs/operating/archive.md`.
//!
//! ```no_run
//! # async fn example(time_ms: u64) -> Result<(), Box<dyn std::error::Error>> {
//! use funk_state::archive::{Archive, Folder};
//!
//! let archive = Archive::new(Folder::new("/archives/shop"));
//! let moment = archive.find(Some(time_ms)).await?;
//! for line in archive.entity(&moment, "order", b"17", |_| {}).await? {
//!     println!("{}", serde_json::to_string(&line)?);
//! }
//! # Ok(()) }
//! ```

mod archiver;
mod bases;
mod bucket;
mod entity;
pub(crate) mod format;
mod merge;
mod objects;
mod restore;
mod verify;
mod windows;

use std::io;
use std::sync::Arc;

use crate::types::error::Error;
use crate::types::feed::FeedError;
pub use archiver::{Event, Options};
pub use bucket::{Bucket, Folder};
pub use entity::{Cause, Version};
pub use restore::Compression;
pub use verify::Report;
pub use windows::{Moment, Window, format_time};

/// The archive of one cluster.
#[derive(Clone)]
pub struct Archive {
    bucket: Arc<dyn Bucket>,
}

impl Archive {
    /// Sends no request yet.
    pub fn new(bucket: impl Bucket) -> Self {
        Self {
            bucket: Arc::new(bucket),
        }
    }
}

/// An object that cannot be used.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, thiserror::Error)]
#[error("the object {object} {problem}")]
#[non_exhaustive]
pub struct Damage {
    /// Its name in the bucket.
    pub object: String,
    /// For example "is missing" or "is corrupt".
    pub problem: &'static str,
}

/// Why an archive cannot be written or read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArchiveError {
    /// A request to the bucket has failed.
    #[error("the archive cannot be accessed: {0}")]
    Bucket(io::Error),
    /// The output or the temporary file cannot be written.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// An object that is needed is missing or corrupt.
    #[error(
        "{0}; `funk state archive --verify` shows the times that can still be restored without it"
    )]
    Damaged(Damage),
    /// The archive does not have the time. The text names those that it has.
    #[error("{0}")]
    NoSuchTime(String),
    /// The archive, the bucket or an argument is unsuitable.
    #[error("{0}")]
    Invalid(String),
    /// The feed cannot be read.
    #[error(transparent)]
    Feed(#[from] FeedError),
}

impl ArchiveError {
    fn damaged(object: &str, problem: &'static str) -> Self {
        let object = object.to_owned();
        Self::Damaged(Damage { object, problem })
    }
}

impl From<Error> for ArchiveError {
    fn from(error: Error) -> Self {
        Self::Invalid(error.to_string())
    }
}

type Result<T, E = ArchiveError> = std::result::Result<T, E>;

/// Separates a damaged object, which the caller can work around, from all other errors.
fn intact<T>(result: Result<T>) -> Result<Result<T, Damage>> {
    match result {
        Err(ArchiveError::Damaged(damage)) => Ok(Err(damage)),
        result => result.map(Ok),
    }
}
