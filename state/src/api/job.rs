//! [`Job`]: one attempt of long work for an entity.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use funk::typed::Message;

use crate::api::client::{Ask, EntityClient};
use crate::api::entity::Entity;
use crate::api::kind::{BoxError, EntityState};
use crate::api::snapshot::Snapshot;
use crate::shell::Shell;
use crate::shell::execution::{Execution, Reply, Request};
use crate::shell::records::locking::Outcome;
use crate::shell::transaction::attempt::Attempt;
use crate::types::error::Error;

/// One attempt of a job that [`Entity::start_job`] has started. It holds no lock, and may run for any time.
///
/// Its future is dropped when the job is cancelled, its shard moves, its node has no lease for 5 s, or the store stays down. From then on it
/// can commit nothing. During a shorter expiry of the lease it is not polled.
///
/// Unless it was cancelled, a new attempt starts from the beginning, so read the saved progress first, or use [steps](Self::step).
///
/// ```
/// use funk_state::{BoxError, Job};
///
/// # async fn render(page: u32) {}
/// async fn render_book(job: Job<u32>) -> Result<(), BoxError> {
///     for page in job.snapshot().await?.into_inner()..300 {
///         render(page).await;
///         job.update(async move |mut done| {
///             *done = page + 1;
///             Ok(())
///         })
///         .await?;
///     }
///     Ok(())
/// }
/// # let _ = funk_state::Kind::new("book").on_job(render_book);
/// ```
pub struct Job<T> {
    pub(crate) shell: Arc<Shell>,
    pub(crate) request: Request,
    pub(crate) attempt: Arc<Attempt>,
    pub(crate) state: PhantomData<fn() -> T>,
}

impl<T> fmt::Debug for Job<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Job({:?} of {:?})", self.attempt.name, self.request.key)
    }
}

struct Updated<R>(Result<R, BoxError>);

impl<R> Reply for Updated<R> {
    fn is_success(&self) -> bool {
        self.0.is_ok()
    }

    fn record(&self) -> Option<Bytes> {
        None
    }
}

impl<T: EntityState> Job<T> {
    /// The name under which it was started.
    pub fn name(&self) -> &str {
        &self.attempt.name
    }

    /// The number of this attempt, from 1. It rises with each failure or crash, but not with a move. After a wait it is 1 again.
    pub fn attempt(&self) -> u32 {
        self.attempt.number
    }

    /// Its entity's key.
    pub fn key(&self) -> &Bytes {
        &self.request.key
    }

    /// Reads the entity without its lock. That includes all that earlier attempts have committed. Cancel safe.
    ///
    /// # Errors
    ///
    /// If the entity is unavailable or unreadable.
    pub async fn snapshot(&self) -> Result<Snapshot<T>, Error> {
        let snapshot = Snapshot::of(&self.shell, &self.request).await;
        let mut snapshot = snapshot.map_err(|error| self.attempt.excuse(error))?;
        snapshot.observer = Some(self.attempt.clone());
        Ok(snapshot)
    }

    /// Sends a message to any entity, also its own. No lock is held meanwhile.
    ///
    /// Another attempt sends it again. So call this in a [step](Self::step), and pass the step's id as the [idempotency key](Ask::idempotency_key).
    pub fn ask<M: Message>(&self, key: impl Into<Bytes>, message: M) -> Ask<M> {
        EntityClient::of_shell(&self.shell).ask(key, message)
    }

    /// Runs a transaction on the entity, and waits until it is durable. If the future is dropped, it may still be committed.
    ///
    /// To end the job in the same commit as its result, call [`Entity::cancel_job`] in the last one.
    ///
    /// # Errors
    ///
    /// That of `change`, whose changes are then discarded, or an [`Error`]: [`Cancelled`](crate::ErrorKind::Cancelled) if this attempt
    /// has ended. A step, a wait or another update inside `change` fails with [`Invalid`](crate::ErrorKind::Invalid).
    pub async fn update<R, F>(&self, change: impl FnOnce(Entity<T>) -> F) -> Result<R, BoxError>
    where
        F: Future<Output = Result<R, BoxError>>,
    {
        self.check_unlocked()?;
        let mut handler = Some(async { Ok(Updated(change(Entity::current().await?).await)) });
        match self
            .shell
            .execute(self.request.clone(), move || handler.take())
            .await
            .map_err(|error| self.attempt.excuse(error))?
        {
            Outcome::New(Updated(result)) => result,
            Outcome::Replayed(_) => unreachable!("the request has no identity"),
        }
    }

    /// Inside [`update`](Self::update), whatever needs the entity's lock would wait for itself.
    pub(super) fn check_unlocked(&self) -> Result<(), Error> {
        match Execution::current().is_some_and(|outer| outer.request.key == self.request.key) {
            false => Ok(()),
            true => Err(Error::invalid(
                "a step, a wait or an update cannot run inside `Job::update`, which has locked the entity; move it outside, or use `Job::update_once`",
            )),
        }
    }
}
