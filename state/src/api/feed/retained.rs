//! What remains in the feed of the changes before some moment, which an erasure must know.

use std::time::Duration;

use funk::runtime::Environment;
use serde::Serialize;

use super::{FeedError, Status};
use crate::api::client::EntityClient;
use crate::wire::feed::FeedCall;

/// How long a trim waits for readers. One that keeps up stores its position well within this time.
const READER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Earlier changes that the feed still has. They may hold deleted data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct Retained {
    /// Their size.
    pub bytes: u64,
    /// The time of the oldest, in milliseconds since 1970.
    pub oldest_ms: Option<u64>,
    /// The handlers and archivers that have yet to read some of them. A trim keeps those.
    pub readers: Vec<String>,
}

impl Retained {
    /// The changes that precede the offset `end`.
    pub(crate) fn before(end: u64, status: Status) -> Option<Self> {
        let newer_bytes = status.position.point.offset.saturating_sub(end);
        let readers = status.readers.into_iter();
        let lagging =
            readers.filter(|reader| reader.gap.is_none() && reader.lag_bytes > newer_bytes);
        (status.bytes > newer_bytes).then(|| Self {
            bytes: status.bytes - newer_bytes,
            oldest_ms: status.oldest_ms,
            readers: lagging.map(|reader| reader.name).collect(),
        })
    }
}

impl EntityClient {
    /// [Trims](Self::trim_feed) the feed up to its present end, and gives the stored readers ten seconds to get there.
    ///
    /// Returns what they still hold back. This is `funk state feed --trim`.
    #[doc(hidden)]
    pub async fn empty_feed(&self) -> Result<Option<Retained>, FeedError> {
        let end = self.feed_status().await?.position.point;
        let environment = Environment::current();
        let begun = environment.now();
        loop {
            while self.call_feed(FeedCall::Trim(end)).await? {}
            let retained = Retained::before(end.offset, self.feed_status().await?);
            if retained.is_none() || environment.now().since(begun) >= READER_TIMEOUT {
                return Ok(retained);
            }
            environment.sleep(POLL_INTERVAL).await;
        }
    }
}
