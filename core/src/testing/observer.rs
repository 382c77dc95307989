//! [`Observer`] lets simulators and debugging tools check every step of a node's engine.
//!
//! Like [`engine`](crate::engine) this is not covered by semantic versioning.

use crate::engine::{Engine, Input, Output};
use crate::types::time::Time;

/// Receives every input and output of a node's engine, in order.
///
/// It is called in the node's own task, so it must neither block nor influence the node.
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
