//! Service discovery for other protocols: watching the endpoints that nodes publish, and finding that of a shard's owner.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::client::Client;
use super::cluster::{Cluster, Events};
use crate::node::Node;
use crate::types::call::CallError;
use crate::types::collect::CollectMap;
use crate::types::ids::{Epoch, Instance, NodeId, ShardId};

/// How often a client polls the list.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The nodes that offer an endpoint, by name, and where.
type Offers = BTreeMap<NodeId, String>;

/// A change in a list of endpoints. See [`Endpoints`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct EndpointChange {
    /// The node.
    pub node: NodeId,
    /// Its endpoint from now on, or `None` if it has withdrawn the endpoint or is gone.
    pub endpoint: Option<String>,
}

/// The nodes that offer an endpoint, as a stream of changes: at first one for each node that offers it. Made by
/// [`Cluster::endpoints`] and [`Client::endpoints`].
///
/// It fits balancers that take insertions and removals, such as tonic's `Channel::balance_channel`.
pub struct Endpoints {
    name: String,
    source: Source,
    known: Offers,
    pending: VecDeque<EndpointChange>,
}

enum Source {
    Node(Changes),
    Client(Client),
}

impl fmt::Debug for Endpoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoints({:?}: {:?})", self.name, self.known)
    }
}

impl Endpoints {
    /// Waits for the next change. Returns `None` once the node has stopped.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: no change is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<EndpointChange> {
        while self.pending.is_empty() {
            let now = self.source.changed_from(&self.name, &self.known).await?;
            let before = std::mem::replace(&mut self.known, now);
            let gone = before.keys().filter(|node| !self.known.contains_key(*node));
            let gone = gone.map(|node| (node, None));
            let mut new = self.known.iter();
            let new = std::iter::from_fn(|| {
                new.find(|(node, endpoint)| before.get(*node) != Some(*endpoint))
            });
            let new = new.map(|(node, endpoint)| (node, Some(endpoint.clone())));
            let changes = gone.chain(new).map(|(node, endpoint)| EndpointChange {
                node: node.clone(),
                endpoint,
            });
            self.pending.extend(changes);
        }
        self.pending.pop_front()
    }
}

impl Source {
    /// Waits until the offers differ from `known`, and returns them.
    async fn changed_from(&mut self, name: &str, known: &Offers) -> Option<Offers> {
        match self {
            Self::Node(changes) => loop {
                let offers = offers(&changes.node, name);
                if offers != *known {
                    return Some(offers);
                }
                changes.next().await?;
            },
            Self::Client(client) => loop {
                let offers = client.offers(name).await;
                if let Some(offers) = offers.filter(|offers| offers != known) {
                    return Some(offers);
                }
                client.environment().sleep(POLL_INTERVAL).await;
            },
        }
    }
}

fn offers(node: &Node, name: &str) -> Offers {
    let status = node.status.load();
    let present = status.members.values().filter(|member| member.is_present());
    let offers = present.filter_map(|member| {
        let endpoint = member.tags.endpoint(name)?;
        Some((member.instance.node.clone(), endpoint.to_owned()))
    });
    offers.collect_map()
}

/// Notifications that may change a node's view of its peers.
struct Changes {
    node: Arc<Node>,
    events: Events,
    changes: watch::Receiver<u64>,
}

impl Changes {
    fn of(cluster: &Cluster) -> Self {
        Self {
            node: cluster.node().clone(),
            events: cluster.events(),
            changes: cluster.node().changes.subscribe(),
        }
    }

    /// `None`: the node has stopped.
    async fn next(&mut self) -> Option<()> {
        tokio::select! {
            event = self.events.next() => event.map(drop),
            changed = self.changes.changed() => changed.ok(),
        }
    }
}

/// The endpoint of a shard's owner. See [`Cluster::owner_endpoint`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct OwnerEndpoint {
    /// The owner.
    pub owner: Instance,
    /// The shard's fencing token.
    pub epoch: Epoch,
    /// What the owner has published with [`Cluster::set_endpoint`].
    pub endpoint: String,
}

impl Cluster {
    /// Watches which nodes offer an endpoint, this one included. See [`set_endpoint`](Self::set_endpoint).
    pub fn endpoints(&self, name: &str) -> Endpoints {
        Endpoints {
            name: name.to_owned(),
            source: Source::Node(Changes::of(self)),
            known: Offers::new(),
            pending: VecDeque::new(),
        }
    }

    /// Waits until the shard has an owner that offers this endpoint, and returns it. Use this for requests that reach the owner
    /// by another protocol.
    ///
    /// The shard may move before the request arrives, so the receiver must take a [guard](Self::guard) before it responds.
    ///
    /// # Errors
    ///
    /// [`CallError::Deadline`] after `timeout`, [`CallError::NoSuchShard`], or [`CallError::Stopped`] if this node stops.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the future only waits.
    pub async fn owner_endpoint(
        &self,
        shard: ShardId,
        name: &str,
        timeout: Duration,
    ) -> Result<OwnerEndpoint, CallError> {
        let mut changes = Changes::of(self);
        let mut waited_for = String::new();
        let wait = async {
            loop {
                match find_owner(&changes.node, shard, name)? {
                    Ok(found) => return Ok(found),
                    Err(reason) => waited_for = reason,
                }
                changes.next().await.ok_or(CallError::Stopped)?;
            }
        };
        let waited = self.environment().timeout(timeout, wait).await;
        waited.unwrap_or(Err(CallError::Deadline { waited_for }))
    }
}

/// The owner and its endpoint, or what is missing.
fn find_owner(
    node: &Node,
    shard: ShardId,
    name: &str,
) -> Result<Result<OwnerEndpoint, String>, CallError> {
    let routes = node.routes.load();
    let shards = routes.map.shards();
    if shards == 0 {
        return Ok(Err("a shard map".to_owned()));
    }
    if shard.0 >= shards {
        return Err(CallError::NoSuchShard { shard, shards });
    }
    let owner = routes.map.owner(shard).cloned();
    let Some(owner) = owner.filter(|owner| !routes.unreachable.contains(&owner.node)) else {
        return Ok(Err("an owner of the shard that is reachable".to_owned()));
    };
    let status = node.status.load();
    let member = status.members.get(&owner.node);
    let endpoint = member.and_then(|member| member.tags.endpoint(name));
    Ok(match endpoint {
        Some(endpoint) => Ok(OwnerEndpoint {
            endpoint: endpoint.to_owned(),
            epoch: routes.map.epoch(shard),
            owner,
        }),
        None => Err(format!("the endpoint {name:?} of {}", owner.node)),
    })
}

impl Client {
    /// Watches which nodes offer an endpoint. Polls the cluster every second; while no node responds, the list is unchanged.
    pub fn endpoints(&self, name: &str) -> Endpoints {
        Endpoints {
            name: name.to_owned(),
            source: Source::Client(self.clone()),
            known: Offers::new(),
            pending: VecDeque::new(),
        }
    }
}
