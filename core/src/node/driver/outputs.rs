//! Executes the engine's outputs.

use std::sync::Arc;

use super::conditions::ACQUIRE;
use super::{CANCEL_AT, Done, Driver};
use crate::engine::{Input, Output, Routes};
use crate::node::routing::{Handles, ServingTable};
use crate::node::rpc::pull_tags;
use crate::node::{Node, moves};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::events::Event;
use crate::wire::encode_datagram;

impl Driver {
    pub(super) async fn execute(&mut self, output: Output) {
        match output {
            Output::Send { to, message } => {
                let version = self.engine.version_with(to.node.as_ref());
                let datagram = encode_datagram(&message, version);
                self.node.transport.send_datagram(&to, datagram);
            }
            Output::PullTags {
                from,
                instance,
                version,
            } => {
                let node = self.node.clone();
                self.spawn(async move {
                    let tags = pull_tags(&node, &from).await;
                    let tags = tags.filter(|(found, _)| *found >= version);
                    let version = tags.as_ref().map_or(version, |(version, _)| *version);
                    Done::Input(Input::TagsPulled {
                        from: instance,
                        version,
                        tags: tags.map(|(_, tags)| tags),
                    })
                });
            }
            Output::Initialise { cluster, members } => {
                if let Some(raft) = &self.raft {
                    raft.handle.initialise(cluster, members);
                }
            }
            Output::Accept(cluster) => {
                // Rule B3: an empty log gives way if it has followed a leader of another cluster.
                if let Some(raft) = &self.raft
                    && !raft.handle.accept(cluster)
                    && !mutated(Mutant::FollowerKeepsEmptyLog)
                {
                    tracing::info!(%cluster, "the store belongs to another cluster");
                    self.abandons_log = true;
                }
            }
            Output::AbandonLog => self.abandons_log = true,
            Output::Propose { term, message } => {
                if let Some(raft) = &self.raft {
                    raft.handle.propose(term, message);
                }
            }
            Output::ChangeMembers(change) => {
                if let Some(raft) = &self.raft {
                    raft.handle.change_members(change);
                }
            }
            Output::TransferLeadership(to) => {
                if let Some(raft) = &self.raft {
                    raft.handle.transfer_leadership(to);
                }
            }
            Output::Prepare { to, round, shards } => {
                let node = self.node.clone();
                let timeout = self.engine.config().settings.prepare_timeout;
                self.spawn(async move {
                    moves::prepare::request(&node, &to, round, shards, timeout).await;
                    Done::Input(Input::Prepared { by: to, round })
                });
            }
            Output::Acquire(shards) => {
                self.node.moves.hold(&shards);
                self.hooks.acquire(shards);
            }
            Output::Open(shards) => {
                let table = self.table();
                self.hooks.opened(&shards);
                for (shard, epoch) in shards {
                    table.open(shard, epoch);
                }
                self.node.notify_change();
            }
            Output::Close(shards) => {
                let now = self.now();
                let drain = self.engine.config().settings.timing.drain_timeout;
                let left = self.leave_deadline.map(|until| until.since(now));
                let timeout = left.map_or(drain, |left| left.min(drain));
                let deadline = now + timeout.mul_f64(CANCEL_AT);
                self.hooks.close(&self.node, shards, deadline);
                // Wakes requests that watch for the drain to finish early.
                self.node.notify_change();
            }
            Output::Lease(view) => {
                self.node.lease.store(view);
                let before = std::mem::replace(&mut self.published_lease, view);
                // Waiters must be woken if the lease ends sooner. They notice an extension when their timer fires.
                if view.generation != before.generation || view.until < before.until {
                    self.node.notify_change();
                }
            }
            Output::TimeoutScale { scale, round_trip } => {
                let environment = &self.node.environment;
                // First, because the change of scale wakes the heartbeat timer.
                environment.set_interval_scale(self.engine.interval_scale());
                environment.set_raft_time(scale, round_trip);
                self.node.supervisor.set_timeout_scale(scale);
            }
            Output::Routes(routes) => {
                self.members_changed = true;
                self.publish_routes(routes);
            }
            Output::Event(event) => {
                log(&self.node, &event);
                self.node.usage.record();
                if matches!(event, Event::Superseded { .. }) {
                    self.is_superseded = true;
                    self.node.lease.revoke();
                }
                if let Event::ClusterReplaced { by } = event {
                    self.node.failure.get_or_init(|| event.to_string());
                    self.node.lease.revoke();
                    if let Some(raft) = &self.raft {
                        raft.record_successor(by).await;
                    }
                }
                self.pending_events.push(event);
            }
            Output::Left => {
                self.has_left = true;
                if let Some(other) = self.engine.serving_original() {
                    self.node.failure.get_or_init(|| {
                        format!(
                            "this node's data directory was recovered from a cluster that still serves, with its node {other}. To \
                             rehearse a recovery, start this node where it cannot reach that cluster. To replace that cluster, stop \
                             it first; it may have newer writes"
                        )
                    });
                }
            }
        }
    }

    /// Publishes the routes. A member keeps a newer map from the leader until its log has reached that map (rule M28).
    pub(super) fn publish_routes(&mut self, mut routes: Routes) {
        let published = self.node.routes.load().map.clone();
        if self.raft.is_some() && published.index() > routes.map.index() {
            routes.map = published;
        }
        self.node.routes.store(Arc::new(routes));
        self.table();
        self.node.notify_change();
    }

    /// The serving table. It is replaced when the number of shards becomes known.
    fn table(&mut self) -> Arc<ServingTable> {
        let table = self.node.table.load_full();
        let shards = self
            .node
            .routes
            .load()
            .map
            .shards()
            .max(self.engine.committed().shards());
        if table.shards() == shards || shards == 0 {
            return table;
        }
        let table = Arc::new(ServingTable::new(shards, self.drained_sender.clone()));
        self.node.table.store(table.clone());
        drop(self.handles.take());
        self.handles = Some(Handles::install(&self.node));
        table
    }
}

fn log(node: &Node, event: &Event) {
    match event {
        Event::ForeignClusterRefused(other) => tracing::error!(
            node = %node.instance,
            cluster = %node.cluster,
            %other,
            "refused a node of another cluster with the same name: two clusters were formed where one was meant, or \
             one was recovered from the other (`funk recover`). Each may have writes that the other lacks. Back both up, and stop the one \
             that should not run. Its nodes can then join the other with new data directories and --bootstrap-expect 0"
        ),
        Event::ClusterReplaced { .. } => {
            tracing::error!(node = %node.instance, "the node stops: {event}");
        }
        Event::Superseded { by } => {
            let by = by.map_or_else(
                || "incarnation".to_owned(),
                |by| format!("incarnation {by}"),
            );
            tracing::error!(
                node = %node.instance,
                "a newer {by} of node `{}` is in the cluster, so this one stops. Give each process a node name of its own. If \
                 there is no other process, this machine's clock went back: set it right and start again",
                node.instance.node
            );
        }
        Event::StoreIsOlder {
            acknowledged,
            found,
        } => tracing::warn!(
            node = %node.instance, %acknowledged, %found,
            "the data directory is an older copy of itself: it ends before what this node has acknowledged (a restored \
             backup or volume, or a disk that lied about a write); the other nodes send it what is missing"
        ),
        Event::NodeFailed(other) => tracing::warn!(node = %node.instance, %other, "a node failed"),
        Event::AcquireFailed { shard, epoch } => {
            node.unacquired.record_behind(*shard);
            if !node.conditions.is_unready_without(ACQUIRE)
                && let Some(reason) = node.unacquired.reason_to_log(*shard)
            {
                tracing::warn!(
                    node = %node.instance, %shard, %epoch, reason = %reason.details,
                    "a shard could not be acquired; further failures for this reason are not logged"
                );
            }
        }
        Event::StandsStill(standstill) => {
            tracing::warn!(node = %node.instance, "still waiting to become operational: {standstill}")
        }
        Event::TimesTooShort { .. } => tracing::warn!(node = %node.instance, "{event}"),
        event => tracing::debug!(node = %node.instance, ?event, "{event}"),
    }
}
