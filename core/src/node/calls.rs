//! How many calls a node has to do with.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::{Command, Node};
use crate::types::limits::MAX_WAITING_CALLS;

/// Calls that wait, counted against [`MAX_WAITING_CALLS`].
#[derive(Default)]
pub(crate) struct WaitingCalls(Arc<AtomicUsize>);

/// One waiting call.
pub(crate) struct WaitingCall(Arc<AtomicUsize>);

impl WaitingCalls {
    /// `None`: too many wait already.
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

/// The calls that this node delivers or answers. One that goes takes no more, and waits for the last.
#[derive(Default)]
pub(crate) struct OpenCalls(AtomicUsize);

/// No more are taken; the other bits count those that are open.
const CLOSED: usize = 1 << (usize::BITS - 1);

/// One call, until it is dropped.
pub(crate) struct OpenCall<'a>(&'a Node);

impl OpenCalls {
    /// `None`: the node goes.
    pub(crate) fn enter(node: &Node) -> Option<OpenCall<'_>> {
        let before = node.open_calls.0.fetch_add(1, Ordering::AcqRel);
        let call = OpenCall(node);
        (before & CLOSED == 0).then_some(call)
    }

    /// Whether no more calls are taken.
    pub(crate) fn are_closed(&self) -> bool {
        self.0.load(Ordering::Relaxed) & CLOSED != 0
    }

    /// Takes no more; whether the last has ended. If not, the driver is told when it does.
    pub(crate) fn close(&self) -> bool {
        self.0.fetch_or(CLOSED, Ordering::AcqRel) & !CLOSED == 0
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        if self.0.open_calls.0.fetch_sub(1, Ordering::AcqRel) == CLOSED | 1 {
            let _ = self.0.commands.send(Command::LastCallEnded);
        }
    }
}
