//! The ids of collections and jobs. Both are random, and stored as plain numbers.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Names a map, a log or an inbox until it is cleared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct CollectionId(pub(crate) u64);

/// Only the number, because users see it in a `Position`.
impl fmt::Debug for CollectionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Names a job from its start or its last wait on. Only attempts with the current id may commit (rule E19).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct JobId(pub(crate) u64);
