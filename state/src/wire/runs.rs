//! What names a run, and the call that starts one (rule W34).
#![cfg_attr(not(feature = "http"), allow(unreachable_pub))]

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::format::record::RecordKey;
use crate::format::runs::{RUN_SUFFIX_BYTES, Run};
use crate::format::trace::TraceContext;
use crate::types::error::Error;
use crate::types::limits::{MAX_NAME_BYTES, MAX_RUN_VALUE_BYTES};
use crate::types::retry::RetryPolicy;

/// A function of an entity, with an argument.
#[derive(Clone, Debug, Default)]
pub struct Invocation {
    /// The entity's kind.
    pub kind: String,
    /// The entity's key.
    pub key: Bytes,
    /// The name under which the job's handler is registered.
    pub function: String,
    /// What the handler gets.
    pub argument: Bytes,
    /// How the job is retried.
    pub policy: Option<RetryPolicy>,
    /// The trace context in which the job runs, if any.
    pub trace: TraceContext,
}

impl Invocation {
    pub(crate) fn entity(&self) -> Result<RecordKey, Error> {
        RecordKey::checked(&self.kind, &self.key)
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        let what = "the length in bytes of the name of a job that is run";
        Error::check_size(what, self.function.len(), MAX_NAME_BYTES - RUN_SUFFIX_BYTES)?;
        let what = "the size in bytes of the argument of a run";
        Error::check_size(what, self.argument.len(), MAX_RUN_VALUE_BYTES)?;
        self.entity().map(drop)
    }
}

/// Starts a run unless it exists. Encoded by position.
#[derive(Serialize, Deserialize)]
pub(crate) struct StartRun {
    pub(crate) kind: String,
    pub(crate) job: String,
    pub(crate) run: Run,
}

/// For operators: the jobs that a job is linked to, each with its entity. Encoded by position.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Relatives {
    pub(crate) parent: Option<(RecordKey, String)>,
    /// How many children have yet to report their end.
    pub(crate) open: u32,
    /// The first of those.
    pub(crate) children: Vec<(RecordKey, String)>,
}
