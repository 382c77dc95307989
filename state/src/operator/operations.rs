//! What an operator does to all entities at once: suspend them, pause their timers, or change their store.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use funk::runtime::Environment;
use funk::{Request, ShardId};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::de::DeserializeOwned;

use crate::api::client::EntityClient;
use crate::mutants::{Mutant, mutated};
use crate::operator::export::decode;
use crate::types::error::{Error, ErrorKind};
use crate::wire::errors::WITH_CODES;
use crate::wire::{Call, Mark, Operation, encode};

/// The link must carry the largest record in this time.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a step is retried: longer than a failover, and than another cluster's lease.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const SHARDS_IN_FLIGHT: usize = 64;
/// A quarter of the time after which nodes end a pause.
const PAUSE_RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// Operations on all entities, as `funk state` offers them. `docs/operating/backups.md` describes them.
///
/// Each may be cancelled and repeated. They fail with [`ErrorKind::Invalid`] without an operator's certificate,
/// and on a custom store. After any other error, repeat them.
impl EntityClient {
    /// Suspends all changes, timers included, until [`resume`](Self::resume) or a restore. Once it has returned, the store does not change.
    ///
    /// Requests that write fail with [`ErrorKind::Unavailable`] meanwhile, and so do those whose entity has a due timer.
    pub async fn suspend(&self) -> Result<(), Error> {
        self.order(Operation::Suspend).await.map(drop)
    }

    /// Ends a suspension.
    pub async fn resume(&self) -> Result<(), Error> {
        self.order(Operation::Resume).await.map(drop)
    }

    /// Makes the store that the nodes were started with the cluster's, whatever it holds. The former store is left as it is.
    #[doc(hidden)]
    pub async fn use_store(&self) -> Result<(), Error> {
        self.order(Operation::UseStore).await?;
        // Discards records of the former store that have moved with a shard meanwhile.
        self.order(Operation::UseStore).await.map(drop)
    }

    /// For tests: runs `work` in a pause like that of an import. If this program dies, or `work` blocks its thread, the timers resume after 20 s.
    ///
    /// # Errors
    ///
    /// If the timers cannot be paused, in which case `work` is not started, or if the pause has expired, which cancels it.
    #[doc(hidden)]
    pub async fn with_timers_paused<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        self.paused(false, work).await
    }

    /// Waits for other pauses to end, for longer than that of a dead import lasts.
    async fn pause_alone(&self, id: u64) -> Result<Mark, Error> {
        match self.step(Operation::PauseAlone { id }).await {
            Err(error) if error.kind() == ErrorKind::Overloaded => {
                self.step(Operation::PauseAlone { id }).await
            }
            result => result,
        }
    }

    pub(crate) async fn paused<T>(
        &self,
        is_alone: bool,
        work: impl Future<Output = T>,
    ) -> Result<T, Error> {
        let environment = Environment::current();
        let (id, mut renewals) = (environment.next_seed(), 0);
        let mark = match is_alone {
            true => self.pause_alone(id).await?,
            false => self.step(Operation::PauseTimers { id, renewals }).await?,
        };
        let output = {
            let renew = pin!(async {
                loop {
                    environment.sleep(PAUSE_RENEWAL_INTERVAL).await;
                    renewals += 1;
                    if let Err(error) = self
                        .step::<Mark>(Operation::PauseTimers { id, renewals })
                        .await
                    {
                        return error;
                    }
                }
            });
            let work = async {
                self.await_owners(mark).await?;
                Ok::<_, Error>(work.await)
            };
            tokio::select! {
                biased;
                error = renew => return Err(error),
                output = work => output?,
            }
        };
        // Shows that the pause has lasted until now.
        self.step::<Mark>(Operation::PauseTimers {
            id,
            renewals: renewals + 1,
        })
        .await?;
        self.order(Operation::ResumeTimers { id })
            .await
            .map(|_| output)
    }

    /// Changes the store's control record, and waits until that applies to every shard.
    pub(crate) async fn order(&self, operation: Operation) -> Result<Mark, Error> {
        let mark = self.step(operation).await?;
        self.await_owners(mark).await.map(|()| mark)
    }

    pub(crate) async fn await_owners(&self, mark: Mark) -> Result<(), Error> {
        let shards = stream::iter(
            0..if mutated(Mutant::OwnersNotAwaited) {
                0
            } else {
                mark.shards
            },
        );
        let steps = shards.map(|shard| self.step_at::<()>(ShardId(shard), Operation::Await(mark)));
        steps.buffer_unordered(SHARDS_IN_FLIGHT).try_collect().await
    }

    /// Any node could take the step. That it is always the same one matters only for a backup's snapshot.
    pub(crate) async fn step<T: DeserializeOwned>(&self, operation: Operation) -> Result<T, Error> {
        self.step_at(ShardId(0), operation).await
    }

    async fn step_at<T: DeserializeOwned>(
        &self,
        shard: ShardId,
        operation: Operation,
    ) -> Result<T, Error> {
        decode(&self.send_step(shard, operation).await?)
    }

    pub(super) async fn send_step(
        &self,
        shard: ShardId,
        operation: Operation,
    ) -> Result<Bytes, Error> {
        self.send_repeatable(shard, Call::Operate(operation)).await
    }

    /// Sends a call that may run twice, and retries it through a failover.
    pub(crate) async fn send_repeatable(
        &self,
        shard: ShardId,
        call: Call<'_>,
    ) -> Result<Bytes, Error> {
        let body = encode(&(call, WITH_CODES));
        let (environment, mut failing_since) = (Environment::current(), None);
        loop {
            let error = match self
                .attempt(
                    Request::shard(shard, body.clone())
                        .service(crate::wire::SERVICE)
                        .deadline(STEP_TIMEOUT),
                )
                .await
            {
                Err(error) if error.is_retryable() || error.kind() == ErrorKind::Ambiguous => error,
                response => return response,
            };
            let now = environment.now();
            if now.since(*failing_since.get_or_insert(now)) >= RETRY_TIMEOUT {
                return Err(error);
            }
            environment.sleep(RETRY_INTERVAL).await;
        }
    }
}
