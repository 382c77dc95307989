//! Prints a node's events, one per line, as text or as JSON.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use funk::ids::ClusterName;
use funk::runtime::Environment;
use funk::{Event, Instance, Notice};
use serde_json::{Map, Value, json};

use crate::output::Queue;

/// How a node ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum End {
    Left,
    Stopped,
    Superseded,
    Failed,
}

/// Writes to standard output, without ever waiting for it.
pub(crate) struct Printer {
    json: bool,
    queue: Queue,
}

impl Printer {
    pub(super) fn new(json: bool) -> io::Result<Self> {
        let queue = Queue::start(move |count| notice_line(json, &Notice::Missed(count)))?;
        Ok(Self { json, queue })
    }

    pub(super) fn listening(&self, addr: SocketAddr, instance: &Instance, cluster: &ClusterName) {
        let (node, boot) = (instance.node.to_string(), instance.boot.to_string());
        self.write(
            "listening",
            json!({"addr": addr.to_string(), "node": node, "boot": boot, "cluster": cluster.to_string()}),
            || format!("node {node} of cluster {cluster} listens on {addr} (incarnation {boot})"),
        );
    }

    pub(super) fn leaving(&self, timeout: Duration) {
        self.write(
            "leaving",
            json!({"within_ms": timeout.as_millis() as u64}),
            || {
                format!(
                    "leaving the cluster, within {timeout:?}; a second signal stops the node at once"
                )
            },
        );
    }

    /// HTTP clients are answered at this address.
    pub(crate) fn serves_http(&self, addr: SocketAddr) {
        self.write("serves_http", json!({"addr": addr.to_string()}), || {
            format!("answers HTTP clients at http://{addr}")
        });
    }

    /// Probes and monitoring are answered at this address.
    pub(crate) fn serves_health(&self, addr: SocketAddr) {
        self.write("serves_health", json!({"addr": addr.to_string()}), || {
            format!("answers probes at http://{addr}/readyz, and shows the cluster at http://{addr}/console")
        });
    }

    /// The service has released this many shards.
    pub(super) fn released(&self, shards: usize) {
        self.write("shards_released", json!({"count": shards}), || {
            format!("shards released: {shards}")
        });
    }

    /// The node's log and state were saved to this directory.
    pub(super) fn saved(&self, dir: &Path) {
        let dir = dir.display().to_string();
        self.write("saved", json!({"dir": dir}), || {
            format!("saved the log and the state to {dir}; see `funk recover --help`")
        });
    }

    pub(super) fn stopped(&self, end: End) {
        let (reason, text) = match end {
            End::Left => ("left", "left the cluster"),
            End::Stopped => ("stopped", "stopped without leaving the cluster"),
            End::Superseded => (
                "superseded",
                "stopped: a newer process runs under this node's name",
            ),
            End::Failed => ("failed", "stopped because of an error; see the log"),
        };
        self.write("stopped", json!({"reason": reason}), || text.to_owned());
    }

    pub(super) fn notice(&self, notice: &Notice) {
        self.queue.push([notice_line(self.json, notice)]);
    }

    fn write(&self, event: &str, fields: Value, text: impl FnOnce() -> String) {
        self.queue.push([line(self.json, event, fields, text)]);
    }
}

fn notice_line(json: bool, notice: &Notice) -> String {
    let (name, fields) = described(notice);
    line(json, name, fields, || match notice {
        Notice::Missed(count) => format!("{count} events were missed"),
        Notice::Event(event) => event.to_string(),
    })
}

fn line(json: bool, event: &str, fields: Value, text: impl FnOnce() -> String) -> String {
    if !json {
        return text();
    }
    let at_ms = Environment::current().monotonic().as_millis() as u64;
    let mut object = Map::new();
    object.insert("at_ms".into(), at_ms.into());
    object.insert("event".into(), event.into());
    if let Value::Object(fields) = fields {
        object.extend(fields);
    }
    Value::Object(object).to_string()
}

/// The event's name and what belongs to it.
fn described(notice: &Notice) -> (&'static str, Value) {
    match notice {
        Notice::Missed(count) => ("missed", json!({"count": count})),
        Notice::Event(event) => (event.name(), fields(event)),
    }
}

fn fields(event: &Event) -> Value {
    let instance = |instance: &Instance| json!({"node": instance.node.to_string(), "boot": instance.boot.to_string()});
    match event {
        Event::StateChanged { from, to } => json!({"from": from, "to": to}),
        Event::RoleChanged { from, to } => json!({"from": from, "to": to}),
        Event::LeaderChanged { leader } => json!({"leader": leader.to_string()}),
        Event::LeaderLost | Event::Stopping => json!({}),
        Event::NodeJoined(node)
        | Event::NodeLeft(node)
        | Event::NodeFailed(node)
        | Event::NodeUpdated(node) => instance(node),
        Event::MapProposed(index) | Event::MapCommitted(index) => json!({"index": index.0}),
        Event::ShardsGained(shards) | Event::ShardsLost(shards) => json!({"count": shards.len()}),
        Event::AcquireFailed { shard, epoch } => json!({"shard": shard.0, "epoch": epoch.0}),
        Event::ForeignClusterRefused(node) => json!({"node": node.to_string()}),
        Event::ClusterReplaced { by } => json!({"by": by.to_string()}),
        Event::BootstrapMismatch {
            instance: other,
            expect,
        } => {
            let mut fields = instance(other);
            fields["expect"] = (*expect).into();
            fields
        }
        Event::Superseded { by } => json!({"by": by.map(|boot| boot.to_string())}),
        Event::StoreIsOlder {
            acknowledged,
            found,
        } => json!({"acknowledged": acknowledged.0, "found": found.0}),
        Event::StandsStill(standstill) => json!({"waits_for": standstill.to_string()}),
        Event::TimesTooShort { slowness, holds } => {
            json!({"answers_take_ms": slowness.as_millis() as u64, "held_up_to_ms": holds.as_millis() as u64})
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use funk::ids::BootId;
    use funk::{NodeId, NodeState};

    #[test]
    fn events_are_objects() {
        let changed = Notice::Event(Event::StateChanged {
            from: NodeState::Joining,
            to: NodeState::Operational,
        });
        let (name, fields) = described(&changed);
        assert_eq!(name, "state_changed");
        assert_eq!(fields, json!({"from": "joining", "to": "operational"}));
        let failed = described(&Notice::Event(Event::NodeFailed(Instance {
            node: NodeId::new("n1").unwrap(),
            boot: BootId(255),
        })));
        assert_eq!(
            failed.1,
            json!({"node": "n1", "boot": "ff"}),
            "no number: JSON's are floats"
        );
    }
}
