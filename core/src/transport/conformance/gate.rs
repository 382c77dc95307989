//! The cases of [`Part::Gate`](super::Part::Gate).

use bytes::Bytes;
use tokio::sync::mpsc;

use super::{
    Checked, Fixture, Node, ROUNDS, SILENCE, ensure, is_served, local, refusal, stays_silent,
};
use crate::runtime::Environment;
use crate::transport::ClusterGate;
use crate::types::ids::ClusterId;
use crate::types::peer::Rival;

const OURS: ClusterId = ClusterId(1);
const THEIRS: ClusterId = ClusterId(u128::MAX);

/// A node with its gate, and the peers that this has refused.
pub(super) struct Gated {
    pub(super) node: Node,
    gate: ClusterGate,
    refused: mpsc::Receiver<Rival>,
}

impl Gated {
    /// As on a real node, the cluster and its rank are known only after the start.
    pub(super) async fn start(
        fixture: &dyn Fixture,
        node: &str,
        boot: u64,
        cluster: Option<ClusterId>,
    ) -> Self {
        let local = local(node, boot);
        let transport = fixture.bind(&local.instance.node, None).await;
        let (gate, refused) = ClusterGate::new(false);
        transport.set_gate(gate.clone());
        let node = Node::start_on(transport, local);
        gate.set_cluster(cluster);
        gate.set_rank(u64::MAX - boot);
        Self {
            node,
            gate,
            refused,
        }
    }

    fn as_rival(&self) -> Option<Rival> {
        Some(Rival {
            node: self.node.instance.node.clone(),
            cluster: self.gate.cluster()?,
            rank: self.gate.rank(),
        })
    }

    async fn next_refused(&mut self) -> Option<Rival> {
        let next = Environment::current().timeout(SILENCE, self.refused.recv());
        next.await.flatten()
    }
}

pub(super) async fn a_node_without_a_cluster_id_is_admitted(fixture: &dyn Fixture) -> Checked {
    let mut alice = Gated::start(fixture, "alice", 1, Some(OURS)).await;
    let joining = Gated::start(fixture, "bob", 1, None).await;
    let mut waiting = Gated::start(fixture, "carol", 1, None).await;
    is_served(&joining.node, &mut alice.node).await?;
    is_served(&alice.node, &mut waiting.node).await
}

pub(super) async fn another_cluster_id_is_refused_before_it_supersedes_anybody(
    fixture: &dyn Fixture,
) -> Checked {
    let mut alice = Gated::start(fixture, "alice", 1, Some(OURS)).await;
    let bob = Gated::start(fixture, "bob", 1, Some(OURS)).await;
    let namesake = Gated::start(fixture, "bob", 2, Some(THEIRS)).await;
    let to_alice = alice.node.addr();
    refusal(&namesake.node, &to_alice).await?;
    namesake.node.send(&to_alice, &Bytes::from_static(b"hi"));
    let is_unheard = stays_silent(alice.node.incoming.recv()).await;
    ensure(is_unheard, "a node of another cluster was heard")?;
    is_served(&bob.node, &mut alice.node).await
}

pub(super) async fn both_gates_learn_the_other_cluster_and_its_rank(
    fixture: &dyn Fixture,
) -> Checked {
    let mut alice = Gated::start(fixture, "alice", 1, Some(OURS)).await;
    let mut bob = Gated::start(fixture, "bob", 2, Some(THEIRS)).await;
    let (mut at_alice, mut at_bob) = (None, None);
    for _ in 0..ROUNDS {
        // Either kind of contact may be the one that informs both.
        refusal(&bob.node, &alice.node.addr()).await?;
        let payload = Bytes::from_static(b"hi");
        bob.node.send(&alice.node.addr(), &payload);
        at_alice = alice.next_refused().await.or(at_alice);
        at_bob = bob.next_refused().await.or(at_bob);
        if at_alice.is_some() && at_bob.is_some() {
            break;
        }
    }
    let sides = [
        ("accepting", at_alice, bob.as_rival()),
        ("dialling", at_bob, alice.as_rival()),
    ];
    for (side, found, expected) in sides {
        if found != expected {
            return Err(format!(
                "the gate of the {side} side was given {found:?}, not {expected:?}"
            ));
        }
    }
    Ok(())
}
