//! Decides when a timer, a message or a job may start, so that requests keep their share of the program.

use std::sync::{Arc, OnceLock};

use funk_http::internal::proxy::{Limiter, Ticket};
use funk_state::internal::blob::Background;

use crate::upstream::Upstream;

pub(super) struct Pace {
    pub(super) upstream: Upstream,
    /// For each kind of [`Background`], whether a flag sets its limit.
    pub(super) has_flag: [bool; 2],
    /// Set when the node has started, unless shedding is off.
    pub(super) limiter: OnceLock<Arc<Limiter>>,
}

/// The end of background work stands for its response.
struct Running(Ticket);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.responded();
    }
}

impl Pace {
    /// The result is to be kept while the work runs. Cancel safe.
    pub(super) async fn admit(self: Arc<Self>, kind: Background) -> Box<dyn Send> {
        let worker = match self.has_flag[kind as usize] {
            true => None,
            false => Some(self.upstream.workers.acquire(&self.upstream, kind).await),
        };
        let running = match self.limiter.get() {
            Some(limiter) => Some(Running(limiter.admit_background().await)),
            None => None,
        };
        Box::new((running, worker))
    }
}
