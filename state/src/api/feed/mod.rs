//! One ordered feed of all committed changes, for a search index, a warehouse or a broker. See `docs/building/changes.md`.
//!
//! [`EntitiesBuilder::feed`](crate::EntitiesBuilder::feed) switches it on. A [`Handler`] runs in the cluster, which stores its position.
//! [`EntityClient::changes`] reads from anywhere, and leaves the position to you.
//!
//! ```
//! use funk_state::feed::{Event, Handler, Page};
//! use funk_state::{BoxError, Entities};
//!
//! async fn print(page: Page) -> Result<(), BoxError> {
//!     for change in page.changes {
//!         if let Event::Value(Some(value)) = change.event {
//!             println!("{:?} is now {}", change.key, value.parse::<serde_json::Value>()?);
//!         }
//!     }
//!     Ok(())
//! }
//!
//! let entities = Entities::builder().feed(256 << 20).on_changes(Handler::new("printer", print).kind("order"));
//! ```

mod handler;
mod json;
mod retained;

use std::time::Duration;

use bytes::Bytes;
use funk::ShardId;
use serde::de::DeserializeOwned;

use crate::api::client::EntityClient;
use crate::operator::export::decode;
use crate::types::feed::Filter;
pub use crate::types::feed::position::Position;
pub use crate::types::feed::{
    Change, Event, FeedError, Gap, Page, ReaderStatus, Start, Status, Value,
};
use crate::wire::Call;
use crate::wire::feed::FeedCall;
pub use crate::wire::feed::HandlerFailure;
pub use handler::Handler;
pub use retained::Retained;

/// How long one call of a follower waits for changes.
const WAIT: Duration = Duration::from_secs(5);

/// A reader of the feed. Created by [`EntityClient::changes`].
#[derive(Debug)]
#[must_use]
pub struct Changes {
    client: EntityClient,
    start: Start,
    filter: Filter,
    follows: bool,
    is_current: bool,
}

impl Changes {
    /// Reads only this kind, and those of further calls.
    pub fn kind(mut self, kind: impl Into<String>) -> Self {
        self.filter.kinds.push(kind.into());
        self
    }

    /// Reads only the entities with this key.
    pub fn key(mut self, key: impl Into<Bytes>) -> Self {
        self.filter.key = Some(key.into());
        self
    }

    /// Makes [`next_page`](Self::next_page) wait a few seconds for further commits once the reader has all changes.
    pub fn follow(mut self) -> Self {
        self.follows = true;
        self
    }

    /// Returns the next page. It may be empty and still advance the position, so read until one [is current](Page::is_current).
    ///
    /// # Errors
    ///
    /// If the feed is off or has a gap, or the cluster stays unavailable for 20 s. The reader keeps its position.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn next_page(&mut self) -> Result<Page, FeedError> {
        let call = FeedCall::Page {
            start: self.start.clone(),
            filter: self.filter.clone(),
            wait: if self.follows && self.is_current {
                WAIT
            } else {
                Duration::ZERO
            },
        };
        let page: Page = self.client.call_feed(call).await?;
        self.start = Start::After(page.position.clone());
        self.is_current = page.is_current;
        Ok(page)
    }
}

/// The [feed of changes](crate::feed). Outside the cluster, these need an operator's certificate.
impl EntityClient {
    /// Returns a reader of the feed.
    pub fn changes(&self, start: Start) -> Changes {
        Changes {
            client: self.clone(),
            start,
            filter: Filter::default(),
            follows: false,
            is_current: false,
        }
    }

    /// Returns the feed's size and end, and the lag of each stored position.
    pub async fn feed_status(&self) -> Result<Status, FeedError> {
        self.call_feed(FeedCall::Status).await
    }

    /// Returns the handlers whose last page has failed.
    pub async fn failing_handlers(&self) -> Result<Vec<HandlerFailure>, FeedError> {
        self.call_feed(FeedCall::Failures).await
    }

    /// Deletes the stored position of a handler or archiver, and returns whether there was one. A handler that still runs begins again.
    pub async fn forget_reader(&self, name: &str) -> Result<bool, FeedError> {
        self.call_feed(FeedCall::Forget(name.to_owned())).await
    }

    /// Deletes all changes that every stored position has passed. Other readers get a gap if they are behind.
    pub async fn trim_feed(&self) -> Result<(), FeedError> {
        let end = self.feed_status().await?.position.point;
        while self.call_feed(FeedCall::Trim(end)).await? {}
        Ok(())
    }

    pub(crate) async fn call_feed<T: DeserializeOwned>(
        &self,
        call: FeedCall,
    ) -> Result<T, FeedError> {
        let response = self.send_repeatable(ShardId(0), Call::Feed(call)).await;
        decode(&response?)?
    }
}
