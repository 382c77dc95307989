//! Counts of a node's waiting and open calls, for backpressure and for shutdown.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::mpsc;

use super::command::Command;
use crate::types::limits::MAX_WAITING_CALLS;

/// Calls that wait, counted against [`MAX_WAITING_CALLS`].
#[derive(Default)]
pub(crate) struct WaitingCalls(Arc<AtomicUsize>);

/// One waiting call.
pub(crate) struct WaitingCall(Arc<AtomicUsize>);

impl WaitingCalls {
    /// Returns `None` if too many calls are already waiting.
    pub(crate) fn enter(&self) -> Option<WaitingCall> {
        if self.0.fetch_add(1, Ordering::Relaxed) >= MAX_WAITING_CALLS {
            self.0.fetch_sub(1, Ordering::Relaxed);
            return None;
        }
        Some(WaitingCall(self.0.clone()))
    }
}

impl Drop for WaitingCall {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The calls that this node is delivering or serving. A node that is leaving accepts no more, and waits for the last one.
pub(crate) struct OpenCalls {
    count: AtomicUsize,
    /// The open calls that may still make others.
    parents: AtomicUsize,
    commands: mpsc::UnboundedSender<Command>,
}

/// Set once no more calls are accepted. The other bits count the open calls.
const CLOSED: usize = 1 << (usize::BITS - 1);

/// Counts as one open call until it is dropped.
pub(crate) struct OpenCall<'a>(&'a OpenCalls);

/// An open call during which further calls are accepted, even after [`OpenCalls::close`].
pub(crate) struct ParentCall<'a>(OpenCall<'a>);

impl Drop for ParentCall<'_> {
    fn drop(&mut self) {
        self.0.0.parents.fetch_sub(1, Ordering::AcqRel);
    }
}

impl OpenCalls {
    pub(crate) fn new(commands: mpsc::UnboundedSender<Command>) -> Self {
        let (count, parents) = Default::default();
        Self {
            count,
            parents,
            commands,
        }
    }

    /// Returns `None` if no more calls are accepted.
    pub(crate) fn enter(&self) -> Option<OpenCall<'_>> {
        let before = self.count.fetch_add(1, Ordering::AcqRel);
        let call = OpenCall(self);
        // A parent leaves `parents` before `count`, so the driver cannot have seen a count of zero.
        (before & CLOSED == 0 || self.parents.load(Ordering::Acquire) > 0).then_some(call)
    }

    /// Like [`enter`](Self::enter).
    pub(crate) fn enter_as_parent(&self) -> Option<ParentCall<'_>> {
        let call = self.enter()?;
        self.parents.fetch_add(1, Ordering::AcqRel);
        Some(ParentCall(call))
    }

    /// Whether the node has left, so that calls are accepted only during a [`ParentCall`].
    pub(crate) fn are_closed(&self) -> bool {
        self.count.load(Ordering::Relaxed) & CLOSED != 0
    }

    /// Stops accepting calls, and returns whether none is open. Otherwise the driver is notified when the last one ends.
    pub(crate) fn close(&self) -> bool {
        self.count.fetch_or(CLOSED, Ordering::AcqRel) & !CLOSED == 0
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        if self.0.count.fetch_sub(1, Ordering::AcqRel) == CLOSED | 1 {
            let _ = self.0.commands.send(Command::LastCallEnded);
        }
    }
}
