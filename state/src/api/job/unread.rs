//! Hands the signals that a job has left to its kind's handler (rule W15).

use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::decode;
use crate::api::entity::Entity;
use crate::api::kind::{BoxError, EntityState};
use crate::format::record::State;
use crate::shell::execution::Returned;
use crate::shell::registry::OnUnread;
use crate::types::error::Error;

/// A signal or an event that its job has accepted, and has ended without reading. See [`Kind::on_unread`](crate::Kind::on_unread).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct UnreadSignal {
    /// The [name](crate::Job::name) of the job.
    pub job: String,
    /// The name of the signal or event.
    pub name: String,
    value: State,
}

impl UnreadSignal {
    /// Decodes the value.
    ///
    /// # Errors
    ///
    /// If it has another type.
    pub fn value<V: DeserializeOwned>(&self) -> Result<V, Error> {
        decode(&self.value)
    }
}

pub(in crate::api) fn erase<T: EntityState, F>(
    handler: impl Fn(Entity<T>, UnreadSignal) -> F + Send + Sync + 'static,
) -> Box<OnUnread>
where
    F: Future<Output = Result<(), BoxError>> + Send + 'static,
{
    let handler = Arc::new(handler);
    Box::new(move |job| {
        let handler = handler.clone();
        Box::pin(async move {
            let mut entity = Entity::<T>::current().await?;
            // The program may have taken it by itself.
            let Some((name, value)) = entity.steps().take_next_unread(&job).await? else {
                return Ok(Returned::Success(Bytes::new()));
            };
            let job = crate::format::runs::plain_name(&job).to_owned();
            let signal = UnreadSignal { job, name, value };
            Ok(Returned::without_reply(handler(entity, signal).await))
        })
    })
}

/// For a kind that had a handler when the signal was sent. The signal stays, and operators see it.
pub(in crate::api) fn ignore() -> Box<OnUnread> {
    Box::new(|_| Box::pin(async { Ok(Returned::Success(Bytes::new())) }))
}
