//! Background probes by which a client finds responsive nodes.
//!
//! A probe is not a call, so any number of nodes can be probed at once.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};

use super::Shared;
use crate::types::events::MemberState;

/// How long a connection to a node without a recent response may take before other nodes are probed.
const SEARCH_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of probes in flight.
const MAX_CONCURRENT_PROBES: usize = 8;

impl Shared {
    /// Checks in the background whether a node is reachable.
    pub(super) fn probe_in_background(self: &Arc<Self>, addr: SocketAddr) {
        let shared = self.clone();
        self.environment
            .spawn(async move { shared.probe(addr).await });
    }

    async fn probe(&self, addr: SocketAddr) -> bool {
        let answers = self.status(addr).await.is_ok();
        if answers {
            self.servers().responded(addr, self.environment.now());
        }
        answers
    }

    /// Completes with another responsive node if `addr` is slow to connect.
    ///
    /// A client that was idle for long may know many stale addresses. Tried in sequence, they would use up the deadline of its
    /// next call.
    pub(super) async fn responsive_alternative(self: &Arc<Self>, addr: SocketAddr) -> SocketAddr {
        if self
            .servers()
            .has_responded_recently(addr, self.environment.now())
        {
            // It is only busy, or has just died: leave it to the attempt's timeout.
            return std::future::pending().await;
        }
        let mut found = self.found.subscribe();
        self.environment.sleep(SEARCH_DELAY).await;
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

    /// Probes all other nodes until one responds. All calls share one search.
    async fn search(&self, beside: SocketAddr) {
        let others = self.servers().others_than(beside);
        // No async closures: with them rustc 1.95 crashes in incremental builds.
        let asked =
            stream::iter(others).map(|addr| async move { self.probe(addr).await.then_some(addr) });
        let answers = asked
            .buffer_unordered(MAX_CONCURRENT_PROBES)
            .filter_map(std::future::ready);
        let first = std::pin::pin!(answers).next().await;
        self.servers().end_search();
        self.found.send_replace(first);
    }

    /// Refreshes the node list from a responsive node, if a refresh is due.
    pub(super) fn refresh_servers(self: &Arc<Self>, addr: SocketAddr) {
        if !self.servers().begin_refresh(self.environment.now()) {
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
