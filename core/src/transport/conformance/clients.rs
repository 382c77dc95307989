//! The cases of [`Part::Clients`](super::Part::Clients) and [`Part::Operators`](super::Part::Operators).

use tokio::io::AsyncWriteExt;

use super::gate::Gated;
use super::{Checked, Fixture, Node, ensure, is_served, local, name, read_all, refusal, write_all};
use crate::transport::{LocalNode, Peer, PeerKind, Stream};
use crate::types::ids::{ClusterId, ClusterName};

fn as_client(client: &str, boot: u64) -> LocalNode {
    LocalNode {
        kind: PeerKind::Client,
        ..local(client, boot)
    }
}

async fn start_client(fixture: &dyn Fixture, local: LocalNode) -> Result<Node, String> {
    let transport = fixture.bind_client(&local.instance.node).await;
    let transport = transport.ok_or("the fixture makes no clients")?;
    Ok(Node::start_on(transport, local))
}

/// A call whose request has begun.
struct Call {
    /// The caller, as the node sees it.
    from: Peer,
    caller: Stream,
    node: Stream,
}

impl Call {
    async fn begin(from: &Node, to: &mut Node) -> Result<Self, String> {
        let opened = from.transport.open_stream_for_call(&to.seed()).await;
        let (peer, mut caller) = opened.map_err(|error| error.to_string())?;
        ensure(peer == to.as_peer(), "the caller sees another peer")?;
        let written = caller.send.write_all(b"re").await;
        written.map_err(|error| error.to_string())?;
        let (from, node) = to.stream().await;
        Ok(Self { from, caller, node })
    }

    async fn complete(mut self) -> Checked {
        let exchanged = async {
            write_all(&mut self.caller, b"quest").await?;
            let request = read_all(&mut self.node).await?;
            write_all(&mut self.node, &request).await?;
            read_all(&mut self.caller).await
        };
        match exchanged.await {
            Ok(response) => ensure(response == b"request", "a call has the wrong bytes"),
            Err(error) => Err(format!("a call of {} broke: {error}", self.from.instance)),
        }
    }
}

pub(super) async fn a_client_calls_a_node_and_is_known_as_a_client(
    fixture: &dyn Fixture,
) -> Checked {
    let client = start_client(fixture, as_client("carol", 1)).await?;
    // A client has no gate, and no cluster id.
    let mut alice = Gated::start(fixture, "alice", 1, Some(ClusterId(1))).await;
    let call = Call::begin(&client, &mut alice.node).await?;
    let is_known = (call.from.kind, &call.from.instance) == (PeerKind::Client, &client.instance);
    ensure(is_known, "the node sees another kind or name")?;
    call.complete().await
}

pub(super) async fn clients_share_names_with_each_other_and_with_nodes(
    fixture: &dyn Fixture,
) -> Checked {
    let mut alice = Node::start(fixture, "alice").await;
    let mut bob = Node::start_local(fixture, local("bob", 2), None).await;
    let mut calls = vec![Call::begin(&bob, &mut alice).await?];
    let mut clients = Vec::new();
    // Among nodes, each would be refused or would replace an earlier one.
    for boot in [3, 1, 4] {
        let client = start_client(fixture, as_client("bob", boot)).await?;
        calls.push(Call::begin(&client, &mut alice).await?);
        clients.push(client);
    }
    for call in calls {
        call.complete().await?;
    }
    let is_undisturbed = bob.incoming.try_recv().is_err();
    ensure(is_undisturbed, "a client has superseded a node")?;
    is_served(&alice, &mut bob).await?;
    is_served(&bob, &mut alice).await
}

pub(super) async fn a_client_of_another_cluster_is_refused(fixture: &dyn Fixture) -> Checked {
    let local = LocalNode {
        cluster: ClusterName::new("elsewhere").expect("a name of the suite"),
        ..as_client("carol", 1)
    };
    let client = start_client(fixture, local).await?;
    let alice = Node::start(fixture, "alice").await;
    refusal(&client, &alice.seed()).await
}

pub(super) async fn only_an_operator_may_operate(fixture: &dyn Fixture) -> Checked {
    let operator = fixture.bind_operator(&name("olga")).await;
    let operator = operator.ok_or("the fixture makes no operators")?;
    let operator = Node::start_on(operator, as_client("olga", 1));
    let client = start_client(fixture, as_client("carol", 1)).await?;
    let mut alice = Node::start(fixture, "alice").await;
    // Both at once, so that the answer must depend on who asks.
    let of_operator = Call::begin(&operator, &mut alice).await?;
    let of_client = Call::begin(&client, &mut alice).await?;
    let may_operate = |call: &Call| alice.transport.may_operate(&call.from);
    ensure(may_operate(&of_operator), "an operator may not operate")?;
    ensure(!may_operate(&of_client), "an ordinary client may operate")
}
