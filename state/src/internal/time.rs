//! [`TimeControl`]: lets a simulation skip to the next timer, message, job or admission.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;

use crate::api::entities::Entities;
use crate::format::key_type::KeyType;
use crate::format::record::RecordKey;
use crate::shell::Shell;

/// The time of one node's entities. It does not keep the node alive.
#[derive(Clone, Debug)]
pub struct TimeControl(Weak<Shell>);

/// A record for which the program may have to run.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DueWork {
    /// Since 1970.
    pub at: Duration,
    /// Whether it is a job or an inbox that has begun, and runs or waits for a retry.
    pub has_begun: bool,
    record: Bytes,
}

impl TimeControl {
    /// Controls these entities.
    pub fn new(entities: &Entities) -> Self {
        Self(Arc::downgrade(&entities.shell))
    }

    /// Tells a started node how far all wall clocks have skipped in total, and makes it look for work that is due.
    pub fn set_skipped(&self, skipped: Duration) {
        if let Some(shell) = self.0.upgrade() {
            shell.set_skipped(skipped);
        }
    }

    /// The work of all shards that is due by `until`. `None` while the store is unavailable.
    pub async fn due(&self, until: Duration) -> Option<Vec<DueWork>> {
        let shell = self.0.upgrade()?;
        // Before and after the store, because an admission makes a job due, and a job asks for an admission.
        let before = shell.node.limits.admission_due_ms();
        let found = shell.due_in_all_shards(until).await?;
        let admissions = before
            .into_iter()
            .chain(shell.node.limits.admission_due_ms());
        let admission = admissions.map(Duration::from_millis).min();
        let admission = admission.filter(|at| *at <= until).map(|at| DueWork {
            at,
            has_begun: false,
            record: Bytes::new(),
        });
        let work = found.into_iter().filter_map(|(due_ms, _, record)| {
            let key = RecordKey(record.clone()).unit();
            let has_begun = match key.key_type() {
                Some(KeyType::Job | KeyType::Inbox) => true,
                Some(KeyType::Arrival | KeyType::Waiting) => false,
                _ => key.as_entity().map(|_| false)?,
            };
            Some(DueWork {
                at: Duration::from_millis(due_ms),
                has_begun,
                record,
            })
        });
        Some(work.chain(admission).collect())
    }
}
