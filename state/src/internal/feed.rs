//! The raw feed, for the archive and the simulator, and the handlers of the proxy's program.

use std::time::Duration;

use bytes::Bytes;
use funk::ShardId;
use futures_util::FutureExt;

use crate::api::client::EntityClient;
use crate::api::entities::EntitiesBuilder;
use crate::api::feed::Handler;
pub use crate::format::feed::Record;
use crate::types::feed::FeedError;
pub use crate::types::feed::position::Point;
use crate::types::feed::position::Position;
use crate::types::limits::MAX_READERS;
use crate::wire::feed::{FeedCall, Identity};
pub use crate::wire::feed::{Head, Records, Rows};

/// The last place between records that a position has passed.
pub fn point_of(position: &Position) -> Point {
    position.point
}

/// Returns the extent of the feed.
pub async fn head(client: &EntityClient) -> Result<Head, FeedError> {
    client.call_feed(FeedCall::Head).await
}

/// Returns the records that start within `max_bytes` after a point. While there is none, it waits.
pub async fn records(
    client: &EntityClient,
    after: Point,
    max_bytes: usize,
    wait: Duration,
) -> Result<Records, FeedError> {
    client
        .call_feed(FeedCall::Records {
            after,
            max_bytes,
            wait,
        })
        .await
}

/// Returns the next rows of a scan that began at the point `since` (rule H8).
pub async fn rows(
    client: &EntityClient,
    since: Point,
    after: Option<(ShardId, Bytes)>,
    max_bytes: usize,
) -> Result<Rows, FeedError> {
    client
        .call_feed(FeedCall::Rows {
            since,
            after,
            max_bytes,
        })
        .await
}

/// Stores a reader's position, unless it is further already.
pub async fn save(client: &EntityClient, reader: &str, at: Point) -> Result<(), FeedError> {
    client
        .call_feed(FeedCall::Save(reader.to_owned(), at))
        .await
}

pub(crate) async fn identity(client: &EntityClient) -> Result<Identity, FeedError> {
    client.call_feed(FeedCall::Identity).await
}

/// Raises the condition `archive-gap`.
pub(crate) async fn report_clock_step(
    client: &EntityClient,
    from_ms: u64,
    to_ms: u64,
) -> Result<(), FeedError> {
    let call = FeedCall::ClockStep { from_ms, to_ms };
    client.call_feed(call).await
}

/// Runs the handlers that `discover` returns, which is called again every few seconds. `None`: the program has not responded.
pub fn with_discovery<F>(
    mut entities: EntitiesBuilder,
    discover: impl Fn() -> F + Send + Sync + 'static,
) -> EntitiesBuilder
where
    F: Future<Output = Option<Vec<Handler>>> + Send + 'static,
{
    let checked = |found: Option<Vec<Handler>>| {
        let mut valid = Vec::new();
        for Handler(handler) in found?.into_iter().take(MAX_READERS + 1) {
            match handler.check_among(&valid) {
                Ok(()) => valid.push(handler),
                Err(error) => tracing::error!(%error, "a handler of changes is ignored"),
            }
        }
        Some(valid)
    };
    entities.kinds.discover_handlers = Some(Box::new(move || Box::pin(discover().map(checked))));
    entities
}
