//! [`Position`]: how far the code of a job has come (rules W23 and W26).

use serde::{Deserialize, Serialize};

/// The row with the job's [`Position`].
pub(crate) const POSITION: &str = "position";
/// The row with the [`Position`] of the handler of the job's failure.
pub(crate) const HANDLER_POSITION: &str = "handler-position";

/// What transactions of a job's own code have done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub struct Effects {
    /// The number of changes of the entity.
    pub changes: u32,
    /// The number of messages.
    pub messages: u32,
}

#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
impl Effects {
    /// Those of a transaction that has at most read.
    pub const NONE: Self = Self {
        changes: 0,
        messages: 0,
    };

    /// Counts those of another transaction too.
    pub fn include(&mut self, other: Self) {
        self.changes = self.changes.saturating_add(other.changes);
        self.messages = self.messages.saturating_add(other.messages);
    }

    pub(crate) fn since(self, earlier: Self) -> Self {
        Self {
            changes: self.changes.saturating_sub(earlier.changes),
            messages: self.messages.saturating_sub(earlier.messages),
        }
    }
}

/// A step or a wait, and what the job's own code has done before it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Point {
    pub(crate) name: String,
    /// How often the attempt had used this name and got an error.
    pub(crate) uses: u32,
    /// The number of explicit commits.
    pub(crate) commits: u32,
    /// The sum of all that it has committed.
    pub(crate) effects: Effects,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Position {
    /// The last step.
    pub(crate) step: Option<Point>,
    /// The last wait, if it follows that step.
    pub(crate) wait: Option<Point>,
    /// The fingerprints of the first explicit commits after both.
    pub(crate) commits: Vec<u64>,
    /// The sum of what steps and waits have committed for the job's own code.
    pub(crate) carried: Effects,
    /// The version of the code that has come so far.
    pub(crate) version: u32,
    /// Whether the job has parallel branches, which reach their steps in any order.
    pub(crate) is_parallel: bool,
    /// The last step that has begun beside another one, if that was after `step`.
    pub(crate) parallel_step: Option<Point>,
    /// Whether an attempt has missed the wait. The next one must then show that it reaches the step.
    pub(crate) checks_step: bool,
}

impl Position {
    /// The point at which a replay ends.
    pub(crate) fn last(&self) -> Option<&Point> {
        self.wait.as_ref().or(self.step.as_ref())
    }
}
