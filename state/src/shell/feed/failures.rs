//! The handlers of changes that are failing on this node, for the condition `feed` and for operators (rule E41).

use std::collections::BTreeMap;
use std::sync::Mutex;

use funk::internal::lock;

use crate::mutants::{Mutant, mutated};
use crate::wire::feed::HandlerFailure;

/// Why a handler's page has failed.
pub(super) enum Cause {
    /// A fixed text, which the condition may quote.
    Public(String),
    /// The program's error, or one that may name a key.
    Private(String),
}

impl Cause {
    pub(super) fn text(&self) -> &str {
        let (Self::Public(text) | Self::Private(text)) = self;
        text
    }
}

/// By the handler's name: how often it has failed in a row, and the last cause.
#[derive(Default)]
pub(super) struct Failures(Mutex<BTreeMap<String, (u32, Cause)>>);

impl Failures {
    pub(super) fn record(&self, handler: &str, cause: Cause) {
        let mut all = lock(&self.0);
        let earlier = all.get(handler).map_or(0, |(count, _)| *count);
        all.insert(handler.to_owned(), (earlier.saturating_add(1), cause));
    }

    pub(super) fn remove(&self, handler: &str) {
        lock(&self.0).remove(handler);
    }

    pub(super) fn clear(&self) {
        lock(&self.0).clear();
    }

    pub(super) fn warning(&self) -> Option<String> {
        let all = lock(&self.0);
        let (name, (count, cause)) = all.first_key_value()?;
        Some(match cause {
            Cause::Private(_) if !mutated(Mutant::WarningQuotesError) => format!(
                "the handler of changes {name:?} fails, and `funk state feed` has its error; it has failed {count} times"
            ),
            _ => format!("the handler of changes {name:?} fails: {}", cause.text()),
        })
    }

    pub(super) fn list(&self) -> Vec<HandlerFailure> {
        let describe = |(name, (count, cause)): (&String, &(u32, Cause))| HandlerFailure {
            name: name.clone(),
            failures: *count,
            last_error: cause.text().to_owned(),
        };
        lock(&self.0).iter().map(describe).collect()
    }
}
