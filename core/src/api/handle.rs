//! The [`Cluster`] type. Its public methods are in [`cluster`](super::cluster).
//!
//! The node holds its services, and services are given a `Cluster`. With the type apart from its methods, that import cycle does
//! not include everything that the methods call.

use std::fmt;
use std::sync::Arc;

use crate::node::{KeepRunning, Node};
use crate::types::context::Context;

/// The application's handle to its node, and through it to the cluster. Cheap to clone; all clones are the same node.
///
/// [`Cluster::builder`] creates one. The [crate page](crate) explains shards, owners and leases.
///
/// # Example
///
/// ```
/// use std::time::Duration;
///
/// use funk::{CallError, Cluster, Request};
///
/// async fn run(cluster: Cluster) -> Result<(), CallError> {
///     if cluster.operational(Duration::from_secs(10)).await {
///         println!("{} is up, with {:?}", cluster.node_id(), cluster.nodes());
///     }
///     let result = cluster.call(Request::key("cart-17", "get").idempotent()).await;
///     println!("{}", cluster.shutdown(Duration::from_secs(8)).await);
///
///     let answer = result?;
///     println!("{} responded at epoch {}", answer.owner, answer.epoch);
///     Ok(())
/// }
/// ```
///
/// # Stopping a node
///
/// | Method | Hands shards over | Time limit | Use it |
/// | --- | --- | --- | --- |
/// | [`shutdown`](Self::shutdown) | yes | yes | to end a program: the usual choice |
/// | [`leave`](Self::leave) | yes | no | if a complete hand-over matters more than exiting |
/// | [`stop`](Self::stop) | no | immediate | to simulate a crash |
///
/// Dropping the last clone is the same as `stop`. To move a node's shards away and keep it running, use [`drain`](Self::drain).
///
/// # Inspecting the cluster
///
/// | Method | Returns | Use it |
/// | --- | --- | --- |
/// | [`nodes`](Self::nodes) | the names of the nodes that are up | to count or list live nodes |
/// | [`members`](Self::members) | all known nodes, failed ones too, with addresses and tags | to choose or contact a node |
/// | [`status`](Self::status) | a full report on this node and its view of the cluster | for monitoring and troubleshooting |
/// | [`statuses`](Self::statuses) | that report from every node, over the network | to compare the nodes' views |
///
/// All but `statuses` read this node's local view, which may lag. Only a [`guard`](Self::guard) proves ownership of a shard.
#[derive(Clone)]
pub struct Cluster {
    pub(super) node: Arc<Node>,
    /// Handles that services are given do not keep the node running.
    _keep_running: Option<Arc<KeepRunning>>,
    /// The context of the call that this handle was created for.
    context: Option<Arc<Context>>,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Cluster({} as {})",
            self.node.cluster, self.node.instance
        )
    }
}

impl Cluster {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        let keep_running = Some(Arc::new(KeepRunning::new(node.clone())));
        Self {
            node,
            _keep_running: keep_running,
            context: None,
        }
    }

    /// A handle for the node's own services: it does not keep the node running.
    pub(crate) fn for_service(node: &Arc<Node>) -> Self {
        Self {
            node: node.clone(),
            _keep_running: None,
            context: None,
        }
    }

    /// A service's handle for one call: calls made through it join that call's trace.
    pub(crate) fn for_call(node: &Arc<Node>, context: Context) -> Self {
        Self {
            context: Some(Arc::new(context)),
            ..Self::for_service(node)
        }
    }

    pub(crate) fn context(&self) -> Option<&Context> {
        self.context.as_deref()
    }

    pub(crate) fn node(&self) -> &Arc<Node> {
        &self.node
    }
}
