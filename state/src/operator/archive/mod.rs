//! A continuous archive of the feed, from which the cluster or one entity can be restored to any time. See `docs/operating/archive.md`.
//!
//! ```no_run
//! # async fn example(time_ms: u64) -> Result<(), Box<dyn std::error::Error>> {
//! use funk_state::internal::archive::{Archive, Folder};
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
mod clock;
mod entity;
pub(crate) mod format;
mod jobs;
mod merge;
mod objects;
mod owner;
mod restore;
mod retries;
mod selection;
mod verify;
mod windows;

use std::sync::Arc;
use std::{fmt, io};

use crate::types::error::Error;
use crate::types::feed::FeedError;
pub use archiver::{Event, Options};
pub use bucket::{Bucket, Folder};
pub use entity::{Cause, Version};
pub use format::MAX_OBJECT_BYTES;
pub use restore::Compression;
use retries::Retries;
pub use selection::{Effect, Selected, Selection};
pub use verify::Report;
pub use windows::{Moment, Overview, Window, format_time};

/// The archive of one cluster.
///
/// Once the bucket has responded, each request is retried for ten minutes while the bucket throttles or is down.
#[derive(Clone)]
pub struct Archive {
    bucket: Arc<dyn Bucket>,
    retries: Arc<Retries>,
}

impl Archive {
    /// Sends no request yet.
    pub fn new(bucket: impl Bucket) -> Self {
        Self {
            bucket: Arc::new(bucket),
            retries: Arc::new(Retries::new(Box::new(drop))),
        }
    }

    /// Calls `report` with a message every ten seconds while requests wait for the bucket. An [archiver](Self::run) reports
    /// [warnings](Event::Warning) instead.
    #[must_use]
    pub fn on_wait(self, report: impl Fn(String) + Send + Sync + 'static) -> Self {
        let retries = Arc::new(Retries::new(Box::new(report)));
        Self { retries, ..self }
    }
}

/// An object that cannot be used.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, thiserror::Error)]
#[non_exhaustive]
pub struct Damage {
    /// Its name in the bucket.
    pub object: String,
    /// For example "is missing" or "is corrupt".
    pub problem: &'static str,
    /// How many objects directly after it are missing too.
    pub following: u64,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the object {} {}", self.object, self.problem)?;
        match self.following {
            0 => Ok(()),
            count => write!(f, ", with the {count} after it, as in an incomplete copy"),
        }
    }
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
        "{0}; `funk state archive URL --verify` shows the times that can still be restored without it"
    )]
    Damaged(Damage),
    /// The archive does not have the time. The text names those that it has.
    #[error("{0}")]
    NoSuchTime(String),
    /// The cluster's clock has gone back, so the time has several meanings. Choose one with [`Archive::find_in`].
    #[error(
        "{} has more than one meaning, because the cluster's clock has gone back; choose one with {}",
        format_time(*time_ms),
        windows::describe_choices(choices)
    )]
    #[non_exhaustive]
    AmbiguousTime {
        /// In milliseconds since 1970.
        time_ms: u64,
        /// The windows that have it, in the order in which they were written. A meaning that lies in a gap has none.
        choices: Vec<Window>,
    },
    /// The archive belongs to another cluster. The text says what to do.
    #[error("{0}")]
    NotOwner(String),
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
        Self::Damaged(Damage {
            object,
            problem,
            following: 0,
        })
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
