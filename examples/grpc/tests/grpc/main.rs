//! Clients of tonic, which know nothing of funk, against any node.
#![allow(clippy::disallowed_methods, reason = "the tests are outside the nodes")]

mod entities;

use std::collections::BTreeSet;
use std::error::Error;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::Router;
use funk::transport::Transport;
use funk::{Builder, Cluster, NodeId};
use funk_example_grpc::proto::meters_client::MetersClient;
use funk_example_grpc::proto::{Reading, Sum, WatchRequest};
use funk_harness::examples::{Answers, Nodes};
use funk_quic::{Authority, QuicConfig, QuicTransport};
use futures_util::stream;
use tokio::net::TcpListener;
use tonic::transport::channel::Change;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Streaming};

/// Only a hang takes so long.
const PATIENCE: Duration = Duration::from_secs(60);

async fn start(count: u16) -> Vec<(Cluster, SocketAddr)> {
    start_with(count, async |builder| {
        let cluster = builder.start().await.unwrap();
        let app = Router::new().fallback_service(funk_example_grpc::service(&cluster));
        (cluster, app)
    })
    .await
}

async fn start_with(
    count: u16,
    start: impl AsyncFn(Builder) -> (Cluster, Router),
) -> Vec<(Cluster, SocketAddr)> {
    let authority = Authority::new().unwrap();
    let transport = |n| {
        let node = NodeId::new(&format!("n{n}")).unwrap();
        let credentials = authority.node_credentials(&node).unwrap();
        let any = "127.0.0.1:0".parse().unwrap();
        QuicTransport::bind(any, credentials, QuicConfig::default()).unwrap()
    };
    let transports: Vec<_> = (1..=count).map(transport).collect();
    let seeds: Vec<_> = transports.iter().map(|one| one.local_addr()).collect();
    let mut nodes = Vec::new();
    for (transport, n) in transports.into_iter().zip(1..) {
        let builder = Cluster::builder("meters", &format!("n{n}"))
            .transport(transport)
            .seeds(seeds.clone())
            .bootstrap_expect(count)
            .storage(funk::Storage::memory());
        let (cluster, app) = start(builder).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        tokio::spawn(async move { axum::serve(listener, app).await });
        nodes.push((cluster, addr));
    }
    for (cluster, _) in &nodes {
        assert!(cluster.operational(PATIENCE).await);
    }
    nodes
}

async fn client(addr: SocketAddr) -> MetersClient<Channel> {
    MetersClient::connect(format!("http://{addr}"))
        .await
        .unwrap()
}

fn of<T>(meter: &str, content: T) -> Request<T> {
    let mut request = Request::new(content);
    request
        .metadata_mut()
        .insert("meter", meter.parse().unwrap());
    request
}

fn readings(amounts: [i64; 3]) -> impl futures_util::Stream<Item = Reading> + use<> {
    stream::iter(amounts.map(|amount| Reading { amount }))
}

#[tokio::test(flavor = "multi_thread")]
async fn all_kinds_of_calls_reach_the_owner_through_any_node() {
    let nodes = start(3).await;
    for (round, (_, addr)) in nodes.iter().enumerate() {
        let meter = format!("meter-{round}");
        let mut here = client(*addr).await;
        let mut elsewhere = client(nodes[(round + 1) % 3].1).await;

        let watched = here.watch(of(&meter, WatchRequest {})).await.unwrap();
        let mut watched = watched.into_inner();
        assert_eq!(watched.message().await.unwrap().unwrap().sum, 0);

        let added = elsewhere
            .add(of(&meter, Reading { amount: 4 }))
            .await
            .unwrap();
        assert_eq!(added.metadata().get("funk-owner").unwrap().len(), 2);
        assert_eq!(added.into_inner().sum, 4);
        assert_eq!(watched.message().await.unwrap().unwrap().sum, 4);

        let all = here.add_all(of(&meter, readings([1, 2, 3]))).await.unwrap();
        assert_eq!(all.into_inner().sum, 10);

        let each = elsewhere
            .add_each(of(&meter, readings([10, 10, 10])))
            .await
            .unwrap();
        let mut each = each.into_inner();
        for sum in [20, 30, 40] {
            assert_eq!(each.message().await.unwrap().unwrap().sum, sum);
        }
        assert!(each.message().await.unwrap().is_none());
    }

    let nameless = client(nodes[0].1).await.add(Reading { amount: 1 }).await;
    assert_eq!(nameless.unwrap_err().code(), Code::InvalidArgument);

    // Whoever watches a meter that moves is told so by the end of the stream.
    let mut client = client(nodes[0].1).await;
    let watched = client.watch(of("meter", WatchRequest {})).await.unwrap();
    let owner = watched
        .metadata()
        .get("funk-owner")
        .unwrap()
        .to_str()
        .unwrap();
    let owner = NodeId::new(owner).unwrap();
    let mut watched = watched.into_inner();
    assert_eq!(watched.message().await.unwrap().unwrap().sum, 0);
    let (ended, drained) = tokio::join!(watched.message(), nodes[0].0.drain(&owner));
    assert!(ended.unwrap().is_none());
    drained.unwrap();

    for (cluster, _) in nodes {
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_balanced_channel_follows_the_endpoints_of_the_cluster() {
    let nodes = start(3).await;
    let (channel, changes) = Channel::balance_channel(64);
    let (mut endpoints, mut offered) = (nodes[0].0.endpoints("grpc"), BTreeSet::new());
    let mut follow_until = async |wanted: &[&str]| {
        while !offered
            .iter()
            .map(NodeId::as_str)
            .eq(wanted.iter().copied())
        {
            let change = tokio::time::timeout(PATIENCE, endpoints.next()).await;
            let change = change.unwrap().unwrap();
            let change = match change.endpoint {
                Some(url) => {
                    offered.insert(change.node.clone());
                    Change::Insert(change.node, url.parse().unwrap())
                }
                None => {
                    offered.remove(&change.node);
                    Change::Remove(change.node)
                }
            };
            changes.send(change).await.unwrap();
        }
    };
    let mut client = MetersClient::new(channel);
    let mut call_often = async || {
        for n in 0..20 {
            let mut reading = of("meter", Reading { amount: 1 });
            reading.metadata_mut().insert("idempotency-key", n.into());
            client.add(reading).await.unwrap();
        }
    };

    for (cluster, addr) in &nodes {
        let url = format!("http://{addr}");
        cluster.set_endpoint("grpc", &url).await.unwrap();
    }
    follow_until(&["n1", "n2", "n3"]).await;
    call_often().await;

    // Its server stays, and would refuse each call that the channel still sent there.
    nodes[2].0.shutdown(PATIENCE).await;
    follow_until(&["n1", "n2"]).await;
    call_often().await;

    for (cluster, _) in &nodes[..2] {
        cluster.stop().await;
    }
}

/// Each makes a call every so often: 500 a second in all.
const READERS: usize = 10;
const EVERY: Duration = Duration::from_millis(20);

/// What became of calls that were not answered.
#[derive(Default, Debug)]
struct Unanswered {
    /// The connection broke.
    broken: usize,
    /// The layer said whether the call may have been executed.
    told: usize,
}

/// Reads one meter, and sends each reading to the next node. Every other one may be repeated.
async fn read_meter(meter: String, answers: Answers, is_over: Arc<AtomicBool>) -> Unanswered {
    let nodes = (8081..8084).map(|port| Endpoint::from_shared(format!("http://127.0.0.1:{port}")));
    let nodes: Vec<Channel> = nodes.map(|node| node.unwrap().connect_lazy()).collect();
    let mut nodes = nodes.iter().cycle();
    let mut unanswered = Unanswered::default();
    let mut last = (0, 0);
    let mut next = tokio::time::interval(EVERY);
    for n in 0.. {
        if is_over.load(Ordering::SeqCst) {
            break;
        }
        next.tick().await;
        let (begun, may_be_repeated) = (Instant::now(), n % 2 == 0);
        loop {
            let mut client = MetersClient::new(nodes.next().unwrap().clone());
            let mut reading = of(&meter, Reading { amount: 1 });
            if may_be_repeated {
                let key = n.to_string().parse().unwrap();
                reading.metadata_mut().insert("idempotency-key", key);
            }
            let status = match client.add(reading).await {
                Ok(answer) => {
                    let header =
                        |name: &str| answer.metadata().get(name).unwrap().to_str().unwrap();
                    answers.add(begun, header);
                    let epoch: u64 = header("funk-epoch").parse().unwrap();
                    let sum = answer.get_ref().sum;
                    assert!((epoch, sum) > last, "{epoch} {sum} after {last:?}");
                    last = (epoch, sum);
                    break;
                }
                Err(status) => status,
            };
            match status.metadata().get("funk-executed") {
                Some(_) => {
                    assert!(!may_be_repeated, "{status}");
                    unanswered.told += 1;
                    break;
                }
                None => {
                    assert!(status.source().is_some(), "{status}");
                    assert!(begun.elapsed() < PATIENCE, "nobody answers: {status}");
                    unanswered.broken += 1;
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            }
            if !may_be_repeated {
                break;
            }
        }
    }
    unanswered
}

fn program(n: u16) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_funk-example-grpc"));
    command.arg(n.to_string());
    command
}

#[tokio::test(flavor = "multi_thread")]
async fn no_call_that_may_be_repeated_fails_while_nodes_restart_and_crash() {
    let mut nodes = Nodes::start_all(program, "meters").await;
    let (answers, is_over) = (Answers::default(), Arc::new(AtomicBool::new(false)));
    let readers = (0..READERS).map(|n| {
        let reader = read_meter(format!("meter-{n}"), answers.clone(), is_over.clone());
        tokio::spawn(reader)
    });
    let readers: Vec<_> = readers.collect();
    nodes.disturb(&answers).await;
    is_over.store(true, Ordering::SeqCst);
    for reader in readers {
        println!("{:?}", reader.await.unwrap());
    }
    answers.check();
}

/// Asks n4 to watch one meter after the other, until one has such an owner: the node may not have joined yet.
async fn watch_at_n4(is_wanted: fn(&str) -> bool) -> Streaming<Sum> {
    let channel = Endpoint::from_static("http://127.0.0.1:8084").connect_lazy();
    let (mut client, begun) = (MetersClient::new(channel), Instant::now());
    let mut n = 0;
    loop {
        let watched = client.watch(of(&format!("meter-{n}"), WatchRequest {}));
        if let Ok(watched) = watched.await
            && let Some(owner) = watched.metadata().get("funk-owner")
            && is_wanted(owner.to_str().unwrap())
        {
            return watched.into_inner();
        }
        assert!(begun.elapsed() < PATIENCE, "no meter has such an owner");
        tokio::time::sleep(EVERY).await;
        n += 1;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_ends_on_sigterm_while_it_serves_and_forwards_streams() {
    let mut nodes = Nodes::start_all(program, "meters").await;
    nodes.spawn(4);
    let _served = watch_at_n4(|owner| owner == "n4").await;
    let _forwarded = watch_at_n4(|owner| owner != "n4").await;

    nodes.terminate(4);
}
