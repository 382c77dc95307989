//! Clients that ask at a steady rate, whatever happens to the nodes, and know of funk no more than its headers.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use axum::Router;
use axum::routing::any;
use bytes::Bytes;
use funk::{Cluster, NodeId};
use funk_http::{EXECUTED, ShardLayer, key};
use funk_quic::{Authority, QuicConfig, QuicTransport};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tower::Layer;

use crate::world::PATIENCE;
use funk_harness::examples::{Answers, Nodes};

/// 500 requests a second.
const EVERY: Duration = Duration::from_millis(2);
/// Requests on their way; further ones wait for a place.
const MAX_ON_THE_WAY: usize = 64;
/// Tells this program that it is to be a node.
const NODE: &str = "FUNK_TEST_NODE";
/// Where the nodes note what they execute.
const EXECUTIONS: &str = "executions";

/// Notes each execution, in a file that all nodes share.
async fn execute(body: String) -> String {
    let mut options = std::fs::OpenOptions::new();
    let file = options.create(true).append(true).open(EXECUTIONS);
    file.unwrap()
        .write_all(format!("{body}\n").as_bytes())
        .unwrap();
    body
}

/// The test starts its own program again, for this one alone.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a node of the test below"]
async fn node() {
    let Some(n) = std::env::var(NODE).ok().and_then(|n| n.parse::<u16>().ok()) else {
        return;
    };
    let (name, address) = (format!("n{n}"), |n| ([127, 0, 0, 1], 7400 + n).into());
    let authority = Authority::for_development().unwrap();
    let credentials = authority.node_credentials(&NodeId::new(&name).unwrap());
    let transport = QuicTransport::bind(address(n), credentials.unwrap(), QuicConfig::default());
    let cluster = Cluster::builder("steady", &name)
        .transport(transport.unwrap())
        .seeds([address(1), address(2), address(3)])
        .bootstrap_expect(u16::from(n == 1))
        .storage(funk::Storage::memory())
        .start();
    let cluster = cluster.await.unwrap();
    let app = Router::new().route("/orders/{key}", any(execute));
    let app = ShardLayer::new(cluster.clone(), key::path_segment(1)).layer(app);
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 8080 + n)).await;
    let server = axum::serve(listener.unwrap(), Router::new().fallback_service(app));
    let server = server.with_graceful_shutdown(cluster.shutdown_signal().unwrap());
    let within = Duration::from_secs(8);
    cluster.run_server(server, within).await.unwrap();
}

fn start(n: u16) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "steady::node", "--ignored"]);
    command.env(NODE, n.to_string());
    command
}

/// What a client may do about a request that has not gone well.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    /// Nothing, if it may have been executed.
    Post,
    /// Ask again.
    PostWithKey,
    Put,
    Get,
}

const KINDS: [Kind; 4] = [Kind::Post, Kind::PostWithKey, Kind::Put, Kind::Get];

impl Kind {
    fn request(self, node: usize, id: usize) -> Request<Full<Bytes>> {
        let uri = format!("http://127.0.0.1:{}/orders/{}", 8081 + node, id % 97);
        let request = Request::builder().uri(uri);
        let request = match self {
            Self::Post => request.method(Method::POST),
            Self::PostWithKey => request.method(Method::POST).header("idempotency-key", id),
            Self::Put => request.method(Method::PUT),
            Self::Get => request,
        };
        request.body(Full::from(id.to_string())).unwrap()
    }
}

#[derive(Clone)]
struct Clients {
    client: Client<HttpConnector, Full<Bytes>>,
    answers: Answers,
    /// Requests of which nobody knows whether they were executed.
    unknown: Arc<AtomicUsize>,
    /// Connections that broke under a request.
    broken: Arc<AtomicUsize>,
}

impl Clients {
    /// Asks until there is an answer. Whether there is one: nobody may ask again for some requests.
    async fn ask(self, kind: Kind, id: usize) -> Option<usize> {
        let begun = Instant::now();
        // As good as by chance, and another one at each attempt.
        for node in id * 7 / 3.. {
            assert!(begun.elapsed() < PATIENCE, "nobody answers {kind:?} {id}");
            match self.client.request(kind.request(node % 3, id)).await {
                Ok(response) if response.status() == StatusCode::OK => {
                    self.note(begun, &response);
                    return Some(id);
                }
                Ok(response) => {
                    let said = (response.status(), &response.headers()[EXECUTED]);
                    assert_eq!(kind, Kind::Post, "{said:?}");
                    assert_eq!(said.0, StatusCode::BAD_GATEWAY, "{said:?}");
                    assert_eq!(said.1, "maybe");
                    self.unknown.fetch_add(1, Ordering::SeqCst);
                    return None;
                }
                Err(error) if error.is_connect() => {}
                Err(_) => {
                    self.broken.fetch_add(1, Ordering::SeqCst);
                    if kind == Kind::Post {
                        return None;
                    }
                }
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        None
    }

    fn note(&self, begun: Instant, response: &Response<Incoming>) {
        let header = |name: &str| response.headers()[name].to_str().unwrap();
        self.answers.add(begun, header);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a drill on the wall clock: .ci/run drills"]
async fn five_hundred_requests_a_second_are_answered_while_nodes_restart_and_crash() {
    let mut nodes = Nodes::start_all(start, "steady").await;
    let clients = Clients {
        client: Client::builder(TokioExecutor::new()).build_http(),
        answers: Answers::default(),
        unknown: Arc::default(),
        broken: Arc::default(),
    };
    let is_over = Arc::new(AtomicBool::new(false));
    let load = tokio::spawn({
        let (clients, is_over) = (clients.clone(), is_over.clone());
        async move {
            let (mut requests, mut asked) = (JoinSet::new(), 0);
            // What comes late is made up for.
            let mut ticks = tokio::time::interval(EVERY);
            let places = Arc::new(Semaphore::new(MAX_ON_THE_WAY));
            while !is_over.load(Ordering::SeqCst) {
                ticks.tick().await;
                let place = places.clone().acquire_owned().await.unwrap();
                let request = clients.clone().ask(KINDS[asked % KINDS.len()], asked);
                requests.spawn(async move {
                    let _place = place;
                    request.await
                });
                asked += 1;
            }
            (requests.join_all().await, asked)
        }
    });
    let begun = Instant::now();
    nodes.disturb(&clients.answers).await;
    is_over.store(true, Ordering::SeqCst);
    let (answered, asked) = load.await.unwrap();
    let rate = clients.answers.count() as f64 / begun.elapsed().as_secs_f64();
    println!(
        "{asked} requests, {rate:.0} answers a second; {:?} outcomes are unknown, and {:?} connections broke",
        clients.unknown, clients.broken
    );
    clients.answers.check();

    let executions = std::fs::read_to_string(nodes.dir.join(EXECUTIONS)).unwrap();
    let mut times = BTreeMap::new();
    for id in executions.lines() {
        *times.entry(id.parse::<usize>().unwrap()).or_insert(0) += 1;
    }
    let answered: BTreeSet<_> = answered.into_iter().flatten().collect();
    for id in 0..asked {
        let times = times.get(&id).copied().unwrap_or(0);
        assert!(
            times > 0 || !answered.contains(&id),
            "{id} was not executed"
        );
        assert!(
            times < 2 || KINDS[id % KINDS.len()] != Kind::Post,
            "{id} was executed twice"
        );
    }
}
