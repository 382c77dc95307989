//! Whether a node is in use, for rule L9.

use std::sync::atomic::{AtomicBool, Ordering};

/// Set by requests, and cleared by the driver. On cache lines of its own, which requests almost always only read.
#[derive(Default)]
#[repr(align(128))]
pub(crate) struct Usage(AtomicBool);

impl Usage {
    #[inline]
    pub(crate) fn record(&self) {
        if !self.0.load(Ordering::Relaxed) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the node was used since the last call.
    pub(crate) fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}
