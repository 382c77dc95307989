//! The program's health is the node's health.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};

use axum::Router;
use axum::extract::State;
use funk_harness::Signal;
use funk_harness::fleet::Fleet;
use funk_harness::http::get;
use funk_harness::ports::free_address;
use http::Uri;
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio::sync::{Notify, watch};

use super::ask;
use crate::common::{Node, Scratch, until};

const FAILURE: &str = "this node is not ready until";
const RECOVERY: &str = " is healthy";

/// One process of a program. It is killed when dropped.
struct Process {
    runtime: Runtime,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    executed: Mutex<Vec<String>>,
    /// Requests whose path contains this text wait until it changes.
    holds: watch::Sender<Option<&'static str>>,
    terminate: Notify,
}

impl Process {
    fn start(addr: SocketAddr) -> Self {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        // A child that another test has just forked holds the closed listener until it execs.
        let listener = until(
            || runtime.block_on(tokio::net::TcpListener::bind(addr)),
            Result::is_ok,
        )
        .unwrap();
        let shared = Arc::<Shared>::default();
        let (app, signal) = (
            Router::new().fallback(handle).with_state(shared.clone()),
            shared.clone(),
        );
        let server = axum::serve(listener, app)
            .with_graceful_shutdown(async move { signal.terminate.notified().await });
        runtime.spawn(server.into_future());
        Self { runtime, shared }
    }

    /// Like SIGSTOP, until the result is dropped: the system still accepts connections.
    fn suspend(&self) -> mpsc::Sender<()> {
        let (resume, resumed) = mpsc::channel();
        self.runtime.spawn(async move { resumed.recv() });
        resume
    }

    fn executed(&self) -> Vec<String> {
        self.shared.executed.lock().unwrap().clone()
    }
}

async fn handle(State(shared): State<Arc<Shared>>, uri: Uri, body: String) -> String {
    shared.executed.lock().unwrap().push(uri.path().to_owned());
    let is_free = |held: &Option<&str>| held.is_none_or(|held| !uri.path().contains(held));
    let _ = shared.holds.subscribe().wait_for(is_free).await;
    body
}

struct Proxy {
    node: Node,
    http: String,
    probes: String,
    /// Where its program listens, if it runs.
    upstream: SocketAddr,
}

impl Proxy {
    /// Starts proxies n1, n2, ... without their programs.
    fn cluster<const N: usize>(scratch: &Scratch, flags: &str) -> [Self; N] {
        let fleet = Fleet::new(scratch, N, None).shards(24);
        std::array::from_fn(|at| {
            let upstream = free_address();
            let (mut node, http) = scratch.proxy(&format!(
                "{} --node-http 127.0.0.1:0 --upstream http://{upstream} --key path:1 {flags}",
                fleet.flags(at)
            ));
            let probes = node.address("serves_health");
            Self {
                node,
                http,
                probes,
                upstream,
            }
        })
    }

    fn get(&self, path: &str) -> String {
        get(&self.probes, path).unwrap().text()
    }

    #[track_caller]
    fn says(&self, path: &str, text: &str) {
        until(|| self.get(path), |body| body.contains(text));
    }

    fn status(&self) -> Value {
        serde_json::from_str(&self.get("/status")).unwrap()
    }

    #[track_caller]
    fn sees_shards(&self, expected: &[u64]) {
        let shards = || {
            let status = self.status();
            let members = status["members"].as_array().unwrap().iter();
            members
                .map(|member| member["shards"].as_u64().unwrap())
                .collect::<Vec<_>>()
        };
        until(shards, |shards| shards == expected);
    }

    /// The lines of the log that are about the program, once there are `count`.
    #[track_caller]
    fn lines(&self, count: usize) -> Vec<String> {
        let lines = || {
            let mut lines = self.node.stderr.lines();
            lines.retain(|line| line.contains("program") || line.contains("a shard"));
            lines
        };
        until(lines, |lines| lines.len() >= count)
    }
}

#[test]
fn proxies_get_shards_once_their_programs_are_ready_and_hand_requests_on_when_both_are_terminated()
{
    let scratch = Scratch::new("proxy-late-program");
    let mut proxies = Proxy::cluster::<3>(&scratch, "--ready /ready");
    for proxy in &proxies {
        until(|| proxy.status(), |status| status["leader"].is_string());
        proxy.says("/readyz", "is down");
    }
    assert_eq!(proxies[0].status()["map_index"], 0);

    let mut programs = Vec::from([0, 1].map(|n| Process::start(proxies[n].upstream)));
    proxies[0].sees_shards(&[12, 12, 0]);
    proxies[0].says("/readyz", "ok");
    proxies[0].says("/settledz", "n3 is not ready");
    proxies[2].says("/settledz", "is down");
    // Without its program, a proxy still forwards requests that have a key.
    assert!(
        ask(&proxies[2].http, "GET /carts/ann")
            .0
            .starts_with("HTTP/1.1 200")
    );
    let (head, _) = ask(&proxies[2].http, "GET /login");
    assert!(
        head.starts_with("HTTP/1.1 503") && head.contains("funk-executed: no"),
        "{head}"
    );

    programs.push(Process::start(proxies[2].upstream));
    proxies[0].sees_shards(&[8, 8, 8]);
    proxies[2].says("/settledz", "ok");
    let lines = proxies[2].lines(2);
    assert!(
        matches!(&lines[..], [down, up] if down.contains(FAILURE) && up.ends_with(RECOVERY)),
        "{lines:#?}"
    );
    no_request_is_rejected_while_the_last_pair_terminates(&scratch, &mut proxies, &programs);
}

fn no_request_is_rejected_while_the_last_pair_terminates(
    scratch: &Scratch,
    proxies: &mut [Proxy; 3],
    programs: &[Process],
) {
    const CLIENTS: usize = 8;
    let [first, second, last] = proxies;
    let (sent, is_done) = (AtomicUsize::new(0), AtomicBool::new(false));
    let client = |http: &str| {
        let mut responses = Vec::new();
        // Bounded, so that a failure below ends the test.
        while !is_done.load(Ordering::Relaxed) && responses.len() < 20_000 {
            let path = format!("/carts/{}", sent.fetch_add(1, Ordering::Relaxed));
            responses.push((ask(http, &format!("POST {path}\napples")), path));
        }
        responses
    };
    let responses: Vec<_> = std::thread::scope(|scope| {
        let doors = [&first.http, &second.http]
            .into_iter()
            .cycle()
            .take(CLIENTS);
        let clients: Vec<_> = doors.map(|http| scope.spawn(|| client(http))).collect();
        until(|| sent.load(Ordering::Relaxed), |&sent| sent > 100);
        last.node.signal(Signal::TERM);
        programs[2].shared.terminate.notify_one();
        last.node.succeeds();
        is_done.store(true, Ordering::Relaxed);
        clients
            .into_iter()
            .flat_map(|client| client.join().unwrap())
            .collect()
    });
    let executed = programs.iter().flat_map(Process::executed);
    let executed: Vec<_> = executed
        .filter(|path| path.starts_with("/carts/"))
        .collect();
    let once: BTreeSet<_> = executed.iter().collect();
    assert_eq!(once.len(), executed.len(), "a request was executed twice");
    let (succeeded, failed): (Vec<_>, Vec<_>) = responses
        .iter()
        .partition(|((head, _), _)| head.starts_with("HTTP/1.1 200"));
    assert!(
        succeeded
            .iter()
            .all(|((_, body), path)| body == "apples" && once.contains(path))
    );
    // A request that was written just as the program closed its connection may have been executed, for all the proxy knows.
    assert!(
        failed
            .iter()
            .all(|((head, _), _)| head.contains("funk-executed: maybe")),
        "{failed:#?}"
    );
    assert!(failed.len() <= CLIENTS, "{failed:#?}");

    scratch
        .funk(&["stop", &second.node.pid().to_string()])
        .succeeds();
    second.node.succeeds();
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn a_program_that_is_down_hangs_or_keeps_crashing_loses_its_shards_and_a_slow_one_does_not() {
    let scratch = Scratch::new("proxy-unhealthy");
    let proxies = Proxy::cluster::<4>(
        &scratch,
        "--hang-timeout 2 --acquire /acquire --release /release",
    );
    for proxy in &proxies {
        proxy.lines(1);
    }
    let [slow, hanging, down, mut crashing] = proxies
        .each_ref()
        .map(|proxy| Process::start(proxy.upstream));
    proxies[0].sees_shards(&[6; 4]);
    proxies[0].says("/settledz", "ok");
    // A program that fails while it acquires its shards causes another log line.
    let (mut served, mut keys) = (BTreeSet::new(), 0..);
    while served.len() < 24 {
        let (head, _) = ask(
            &proxies[0].http,
            &format!("GET /carts/{}", keys.next().unwrap()),
        );
        assert!(head.starts_with("HTTP/1.1 200"), "{head}");
        served.extend(
            head.lines()
                .filter(|line| line.starts_with("funk-shard"))
                .map(str::to_owned),
        );
    }

    slow.shared.holds.send_replace(Some("/poll"));
    let http = proxies[0].http.clone();
    let long_poll = std::thread::spawn(move || ask(&http, "GET /poll").0);
    let suspended = hanging.suspend();
    drop(down);
    proxies[2].says("/readyz", "is down");
    for key in 0..24 {
        ask(&proxies[2].http, &format!("GET /login?{key}"));
    }
    for _ in 0..3 {
        drop(crashing);
        proxies[3].says("/readyz", "is down");
        crashing = Process::start(proxies[3].upstream);
        proxies[3].says("/readyz", "ok");
    }
    proxies[1].says("/readyz", "hangs");
    let (head, _) = ask(&proxies[1].http, "GET /login");
    assert!(head.contains("funk-executed: no"), "{head}");
    // It crashes again before each backoff has passed.
    proxies[3].node.logs(&[RECOVERY, "for 8s"]);
    drop(crashing);
    proxies[3].says("/readyz", "is down");
    let _crashing = Process::start(proxies[3].upstream);
    proxies[0].sees_shards(&[24, 0, 0, 0]);

    slow.shared.holds.send_replace(None);
    assert!(long_poll.join().unwrap().starts_with("HTTP/1.1 200"));
    drop(suspended);
    let _restarted = Process::start(proxies[2].upstream);
    // The first two lines are from the start.
    assert_eq!(proxies[0].lines(2).len(), 2);
    for proxy in &proxies[1..3] {
        let lines = proxy.lines(4);
        assert!(
            matches!(&lines[2..], [down, up] if down.contains(FAILURE) && up.ends_with("for 2s")),
            "{lines:#?}"
        );
    }
    until(
        || proxies[2].status(),
        |status| status["members"][2]["ready"] == true,
    );
}

#[test]
fn a_program_that_runs_but_responds_to_no_request_hangs() {
    let scratch = Scratch::new("proxy-deadlock");
    let [proxy] = Proxy::cluster(&scratch, "--hang-timeout 1 --deadline 0.5");
    let program = Process::start(proxy.upstream);
    proxy.sees_shards(&[24]);
    assert_eq!(
        program.executed(),
        [""; 0],
        "a healthy program sees no probe"
    );
    program.shared.holds.send_replace(Some("/"));
    ask(&proxy.http, "GET /carts/ann");
    proxy.says("/readyz", "hangs");
    program.shared.holds.send_replace(None);
    proxy.says("/readyz", "ok");
}

#[test]
fn a_grpc_server_that_ignores_everything_but_http2_is_healthy() {
    use std::io::{Read, Write};

    let scratch = Scratch::new("proxy-only-http2");
    let [proxy] = Proxy::cluster(&scratch, "--hang-timeout 2");
    proxy.lines(1);
    let listener = std::net::TcpListener::bind(proxy.upstream).unwrap();
    std::thread::spawn(move || {
        // It closes no connection.
        let mut connections = Vec::new();
        for mut connection in listener.incoming().flatten() {
            let mut start = [0; 3];
            if connection.read_exact(&mut start).is_ok() && start == *b"PRI" {
                let _ = connection.write_all(b"\0\0\0\x04\0\0\0\0\0");
            }
            connections.push(connection);
        }
    });
    proxy.says("/readyz", "ok");
}
