//! The budget of open files for connections to clients and to the program.
//!
//! Without it a burst could use up the process's file descriptors: hooks and probes would fail, and so would the node's store.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::throttle::Throttle;

/// Files that are kept for the node itself, hooks and probes; at most a third of all.
const RESERVED_FILES: usize = 512;
/// The limit where the system sets none, or a higher one.
const MAX_FILES: u64 = 1 << 24;

pub(crate) struct Files {
    limit: usize,
    /// The files for connections.
    pub(crate) budget: usize,
    connections: Arc<Semaphore>,
    /// Two thirds of `connections`, so that idle clients leave files for connections to the program.
    clients: Arc<Semaphore>,
    /// A part of the reserve, for connections that are being rejected.
    rejections: Arc<Semaphore>,
    exhausted: Throttle,
}

/// Counts a connection against the budget until it is dropped.
pub(crate) struct FilePermit {
    _file: OwnedSemaphorePermit,
    _client: Option<OwnedSemaphorePermit>,
}

impl Files {
    /// Divides the process's limit on open files.
    pub(crate) fn new(limit: Option<u64>) -> Arc<Self> {
        let limit = limit.unwrap_or(MAX_FILES).min(MAX_FILES) as usize;
        let reserved = RESERVED_FILES.min(limit / 3);
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        Arc::new(Self {
            limit,
            budget: limit - reserved,
            connections: semaphore(limit - reserved),
            clients: semaphore((limit - reserved) * 2 / 3),
            rejections: semaphore((reserved / 4).max(1)),
            exhausted: Throttle::default(),
        })
    }

    pub(crate) fn for_client(&self) -> Option<FilePermit> {
        let client = self.take(&self.clients)?;
        Some(FilePermit {
            _file: self.take(&self.connections)?,
            _client: Some(client),
        })
    }

    pub(crate) fn for_program(&self) -> Option<FilePermit> {
        Some(FilePermit {
            _file: self.take(&self.connections)?,
            _client: None,
        })
    }

    /// Waits until one more connection can be told that there are no files.
    pub(crate) async fn for_rejection(&self) -> FilePermit {
        let permit = self.rejections.clone().acquire_owned().await;
        FilePermit {
            _file: permit.expect("the semaphore is never closed"),
            _client: None,
        }
    }

    fn take(&self, semaphore: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
        let permit = semaphore.clone().try_acquire_owned().ok();
        if permit.is_none()
            && let Some(rejected) = self.exhausted.count()
        {
            tracing::warn!(
                limit = self.limit,
                rejected,
                "rejecting HTTP requests with 503: too many connections; raise the hard limit on open files \
                 (`ulimit -Hn`, or `LimitNOFILE` of systemd)"
            );
        }
        permit
    }
}
