//! [`Handler`]: a reader of the feed that the cluster runs.

use std::fmt;
use std::sync::Arc;

use futures_util::TryFutureExt;

use crate::api::entities::EntitiesBuilder;
use crate::api::kind::BoxError;
use crate::shell::registry::ChangeHandler;
use crate::types::feed::{Filter, Page, Start};

/// Gets the feed's pages in order, at least once, on one node at a time. The cluster stores its position under its name.
///
/// A new handler begins with the present state, and so does one that has a [gap](Page::gap). That page [is a reset](Page::is_reset).
/// After an error, a panic or [`PAGE_TIMEOUT`](crate::limits::PAGE_TIMEOUT), the handler gets the changes again, with backoff.
#[must_use]
pub struct Handler(pub(crate) ChangeHandler);

impl fmt::Debug for Handler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Handler({:?})", self.0.name)
    }
}

impl Handler {
    /// Creates a handler for all kinds.
    pub fn new<F>(
        name: impl Into<String>,
        handle: impl Fn(Page) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        Self(ChangeHandler {
            name: name.into(),
            filter: Filter::default(),
            start: Start::State,
            handle: Arc::new(move |page| Box::pin(handle(page).map_err(|error| error.to_string()))),
        })
    }

    /// Handles only this kind, and those of further calls. A kind that a later release adds begins with its present state, without a reset.
    /// If the handler has dropped a kind before, it gets a reset instead.
    pub fn kind(mut self, kind: impl Into<String>) -> Self {
        self.0.filter.kinds.push(kind.into());
        self
    }

    /// Begins with the oldest change that the feed has, in place of the present state. That also applies after a gap.
    pub fn without_state(mut self) -> Self {
        self.0.start = Start::Oldest;
        self
    }
}

impl EntitiesBuilder {
    /// Adds a handler of changes. It needs the [feed](Self::feed).
    ///
    /// # Panics
    ///
    /// If its name is taken, empty, longer than [`MAX_READER_NAME_BYTES`](crate::limits::MAX_READER_NAME_BYTES), or has a control character.
    /// The name `archive` belongs to `funk state archive`.
    pub fn on_changes(mut self, Handler(handler): Handler) -> Self {
        if let Err(error) = handler.check_among(&self.kinds.change_handlers) {
            panic!("{error}");
        }
        self.kinds.change_handlers.push(handler);
        self
    }
}
