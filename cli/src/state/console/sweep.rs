//! Reads a list that is spread over the shards, a bounded part at a time.

use std::time::Duration;

use funk::ShardId;
use funk_state::Error;
use funk_state::internal::views::Page;
use futures_util::future::try_join_all;
use serde::Serialize;
use tokio::time::Instant;

use super::http::Rejection;
use crate::state::shards::IN_FLIGHT;

/// No further call begins after this time, so that the page has something to show within a second.
const TIME_BUDGET: Duration = Duration::from_millis(250);

#[derive(Serialize)]
pub(super) struct Swept<T> {
    pub(super) items: Vec<T>,
    next: Option<String>,
    /// How many items this request has read, including those that a filter has left out.
    read: usize,
    /// The share of the shards that this and all earlier requests have read. Keys are spread evenly, so it yields an estimate.
    share: f64,
}

impl<T> Swept<T> {
    pub(super) fn map<U>(self, mut convert: impl FnMut(T) -> U) -> Swept<U> {
        self.filter_map(|item| Some(convert(item)))
    }

    pub(super) fn filter_map<U>(self, convert: impl FnMut(T) -> Option<U>) -> Swept<U> {
        Swept {
            items: self.items.into_iter().filter_map(convert).collect(),
            read: self.read,
            next: self.next,
            share: self.share,
        }
    }
}

/// A shard, and the cursor within it.
fn parse(cursor: &str) -> Option<(u32, String)> {
    if cursor.is_empty() {
        return Some((0, String::new()));
    }
    let (shard, within) = cursor.split_once('.')?;
    Some((shard.parse().ok()?, within.to_owned()))
}

/// Reads pages in the order of the shards, until it has at least `wanted` items or its time is up.
///
/// It reads more shards at once while each fits one page. So a sparse list takes few round trips, and a dense one wastes few calls.
pub(super) async fn sweep<T, F: Future<Output = Result<Page<T>, Error>>>(
    shards: u32,
    cursor: &str,
    wanted: usize,
    read: impl Fn(ShardId, String) -> F,
) -> Result<Swept<T>, Rejection> {
    let invalid = || Rejection::invalid("the parameter `after` is invalid");
    let (mut shard, mut within) = parse(cursor).ok_or_else(invalid)?;
    let (begun, mut items, mut width) = (Instant::now(), Vec::new(), 1);
    while shard < shards && items.len() < wanted && begun.elapsed() < TIME_BUDGET {
        let mut wave = Vec::new();
        for number in (shard..shards).take(width) {
            wave.push(read(ShardId(number), std::mem::take(&mut within)));
        }
        width = (2 * width).min(IN_FLIGHT);
        for page in try_join_all(wave).await? {
            items.extend(page.items);
            if let Some(next) = page.next {
                (within, width) = (next, 1);
                break;
            }
            shard += 1;
        }
    }
    Ok(Swept {
        read: items.len(),
        items,
        next: (shard < shards).then(|| format!("{shard}.{within}")),
        share: f64::from(shard.min(shards)) / f64::from(shards),
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Follows the cursors through 100 shards, whose pages have two items. Returns the items, and the most calls of one request.
    async fn read_all(length_of: fn(u32) -> u32, latency: Duration) -> (Vec<(u32, u32)>, u32) {
        let (mut all, mut most, mut cursor) = (Vec::new(), 0, Some(String::new()));
        while let Some(at) = cursor {
            let calls = Cell::new(0);
            let read = |ShardId(shard), within: String| {
                calls.set(calls.get() + 1);
                let (first, length) = (within.parse().unwrap_or(0), length_of(shard));
                let items = (first..length.min(first + 2)).map(move |item| (shard, item));
                let next = (first + 2 < length).then(|| (first + 2).to_string());
                async move {
                    tokio::time::sleep(latency).await;
                    Ok(Page::new(items.collect(), next))
                }
            };
            let swept = sweep(100, &at, 10, read).await.ok().unwrap();
            all.extend(swept.items);
            (most, cursor) = (most.max(calls.get()), swept.next);
        }
        (all, most)
    }

    #[tokio::test(start_paused = true)]
    async fn the_cursors_yield_each_item_once_and_each_request_is_bounded() {
        let uneven = |shard| shard % 7;
        let expected = (0..100).flat_map(|shard| (0..uneven(shard)).map(move |at| (shard, at)));
        let (items, _) = read_all(uneven, Duration::ZERO).await;
        assert_eq!(items, Vec::from_iter(expected));
        assert_eq!(read_all(|_| 50, Duration::ZERO).await.1, 5);
        assert_eq!(read_all(|_| 0, TIME_BUDGET / 2).await.1, 3);
    }
}
