//! [`Feed`]: serves the feed of changes, and maintains it. `docs/internals/history.md` has the rules.
//!
//! | module | job |
//! | --- | --- |
//! | [`reads`] | reads records and rows within one timeline |
//! | [`scan`] | reads the present state as changes |
//! | [`pages`] | filters changes, and cuts them into pages |
//! | [`positions`] | stored positions, and their lag |
//! | [`upkeep`] | begins timelines, trims, and reports conditions |
//! | [`handlers`] | runs the program's handlers |
//! | [`coverage`] | follows changes of their kinds, and counts their gaps |
//! | [`failures`] | remembers why they fail |
//! | [`rollbacks`] | notices that a database has lost what they have received |
//! | [`archivers`] | tells an archiver which cluster this is, and reports steps of the clock |

mod archivers;
mod coverage;
mod failures;
mod handlers;
mod pages;
mod positions;
mod reads;
mod recent;
mod rollbacks;
mod scan;
mod upkeep;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::time::Time;
use funk::{ShardGuard, ShardId};
use serde::Serialize;
use tokio::sync::Semaphore;

use super::Shell;
use super::custody::Custody;
use super::gateway::Gateway;
use super::node::Node;
use crate::store::StoreError;
use crate::store::control::START;
use crate::store::feed::FeedStore;
use crate::types::error::{Code, Error, ErrorKind};
use crate::types::feed::{Change, FeedError};
use crate::types::limits::MAX_PAGE_CHANGES;
use crate::wire::encode;
use crate::wire::feed::FeedCall;
use failures::Failures;

/// The owner of this shard maintains the feed, and runs the handlers.
const HOME: ShardId = ShardId(0);
/// Readers leave the other connections of a database to writers (rule H6).
const MAX_REQUESTS: usize = 2;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A page ends with the change with which its keys and values reach this size.
const PAGE_BYTES: usize = 512 << 10;

pub(crate) struct Feed {
    node: Arc<Node>,
    gateway: Arc<Gateway>,
    custody: Arc<Custody>,
    /// When an archiver last reported a step of the clock, while that is a condition.
    clock_stepped_at: Mutex<Option<Time>>,
    requests: Semaphore,
    failures: Failures,
}

/// The changes of a page that is being filled.
#[derive(Default)]
struct Collected {
    changes: Vec<Change>,
    bytes: usize,
}

impl Collected {
    fn push(&mut self, change: Change) {
        self.bytes += change.key.len() + change.event.value().map_or(0, |value| value.data.len());
        self.changes.push(change);
    }

    fn is_full(&self) -> bool {
        self.changes.len() >= MAX_PAGE_CHANGES || self.bytes >= PAGE_BYTES
    }
}

fn unavailable(reason: impl ToString) -> Error {
    Error::new(ErrorKind::Unavailable, reason.to_string())
}

/// Errors of the cluster stay outside, where the caller retries them.
fn respond(result: Result<impl Serialize, FeedError>) -> Result<Bytes, Error> {
    match result {
        Err(FeedError::Cluster(error)) => Err(error),
        result => Ok(encode(&result)),
    }
}

impl Feed {
    pub(super) fn new(shell: &Shell) -> Self {
        Self {
            node: shell.node.clone(),
            gateway: shell.gateway.clone(),
            custody: shell.custody.clone(),
            clock_stepped_at: Mutex::default(),
            requests: Semaphore::new(MAX_REQUESTS),
            failures: Failures::default(),
        }
    }

    fn store(&self) -> Result<&dyn FeedStore, Error> {
        let custom = |_| Error::coded(Code::NoFeed);
        Ok(self.gateway.control().map_err(custom)?)
    }

    /// Awaits a request to the store. A failure does not count against the store's health, on which writers depend.
    async fn ask<T>(
        &self,
        request: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, Error> {
        let limited = async {
            let _permit = self.requests.acquire().await;
            request.await.map_err(unavailable)
        };
        let result = self
            .node
            .environment()
            .timeout(REQUEST_TIMEOUT, limited)
            .await;
        result.unwrap_or_else(|| Err(unavailable("the store did not respond in time")))
    }

    /// Every call can be repeated, so none holds up a move of the shard.
    pub(super) async fn serve_reader(
        &self,
        guard: &ShardGuard,
        call: FeedCall,
    ) -> Result<Bytes, Error> {
        let served = async {
            match call {
                FeedCall::Head => respond(self.head().await),
                FeedCall::Records {
                    after,
                    max_bytes,
                    wait,
                } => respond(self.records(after, max_bytes, wait).await),
                FeedCall::Rows {
                    since,
                    after,
                    max_bytes,
                } => respond(self.rows(since, after.unwrap_or(START), max_bytes).await),
                FeedCall::Page {
                    start,
                    filter,
                    wait,
                } => respond(self.page(start, &filter, wait, guard.epoch()).await),
                FeedCall::Save(name, point) => respond(self.save(&name, point).await),
                FeedCall::Forget(name) => respond(self.forget(&name).await),
                FeedCall::Status => respond(self.status().await),
                FeedCall::Trim(until) => respond(self.trim_passed(until).await),
                FeedCall::Identity => respond(self.identity().await),
                FeedCall::ClockStep { from_ms, to_ms } => {
                    respond(self.record_clock_step(from_ms, to_ms))
                }
                FeedCall::Failures => respond(Ok(self.failures.list())),
                FeedCall::Recent { kind, key, from } => {
                    respond(self.recent(&kind, &key, from).await)
                }
                FeedCall::JobCommits { kind, key, before } => {
                    respond(self.job_commits(&kind, &key, before).await)
                }
            }
        };
        tokio::select! {
            biased;
            response = served => response,
            () = guard.draining() => Err(unavailable("shard 0 is moving; retry")),
        }
    }
}
