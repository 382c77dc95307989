//! Connections from the test to the nodes. A request reaches a node's service in memory, without HTTP's encoding.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hasher};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::{Request, response};
use funk::NodeId;
use funk::internal::lock;
use funk::runtime::Environment;
use funk_http::Sharded;
use funk_sim::Random;
use funk_sim::runner::note;
use http_body::Frame;
use http_body_util::BodyExt;
use tokio::sync::mpsc::{self, error::TryRecvError};
use tower::ServiceExt;

use super::routes::Routes;

/// The client polls for its response: the order in which a crash would wake its tasks differs between runs.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A server waits for a client that has not read so many parts.
const MAX_UNREAD_PARTS: usize = 256;
/// Of each part of a response, in the timeline.
const MAX_NOTED_BYTES: usize = 100;

type Server = mpsc::UnboundedSender<(Request<Body>, mpsc::Sender<Part>)>;

/// A response is one head, any data and trailers, and one end.
pub(super) enum Part {
    Head(Box<response::Parts>),
    Frame(Frame<Bytes>),
    End,
}

/// What the clients of one run share.
pub(super) struct Balancer {
    pub(super) servers: BTreeMap<NodeId, Server>,
    /// A hash of all responses, to compare runs.
    pub(super) responses: DefaultHasher,
    pub(super) random: Random,
    pub(super) may_have_full_disk: bool,
}

impl Balancer {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            servers: BTreeMap::new(),
            responses: DefaultHasher::new(),
            random: Random::new(!seed),
            may_have_full_disk: true,
        }
    }

    /// Serves requests in tasks of the current node, so that they pause and crash with it.
    pub(super) fn serve(&mut self, node: NodeId, service: Sharded, routes: Routes) {
        let (server, mut requests) = mpsc::unbounded_channel();
        self.servers.insert(node, server);
        Environment::current().spawn(async move {
            while let Some((request, client)) = requests.recv().await {
                routes.declare_route_of(&request);
                Environment::current().spawn(respond(service.clone(), request, client));
            }
        });
    }
}

async fn respond(service: Sharded, request: Request<Body>, client: mpsc::Sender<Part>) {
    let send = async {
        let Ok(response) = service.oneshot(request).await;
        let (head, body) = response.into_parts();
        client.send(Part::Head(Box::new(head))).await.ok()?;
        let mut body = Body::new(body);
        while let Some(frame) = body.frame().await {
            client.send(Part::Frame(frame.ok()?)).await.ok()?;
        }
        client.send(Part::End).await.ok()
    };
    tokio::select! {
        biased;
        // A server drops the handler of a client that has disconnected.
        () = client.closed() => {}
        _ = send => {}
    }
}

/// The client's side of one request.
pub(super) struct Connection {
    pub(super) node: NodeId,
    /// Its method and path.
    request: String,
    balancer: Arc<Mutex<Balancer>>,
    server: Server,
    in_flight: mpsc::Receiver<Part>,
    received: VecDeque<Part>,
}

impl Connection {
    /// Sends the request to a random node. Returns `None` if no node is up.
    pub(super) fn open(balancer: &Arc<Mutex<Balancer>>, request: Request<Body>) -> Option<Self> {
        let Balancer {
            servers, random, ..
        } = &mut *lock(balancer);
        let chosen = random.below(servers.len() as u64) as usize;
        let (node, server) = servers.iter().nth(chosen)?;
        let (client, in_flight) = mpsc::channel(MAX_UNREAD_PARTS);
        let line = format!("{} {}", request.method(), request.uri());
        // If the node has just stopped, the connection is broken.
        let _ = server.send((request, client));
        Some(Self {
            node: node.clone(),
            request: line,
            balancer: balancer.clone(),
            server: server.clone(),
            in_flight,
            received: VecDeque::new(),
        })
    }

    /// Returns `None` if the connection has broken. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<Part> {
        while self.received.is_empty() {
            Environment::current().sleep(POLL_INTERVAL).await;
            self.receive()?;
        }
        self.received.pop_front()
    }

    fn receive(&mut self) -> Option<()> {
        let mut balancer = lock(&self.balancer);
        // What is still in flight is lost with its node.
        let server = balancer.servers.get(&self.node);
        server.filter(|server| server.same_channel(&self.server))?;
        loop {
            let part = match self.in_flight.try_recv() {
                Ok(part) => part,
                Err(TryRecvError::Disconnected) if self.received.is_empty() => return None,
                Err(_) => return Some(()),
            };
            if let Part::Frame(frame) = &part
                && let Some(bytes) = frame.data_ref()
            {
                balancer.responses.write(bytes);
                // With the hash, two runs whose responses differ do so in this line.
                let start = String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_NOTED_BYTES)]);
                note(format_args!(
                    "{}: {start:?} (hash {:04x})",
                    self.request,
                    balancer.responses.finish() as u16
                ));
            }
            self.received.push_back(part);
        }
    }
}
