//! Checkpoints of the extension's state: when they are written, and what must be durable before (rules D1 and D4).

use std::io;
use std::sync::Arc;

use super::extension_state::ExtensionState;
use super::log_store::Stores;
use crate::runtime::Environment;
use crate::testing::mutants::{Mutant, mutated};
use crate::wal::volume::Volume;

/// The extension's state with its volume. Clones share both.
#[derive(Clone)]
pub(super) struct Checkpoints {
    pub(super) state: Arc<dyn ExtensionState>,
    pub(super) volume: Volume,
    pub(super) stores: Stores,
    /// Held while a checkpoint is written.
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// Runs a job of the extension's state on a thread of its own.
pub(super) async fn blocking<T: Send + 'static>(
    job: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let done = Environment::current().blocking(job).await;
    done.unwrap_or_else(|| Err(io::Error::other("a job of the entities' store panicked")))
}

impl Checkpoints {
    /// Opens the state on the store's volume.
    pub(super) async fn open(
        state: Arc<dyn ExtensionState>,
        stores: Stores,
        on_failure: impl Fn(String) + Send + Sync + 'static,
    ) -> io::Result<Self> {
        blocking(move || {
            let volume = stores.open_volume(on_failure);
            state.open(volume.clone(), stores.end())?;
            Ok(Self {
                state,
                volume,
                stores,
                turn: Arc::default(),
            })
        })
        .await
    }

    /// Makes everything durable that the state includes now, if it has a file or `may_create` one. An error stops the node.
    pub(super) async fn write(&self, may_create: bool) -> io::Result<()> {
        // Spawned, because a checkpoint that has begun must not be cancelled.
        let written = Environment::current().spawn(self.clone().write_here(may_create));
        written
            .await
            .unwrap_or_else(|_| Err(io::Error::other("the node has stopped")))
    }

    async fn write_here(self, may_create: bool) -> io::Result<()> {
        let _turn = self.turn.lock().await;
        let Some(checkpoint) = self.state.begin_checkpoint(may_create) else {
            return Ok(());
        };
        // Rule D4. Raft applies an entry once a quorum has it, which may be before this node has.
        if !mutated(Mutant::CheckpointBeforeLog) {
            self.stores.sync().await?;
        }
        let written = blocking(checkpoint).await;
        written.inspect_err(|error| self.volume.fail(error))
    }

    /// The task that writes the checkpoints that the state requests.
    pub(super) async fn run(self) {
        loop {
            self.volume.checkpoint_requested().await;
            if self.write(self.volume.is_durable()).await.is_err() {
                return;
            }
        }
    }
}
