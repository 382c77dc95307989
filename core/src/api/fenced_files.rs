//! [`FencedFiles`]: what a [`FencedDir`] and its mock have in common.

use super::fenced_dir::{FencedDir, FencedError};
use crate::types::ids::Epoch;

/// Named contents that successive owners or leaders share. Each name rejects a token that is lower than one which it has seen.
///
/// [`FencedDir`] implements it, and so does the simulator's `FencedStore`. Write your service against this trait, and a simulation tests
/// the code that ships. The methods of `FencedDir` describe the errors, and what a cancellation leaves.
pub trait FencedFiles: Clone + Send + Sync + 'static {
    /// Reads a file, or returns `None` if it does not exist. Older tokens are rejected from now on.
    fn read(
        &self,
        name: &str,
        token: Epoch,
    ) -> impl Future<Output = Result<Option<Vec<u8>>, FencedError>> + Send;

    /// Creates or atomically replaces a file. After [`FencedError::Io`] that may have happened.
    fn write(
        &self,
        name: &str,
        token: Epoch,
        content: impl Into<Vec<u8>> + Send,
    ) -> impl Future<Output = Result<(), FencedError>> + Send;

    /// Removes a file if it exists. Its token is kept.
    fn remove(
        &self,
        name: &str,
        token: Epoch,
    ) -> impl Future<Output = Result<(), FencedError>> + Send;
}

impl FencedFiles for FencedDir {
    async fn read(&self, name: &str, token: Epoch) -> Result<Option<Vec<u8>>, FencedError> {
        FencedDir::read(self, name, token).await
    }

    async fn write(
        &self,
        name: &str,
        token: Epoch,
        content: impl Into<Vec<u8>> + Send,
    ) -> Result<(), FencedError> {
        FencedDir::write(self, name, token, content).await
    }

    async fn remove(&self, name: &str, token: Epoch) -> Result<(), FencedError> {
        FencedDir::remove(self, name, token).await
    }
}
