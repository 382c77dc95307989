//! No load costs a node its lease. The leases here are long, so that only the test's own load could make them expire.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use bytes::Bytes;
use funk::transport::Transport;
use funk::{Client, Cluster, NodeId, Request, Service, ServiceError, ServiceRequest, ShardId};
use funk::{ShardGuard, Timing};
use funk_harness::Signal;
use funk_harness::http::{rest, send_raw};
use funk_quic::{Authority, ClientPort, QuicConfig, QuicTransport};
use futures_util::future::{join_all, select_ok};
use tokio::runtime::Runtime;

use crate::common::{HANG, Scratch, heavy, until};

const FAILOVER: Duration = Duration::from_secs(3);
const BURST: usize = 2_000;

/// Occupies its worker for the milliseconds in the request, as a computation does, but leaves the processor to other tests.
struct Work;

impl Service for Work {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        std::thread::sleep(Duration::from_millis(request.body[0].into()));
        Ok(request.body)
    }
}

fn two_workers() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).enable_all().build().unwrap()
}

fn any_port() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

/// Two nodes on the current runtime, each with a guard on its shard. The quorum needs both.
async fn start(authority: &Authority) -> [(Cluster, ShardGuard); 2] {
    let transports = ["n1", "n2"].map(|name| {
        let credentials = authority.node_credentials(&NodeId::new(name).unwrap());
        let bound = QuicTransport::bind(any_port(), credentials.unwrap(), QuicConfig::default());
        (name, bound.unwrap())
    });
    let seeds = transports.each_ref().map(|(_, own)| own.local_addr());
    let nodes = transports.map(async |(name, transport)| {
        let node = Cluster::builder("busy", name).transport(transport);
        let node = node
            .service(Work)
            .storage(funk::Storage::memory())
            .shards(2)
            .seeds(seeds)
            .bootstrap_expect(2);
        let timing = Timing::lan().with_failover(FAILOVER).unwrap();
        let (node, begun) = (node.timing(timing).start().await.unwrap(), Instant::now());
        loop {
            let guard = (0..2).find_map(|shard| node.guard(ShardId(shard)));
            if let Some(guard) = guard.filter(|_| node.health().settled.is_ok()) {
                break (node, guard);
            }
            assert!(begun.elapsed() < HANG, "{:?}", node.status());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    join_all(nodes).await.try_into().unwrap()
}

/// Calls in loops for the length of a lease.
async fn load(node: &Cluster, shard: ShardId, tasks: usize, millis: u8) {
    let begun = Instant::now();
    let tasks = (0..tasks).map(|_| {
        let node = node.clone();
        tokio::spawn(async move {
            while begun.elapsed() < FAILOVER {
                let request = Request::shard(shard, vec![millis]).deadline(HANG);
                node.call(request).await.unwrap();
            }
        })
    });
    join_all(tasks).await.into_iter().for_each(Result::unwrap);
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn local_calls_and_slow_handlers_leave_the_lease_alone() {
    let _alone = heavy();
    two_workers().block_on(async {
        let [(owner, guard), (other, others_guard)] = start(&Authority::new().unwrap()).await;
        for (caller, millis) in [(&owner, 0), (&owner, 100), (&other, 100)] {
            load(caller, guard.shard(), 32, millis).await;
            // A guard does not survive an expiry.
            assert!(guard.is_valid() && others_guard.is_valid());
        }
    });
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn a_burst_of_clients_leaves_the_lease_alone() {
    let _alone = heavy();
    let (authority, runtime) = (Authority::new().unwrap(), two_workers());
    let [(node, guard), (_other, others_guard)] = runtime.block_on(start(&authority));
    let credentials = authority.client_credentials(&NodeId::new("caller").unwrap());
    let credentials = credentials.unwrap();
    two_workers().block_on(async {
        let port = ClientPort::bind(any_port()).unwrap();
        let calls = (0..BURST).map(|_| {
            let transport = port.transport(credentials.clone(), QuicConfig::default());
            let client = Client::start("busy", "caller", transport, [node.local_addr()]).unwrap();
            let request = Request::shard(guard.shard(), vec![0]).deadline(HANG);
            tokio::spawn(async move { client.call(request).await.unwrap() })
        });
        // The burst lasts for two leases, and until a call has got through: when that is depends on the machine.
        let (first, ()) = tokio::join!(select_ok(calls), tokio::time::sleep(FAILOVER * 2));
        first.unwrap();
    });
    assert!(guard.is_valid() && others_guard.is_valid());
}

#[test]
fn a_burst_of_http_clients_beyond_the_open_files_is_rejected_and_leaves_the_lease_alone() {
    const FILES: usize = 150;
    let scratch = Scratch::new("http-burst");
    let upstream = two_workers();
    let listener = upstream.block_on(tokio::net::TcpListener::bind(any_port()));
    let listener = listener.unwrap();
    let arguments = format!(
        "--listen 127.0.0.1:0 --node-http 127.0.0.1:0 --failover 3 --key path:0 --upstream http://{}",
        listener.local_addr().unwrap()
    );
    let program = axum::Router::new().fallback(async || "ok");
    upstream.spawn(async { axum::serve(listener, program).await });
    let limited = format!("ulimit -n {FILES} && exec \"$@\"");
    let (mut proxy, http) = scratch.proxy_by(&["sh", "-c", &limited, "sh"], &arguments);
    let probes = proxy.address("serves_health");
    proxy.event("shards_gained");
    // A monitoring agent that leaks its connections takes none of the clients' files, and gets each response.
    let leak = |_| {
        let mut agent = send_raw(&probes, "GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n");
        agent.read_exact(&mut [0]).unwrap();
        agent
    };
    let _leaked: Vec<_> = (0..FILES).map(leak).collect();
    let connect = |_| TcpStream::connect(&http).unwrap();
    let request = |mut client: &TcpStream| {
        let request = b"GET /key HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
        client.write_all(request).unwrap();
        client.set_read_timeout(Some(HANG)).unwrap();
        rest(client)
    };
    // A third of the files is reserved, and clients get two thirds of the rest.
    let idle: Vec<_> = (0..(FILES - FILES / 3) * 2 / 3).map(connect).collect();
    for response in (0..FILES).map(|n| request(&connect(n))) {
        assert!(response.starts_with("HTTP/1.1 503"), "{response}");
        assert!(response.contains("funk-executed: no"), "{response}");
    }
    proxy.logs(&["rejecting HTTP requests", "limit on open files"]);
    assert!(proxy.log().matches("rejecting").count() < FILES / 10);
    for response in idle.into_iter().map(|client| request(&client)) {
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
    until(|| request(&connect(0)), |text| text.contains(" 200 "));
    assert!(!proxy.log().contains("lease expired"), "{}", proxy.log());
}

#[test]
fn a_paused_node_logs_that_its_lease_expired() {
    let scratch = Scratch::new("paused");
    let mut node = scratch.node(&["--listen", "127.0.0.1:0", "--failover", "1"]);
    node.operational();
    node.signal(Signal::STOP);
    let begun = Instant::now();
    until(|| begun.elapsed(), |paused| paused.as_secs() >= 1);
    node.signal(Signal::CONT);
    node.logs(&["the lease expired", "paused or starved", "--failover"]);
}
