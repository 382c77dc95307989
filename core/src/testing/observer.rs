//! [`Observer`] sees every step of a node's engine: for simulators, which check each one, and for debugging.
//!
//! Like [`engine`](crate::engine) this is not covered by semantic versioning.

use crate::engine::{Engine, Input, Output};
use crate::types::time::Time;

/// Sees everything that goes into a node's engine and comes out of it, in order.
///
/// It is called in the node's own task, so it must not block, and nothing that it does may influence the node.
pub trait Observer: Send + Sync + 'static {
    /// Called before the engine handles `input`, at `now` on the node's lease clock.
    fn input(&self, engine: &Engine, now: Time, input: &Input) {
        let _ = (engine, now, input);
    }

    /// Called after the engine has handled the input, before its outputs are carried out.
    fn handled(&self, engine: &Engine, now: Time) {
        let _ = (engine, now);
    }

    /// Called before this output of the engine is carried out.
    fn output(&self, engine: &Engine, now: Time, output: &Output) {
        let _ = (engine, now, output);
    }
}
