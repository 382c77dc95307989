//! [`LimitNews`]: what the parts of a node tell each other about limits for steps.

use std::collections::BTreeSet;
use std::sync::Mutex;

use funk::internal::lock;
use tokio::sync::Notify;

use crate::wire::limits::Changed;

/// Beyond this number, the node forgets which limits are contended.
const MAX_CONTENDED: usize = 1_024;

/// The rounds that are wanted.
#[derive(Default)]
pub(crate) struct Wanted {
    pub(crate) changed: Changed,
    /// Whether to look for all limits with a queue.
    pub(crate) all: bool,
}

#[derive(Default)]
struct State {
    wanted: Option<Wanted>,
    /// When a limit next admits a step by itself. 0 while it is doing so.
    due_ms: Option<u64>,
    /// The limits for which the last step of this node had to wait long.
    contended: BTreeSet<String>,
}

#[derive(Default)]
pub(crate) struct LimitNews {
    state: Mutex<State>,
    woken: Notify,
}

impl LimitNews {
    fn want(&self, amend: impl FnOnce(&mut Wanted)) {
        let mut state = lock(&self.state);
        amend(state.wanted.get_or_insert_default());
        state.due_ms = Some(0);
        self.woken.notify_one();
    }

    /// Asks for a round of each of these limits.
    pub(crate) fn want_rounds(&self, changed: Changed) {
        for (limit, declared) in changed.0 {
            self.want(|wanted| wanted.changed.add(limit, declared));
        }
    }

    pub(crate) fn want_all_rounds(&self) {
        self.want(|wanted| wanted.all = true);
    }

    /// Waits until rounds are wanted. Cancel safe.
    pub(crate) async fn next_wanted(&self) -> Wanted {
        loop {
            if let Some(wanted) = lock(&self.state).wanted.take() {
                return wanted;
            }
            self.woken.notified().await;
        }
    }

    /// What a simulation must not skip.
    pub(crate) fn admission_due_ms(&self) -> Option<u64> {
        lock(&self.state).due_ms
    }

    pub(crate) fn set_admission_due_ms(&self, due_ms: Option<u64>) {
        let mut state = lock(&self.state);
        state.due_ms = state.wanted.as_ref().map(|_| 0).or(due_ms);
    }

    pub(crate) fn is_contended(&self, limit: &str) -> bool {
        lock(&self.state).contended.contains(limit)
    }

    pub(crate) fn set_contended(&self, limit: &str, is_contended: bool) {
        let contended = &mut lock(&self.state).contended;
        contended.remove(limit);
        if contended.len() >= MAX_CONTENDED {
            contended.clear();
        }
        contended.extend(is_contended.then(|| limit.to_owned()));
    }
}
