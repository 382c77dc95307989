//! The calls about limits for steps.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::format::tickets::{Declared, TicketRow};
use crate::store::batch::Batch;
use crate::types::step_limit::LimitNumbers;

/// Unless noted, a call goes to shard 0, and its response is empty. Encoded by position: append only.
#[derive(Serialize, Deserialize)]
pub(crate) enum LimitCall {
    Wake(Changed),
    /// To the shard of a ticket's entity: admits the ticket with this row if it is queued, and deletes the row if there is no such ticket.
    ///
    /// The numbers are the program's, as the round knew them.
    Admit(Bytes, LimitNumbers),
    /// Responds with a [`LimitReport`] for each limit.
    Status,
    /// Overrides these numbers. `None` removes all overrides.
    Override(String, Option<LimitNumbers>),
    /// For tests: lets the period of the rate pass.
    Refill(String),
    /// Ends a pause, and keeps the other overrides. Since 0.2.0.
    Resume(String),
}

/// The limits whose tickets have changed, each with the newest numbers among those.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Changed(pub(crate) BTreeMap<String, Declared>);

impl Changed {
    pub(crate) fn in_batches(batches: &[Batch]) -> Self {
        let mut changed = Self::default();
        for (_, change) in batches.iter().flat_map(|batch| &batch.deliveries) {
            if let Some(row) = TicketRow::parse(&change.key) {
                let declared = change.value.as_deref().map(Declared::of_row);
                changed.add(row.limit, declared.unwrap_or_default());
            }
        }
        changed
    }

    pub(crate) fn add(&mut self, limit: String, declared: Declared) {
        let known = self.0.entry(limit).or_default();
        if declared.at_ms > known.at_ms {
            *known = declared;
        }
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct LimitReport {
    pub(crate) name: String,
    pub(crate) numbers: LimitNumbers,
    pub(crate) is_overridden: bool,
    pub(crate) running: u64,
    pub(crate) waiting: u64,
    pub(crate) oldest_wait_ms: Option<u64>,
}
