//! A bounded log of a node's recent events, which clients can query.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};

use serde::{Deserialize, Serialize};

use crate::types::events::Event;
use crate::types::sync::lock;

/// Maximum number of events kept.
const MAX_EVENTS: usize = 1_000;

/// An entry in a node's event log. See [`Client::events`](crate::Client::events).
#[doc(alias = "EventRecord")]
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PastEvent {
    /// Its sequence number, counted from 1 since the node started.
    pub number: u64,
    /// When it happened by the node's clock, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// What kind of event it is: see [`Event::name`].
    pub event: String,
    /// What happened, in a sentence.
    pub text: String,
}

/// The most recent events, oldest first.
#[derive(Debug, Default)]
pub(crate) struct EventLog(Mutex<VecDeque<PastEvent>>);

impl EventLog {
    pub(crate) fn record(&self, event: &Event, now_ms: u64) {
        let mut events = self.events();
        if events.len() == MAX_EVENTS {
            events.pop_front();
        }
        let last = events.back().map_or(0, |last| last.number);
        events.push_back(PastEvent {
            number: last + 1,
            at_ms: now_ms,
            event: event.name().to_owned(),
            text: event.to_string(),
        });
    }

    /// The events with a higher sequence number than `number`.
    pub(crate) fn after(&self, number: u64) -> Vec<PastEvent> {
        let events = self.events();
        let first = events.partition_point(|event| event.number <= number);
        events.range(first..).cloned().collect()
    }

    fn events(&self) -> MutexGuard<'_, VecDeque<PastEvent>> {
        lock(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_keep_their_numbers_when_the_oldest_go() {
        let log = EventLog::default();
        assert_eq!(log.after(0), []);
        for at in 0..MAX_EVENTS as u64 + 5 {
            log.record(&Event::LeaderLost, at);
        }
        let all = log.after(0);
        assert_eq!((all.len(), all[0].number, all[0].at_ms), (MAX_EVENTS, 6, 5));
        assert_eq!(
            (&*all[0].event, &*all[0].text),
            ("leader_lost", "no leader is known")
        );
        assert_eq!(log.after(MAX_EVENTS as u64 + 4).len(), 1);
        assert_eq!(log.after(u64::MAX), []);
    }
}
