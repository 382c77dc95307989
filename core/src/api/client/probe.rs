//! How a client finds out which nodes answer, while its calls go on.
//!
//! Nothing here sends a call, so any number of nodes can be asked at once.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};

use super::Shared;
use crate::types::events::MemberState;

/// How long a node that has said nothing lately may take to be connected, before others are asked whether they answer.
const HESITATION: Duration = Duration::from_millis(50);
/// How many are asked at the same time.
const AT_ONCE: usize = 8;

impl Shared {
    /// Finds out whether a node is within reach.
    pub(super) fn try_out(self: &Arc<Self>, addr: SocketAddr) {
        let shared = self.clone();
        self.environment
            .spawn(async move { shared.answers(addr).await });
    }

    async fn answers(&self, addr: SocketAddr) -> bool {
        let answers = self.status(addr).await.is_ok();
        if answers {
            self.servers().answered(addr, self.environment.now());
        }
        answers
    }

    /// Another node that answers, while this one is being connected and does not.
    ///
    /// A client that was idle for long may know many addresses that nobody has any more. One after the other they would take up the
    /// whole time of its next call.
    pub(super) async fn another_than(self: &Arc<Self>, addr: SocketAddr) -> SocketAddr {
        if self
            .servers()
            .has_answered_lately(addr, self.environment.now())
        {
            // It is only busy, or has just gone: the calls' own patience decides.
            return std::future::pending().await;
        }
        let mut found = self.found.subscribe();
        self.environment.sleep(HESITATION).await;
        if self.servers().begin_search() {
            let shared = self.clone();
            self.environment
                .spawn(async move { shared.search(addr).await });
        }
        loop {
            // The sender lives as long as this.
            let _ = found.changed().await;
            let another = *found.borrow_and_update();
            if let Some(another) = another.filter(|another| *another != addr) {
                return another;
            }
        }
    }

    /// One search at a time, for all calls.
    async fn search(&self, beside: SocketAddr) {
        let others = self.servers().others_than(beside);
        // No async closures: with them rustc 1.95 crashes in incremental builds.
        let asked = stream::iter(others)
            .map(|addr| async move { self.answers(addr).await.then_some(addr) });
        let answers = asked
            .buffer_unordered(AT_ONCE)
            .filter_map(std::future::ready);
        let first = std::pin::pin!(answers).next().await;
        self.servers().end_search();
        self.found.send_replace(first);
    }

    /// Asks a node that answers for all others, now and then.
    pub(super) fn learn_servers(self: &Arc<Self>, addr: SocketAddr) {
        if !self.servers().begin_question(self.environment.now()) {
            return;
        }
        let shared = self.clone();
        self.environment.spawn(async move {
            let Ok(status) = shared.status(addr).await else {
                return;
            };
            let alive = status.members.iter().filter(|member| {
                member.state == MemberState::Alive && !member.addr.ip().is_unspecified()
            });
            let nodes = alive.map(|member| (member.node.clone(), member.addr));
            shared.servers().learn(nodes.collect());
        });
    }
}
