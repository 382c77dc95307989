//! [`Inspector`]: the owner's side of what operators do with single entities.

mod calls;
mod entities;
pub(super) mod import;
mod jobs;
mod repair;

use std::sync::Arc;

use super::Shell;
use super::custody::Custody;
use super::declarations::Declarations;
use super::gateway::Gateway;
use super::node::Node;
use super::records::Records;
use super::registry::Registry;
use super::scheduler::Scheduler;

pub(crate) struct Inspector {
    node: Arc<Node>,
    gateway: Arc<Gateway>,
    custody: Arc<Custody>,
    records: Arc<Records>,
    declarations: Arc<Declarations>,
    kinds: Arc<Registry>,
    scheduler: Arc<Scheduler>,
}

impl Inspector {
    pub(super) fn new(shell: &Shell, scheduler: &Arc<Scheduler>) -> Self {
        Self {
            node: shell.node.clone(),
            gateway: shell.gateway.clone(),
            custody: shell.custody.clone(),
            records: shell.records.clone(),
            declarations: shell.declarations.clone(),
            kinds: shell.kinds.clone(),
            scheduler: scheduler.clone(),
        }
    }
}
