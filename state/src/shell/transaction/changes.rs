//! [`Changes`]: the rows and messages that a transaction has written but not committed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;

use crate::engine::rows::Edits;
use crate::format::head::Head;
use crate::format::record::State;
use crate::format::trace::TraceContext;
use crate::types::error::Error;
use crate::types::ids::JobId;
use crate::types::retry::RetryPolicy;

/// What a program can do to a job without waiting for a reply.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub enum JobChange {
    /// Starts it, in place of a running one. It fails for one that is kept.
    Start(Option<RetryPolicy>),
    /// Starts it, once the handler of failures has compensated for a running one.
    Supersede(Option<RetryPolicy>),
    /// Starts it unless it is running or kept.
    Ensure(Option<RetryPolicy>),
    /// Ends it, or discards its kept steps.
    Cancel,
}

/// What a transaction has done beside changing its content. Until its draft is settled, the head has the old lengths of maps.
#[derive(Default)]
pub(crate) struct Changes {
    pub(crate) edits: Edits,
    /// The id of the job whose attempt makes the changes.
    pub(crate) attempt: Option<JobId>,
    /// The changes of jobs that need a read, and are carried out before the next look at a job or the commit.
    pub(super) queued_jobs: Vec<(String, JobChange, TraceContext)>,
    /// Set while they are carried out. If that is cut off, it stays set.
    pub(super) is_applying_jobs: bool,
    /// The running jobs that the transaction has ensured, with the policy that it would have started them with (rule W15).
    pub(super) ensured: BTreeMap<String, Option<RetryPolicy>>,
    /// The head of an entity with jobs, if the transaction has deleted that.
    pub(super) deleted_head: Option<Arc<Head>>,
    /// The first change that failed. The transaction fails with it.
    pub(super) error: Option<Error>,
    /// Whether rows that were read existed before the transaction, so that changing them needs no second read.
    pub(super) existed: Mutex<BTreeMap<Bytes, bool>>,
    /// The rows that were read and that a newer program may have written, so that a write keeps what that has added (rule J4).
    pub(super) foreign_rows: Mutex<BTreeMap<Bytes, State>>,
}

impl Changes {
    pub(crate) fn is_empty(&self) -> bool {
        self.edits.is_empty()
            && !self.edits.deletes_entity
            && self.error.is_none()
            && self.queued_jobs.is_empty()
            && !self.is_applying_jobs
    }

    /// Whether a queued change ends or replaces this job.
    pub(crate) fn ends_job(&self, job: &str) -> bool {
        let mut queued = self.queued_jobs.iter();
        queued.any(|(name, change, _)| name == job && !matches!(change, JobChange::Ensure(_)))
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        self.error.clone().map_or(Ok(()), Err)
    }
}
