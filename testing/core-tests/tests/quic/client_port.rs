//! Clients that share a port.

use funk::transport::{PeerKind, Transport};
use funk_quic::{Authority, ClientPort, QuicConfig};

use crate::common::{Node, id, local, loopback, soon};

const CLIENTS: u64 = 50;

#[tokio::test]
async fn any_number_of_clients_send_from_one_port_and_end_by_themselves() {
    let authority = Authority::new().unwrap();
    let mut node = Node::start(&authority, "n1", 1);
    let port = ClientPort::bind(loopback()).unwrap();
    let mut clients = Vec::new();
    for n in 0..CLIENTS {
        let name = format!("c{n}");
        let credentials = authority.client_credentials(&id(&name)).unwrap();
        let transport = port.transport(credentials, QuicConfig::default());
        let mut client = local("test", &name, n);
        client.kind = PeerKind::Client;
        let incoming = transport.start(client).unwrap();
        clients.push(Node {
            transport,
            incoming,
            name: id(&name),
        });
    }
    let addr = clients[0].addr();
    for client in &clients {
        assert_eq!(client.addr(), addr);
        client.exchange(&mut node).await;
    }
    // One that closes its connection leaves the others theirs.
    for client in clients.iter().step_by(2) {
        soon(client.transport.close()).await;
        assert!(client.open(&node.to()).await.is_err());
    }
    for client in clients.iter().skip(1).step_by(2) {
        client.exchange(&mut node).await;
        assert_eq!(client.counters().closed_by_peer, 0);
    }
}

#[tokio::test]
async fn a_node_needs_a_port_of_its_own() {
    let authority = Authority::new().unwrap();
    let port = ClientPort::bind(loopback()).unwrap();
    let credentials = authority.node_credentials(&id("n1")).unwrap();
    let transport = port.transport(credentials, QuicConfig::default());
    let refused = transport.start(local("test", "n1", 1)).unwrap_err();
    assert!(
        refused.to_string().contains("a port of its own"),
        "{refused}"
    );
}
