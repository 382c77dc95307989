//! Lets transactions outside a request share commits: each locks before the one before it is durable (rule E30).

use funk::transport::BoxFuture;
use funk_state::Error;
use funk_state::internal::blob::{Blob, BlobRef};
use futures_util::FutureExt;
use futures_util::future::Shared;

use super::collections;
use super::operation::{Operation, Read};

/// The changes of earlier transactions that were not durable when this one got the lock.
#[derive(Default)]
pub(super) struct Unsaved(Option<Shared<BoxFuture<'static, Result<(), Error>>>>);

impl Unsaved {
    pub(super) fn under(blob: &Blob) -> Self {
        Self(blob.pending().map(FutureExt::shared))
    }

    /// Waits until they are durable, and fails if they are lost. Cancel safe.
    pub(super) async fn settle(&mut self) -> Result<(), Error> {
        if let Some(durable) = self.0.clone() {
            durable.await?;
        }
        self.0 = None;
        Ok(())
    }

    /// The same, unless the reply to this operation is what the durable state would give.
    pub(super) async fn settle_for(
        &mut self,
        operation: &Operation,
        entity: &BlobRef,
        blob: &Blob,
    ) -> Result<(), Error> {
        let is_unaffected = match operation {
            // A snapshot would delete an entity that has expired under the lock (rule E15a).
            _ if self.0.is_none() || blob.has_expired() => false,
            Operation::Get => entity.snapshot().await?.value() == blob.value(),
            Operation::Read(Read::Row(map, item)) => {
                let (map, durable) = (collections::map(map), entity.snapshot().await?);
                map.get(&durable, item).await? == map.get(blob, item).await?
            }
            _ => false,
        };
        match is_unaffected {
            true => Ok(()),
            false => self.settle().await,
        }
    }
}
