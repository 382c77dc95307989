//! Two processes with the same node name. The newer one takes over, but only once: supervisors restart both, and they must not
//! replace each other for ever. So a process that returns at a replaced address waits until the current one is gone.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use funk::Instance;
use funk::internal::lock;
use funk::transport::PeerKind;
use quinn::Connection;

use super::{Endpoint, canonical};
use crate::connection::hello::Hello;
use crate::connection::link::any_answers;
use crate::connection::refusal::Refusal;
use crate::endpoint::connections::Connection as _;

/// Most addresses of replaced duplicates that are remembered.
const MAX_REPLACED: usize = 8;

/// What a node knows of other processes with its name.
#[derive(Debug, Default)]
pub(super) struct DuplicateNames {
    /// Peers have reported that another process has the name.
    waits: AtomicBool,
    /// The addresses of older processes that this one has replaced.
    replaced: Mutex<VecDeque<SocketAddr>>,
}

impl DuplicateNames {
    /// A peer has rejected this node because another process has its name.
    pub(super) fn refused(&self) {
        self.waits.store(true, Ordering::Relaxed);
    }

    /// A peer accepts this process under its name.
    pub(super) fn accepted(&self) {
        self.waits.store(false, Ordering::Relaxed);
    }

    /// An older process without peers has stopped in favour of this one.
    pub(super) fn replaces(&self, addr: SocketAddr) {
        let mut replaced = lock(&self.replaced);
        if !replaced.contains(&addr) {
            replaced.truncate(MAX_REPLACED - 1);
            replaced.push_front(addr);
        }
    }

    fn has_replaced(&self, addr: SocketAddr) -> bool {
        let replaced = lock(&self.replaced);
        replaced.contains(&addr)
    }
}

impl Endpoint {
    /// Rejects a node that would take its name back from a responsive process, and any process with this node's own name.
    pub(super) async fn check_duplicate_name(
        &self,
        quic: &Connection,
        theirs: &Hello,
        kind: PeerKind,
    ) -> Result<(), Refusal> {
        if kind == PeerKind::Client {
            return Ok(());
        }
        let addr = canonical(quic.remote_address());
        let theirs = &theirs.instance;
        if self.local.kind == PeerKind::Node && theirs.node == self.local.instance.node {
            return Err(self.meet_duplicate(addr, theirs).await);
        }
        let rival = self.state().connections.rival(theirs, addr).cloned();
        let answers = any_answers(rival.as_slice(), self.tasks.environment()).await;
        match rival {
            Some(rival) if answers => Err(Refusal::NameTaken {
                theirs: theirs.clone(),
                rival: rival.peer.addr,
            }),
            _ => Ok(()),
        }
    }

    /// The reason for rejecting a connection with another incarnation of this node.
    ///
    /// The other nodes decide which of the two wins, because they know which took the name over. Otherwise two that met before
    /// hearing from a peer would decide by age, and the returning one would win.
    async fn meet_duplicate(&self, addr: SocketAddr, theirs: &Instance) -> Refusal {
        let ours = self.local.instance.clone();
        let theirs = theirs.clone();
        let is_older = ours.boot < theirs.boot;
        if is_older && self.duplicate_names.has_replaced(addr) {
            let rival = self.own.get();
            return Refusal::NameTaken { theirs, rival };
        }
        if !is_older && self.duplicate_names.waits.load(Ordering::Relaxed) {
            return Refusal::Waits { theirs };
        }
        Refusal::SameName {
            gives_way: is_older && !self.has_responsive_peers().await,
            ours,
            theirs,
        }
    }

    /// A newer incarnation of this node has rejected it. If no other node responds, this one must decide by itself to stop.
    pub(super) fn met_newer(self: &Arc<Self>) {
        let endpoint = self.clone();
        self.tasks.spawn(async move {
            if !endpoint.has_responsive_peers().await {
                endpoint.notify_superseded(None);
            }
        });
    }

    /// Whether other nodes are connected and responsive.
    async fn has_responsive_peers(&self) -> bool {
        let links: Vec<_> = {
            let state = self.state();
            let links = state.connections.iter();
            links.filter(|link| link.is_open()).cloned().collect()
        };
        any_answers(&links, self.tasks.environment()).await
    }
}
