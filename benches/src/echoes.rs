//! Calls that are answered with what they sent.

use std::net::SocketAddr;
use std::time::Duration;

use funk::{Client, Cluster, NodeId, Request};
use funk_quic::{QuicConfig, QuicTransport};

use crate::Failure;
use crate::world::{CLUSTER, Times, World, time_each};

/// Bytes there and back, calls in flight, and how many there are in a turn.
pub(crate) type Load = (usize, usize, usize);

/// Two nodes, of which the second owns the key, and a client that is told of the first.
pub(crate) struct Echoes {
    pub(crate) world: World,
    client: Client,
}

impl Echoes {
    pub(crate) async fn start() -> Result<Self, Failure> {
        let world = World::start().await?;
        let credentials = world
            .authority
            .client_credentials(&NodeId::new("caller")?)?;
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let transport = QuicTransport::bind(any, credentials, QuicConfig::default())?;
        let client = Client::start(CLUSTER, "caller", transport, [world.nodes[0].local_addr()])?;
        Ok(Self { world, client })
    }

    fn request(&self, bytes: usize) -> Request {
        // With megabytes in flight on two cores, a lease may expire now and then.
        let request = Request::key(self.world.key(), vec![7; bytes]).idempotent();
        request.deadline(Duration::from_secs(60))
    }

    pub(crate) async fn by_node(
        &self,
        node: usize,
        (bytes, in_flight, count): Load,
    ) -> Result<Times, Failure> {
        let request = self.request(bytes);
        let call = |(node, request): (Cluster, Request)| async move {
            node.call(request.clone()).await?;
            Ok((node, request))
        };
        let begin = async || Ok((self.world.nodes[node].clone(), request.clone()));
        time_each(count, in_flight, begin, call).await
    }

    pub(crate) async fn by_client(
        &self,
        (bytes, in_flight, count): Load,
    ) -> Result<Times, Failure> {
        let request = self.request(bytes);
        let call = |(client, request): (Client, Request)| async move {
            client.call(request.clone()).await?;
            Ok((client, request))
        };
        let begin = async || Ok((self.client.clone(), request.clone()));
        time_each(count, in_flight, begin, call).await
    }
}
