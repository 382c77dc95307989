//! More work than the program has workers for.

use std::net::TcpListener;
use std::sync::{Arc, RwLock, mpsc};
use std::time::Duration;

use super::KEY;
use super::puppet::{ALONE, Handler, Message, Peer, Puppet, send};
use super::waiting::only_this_key_passes;
use crate::common::{HANG, Node, Scratch, until};

const WORKERS: usize = 4;
const NOT_READY: &str = "this node is not ready";

/// A proxy whose program has a fixed pool, as gunicorn has: a worker accepts a connection, and serves one request on it.
struct Pool {
    node: Node,
    http: String,
    probes: String,
    /// The first lines of the requests that workers have taken, except probes.
    begun: mpsc::Receiver<String>,
}

impl Pool {
    fn start(
        scratch: &Scratch,
        flags: &str,
        work: impl Fn(&Handler) + Clone + Send + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (sender, begun) = mpsc::channel();
        for _ in 0..WORKERS {
            let (listener, sender) = (listener.try_clone().unwrap(), sender.clone());
            let work = work.clone();
            std::thread::spawn(move || {
                for mut peer in listener.incoming().flatten().map(Peer::new) {
                    let Some(request) = peer.try_read() else {
                        continue;
                    };
                    let mut handler = Handler { request, peer };
                    if handler.request.head.starts_with("POST") {
                        let line = handler.request.head.lines().next().unwrap();
                        let _ = sender.send(line.to_owned());
                        work(&handler);
                    }
                    handler.respond(200, "");
                }
            });
        }
        let arguments = format!(
            "{ALONE} --node-http 127.0.0.1:0 --node-http-host test --key path:1 --ready /ready \
             --upstream http://{} {flags}",
            listener.local_addr().unwrap()
        );
        let (mut node, http) = scratch.proxy(&arguments);
        let probes = node.address("serves_health");
        send(&http, "GET /c/first", "", b"").read().is(200, "");
        Self {
            node,
            http,
            probes,
            begun,
        }
    }

    fn burst(&self, requests: usize) -> Vec<Message> {
        let send = |n| send(&self.http, &format!("POST /c/{n}"), "", b"");
        let mut clients: Vec<_> = (0..requests).map(send).collect();
        clients.iter_mut().map(Peer::read).collect()
    }
}

fn work_briefly(_: &Handler) {
    std::thread::sleep(Duration::from_millis(200));
}

#[test]
fn the_excess_of_a_burst_is_rejected_before_the_program_sees_it() {
    let scratch = Scratch::new("overload-burst");
    let pool = Pool::start(&scratch, "--queue-timeout 0.5", work_briefly);
    let responses = pool.burst(300);
    let shed = Vec::from_iter(responses.iter().filter(|response| response.status() != 200));
    for response in &shed {
        response.is(503, "overloaded");
        let headers = ["funk-executed", "retry-after"].map(|name| response.header(name));
        assert_eq!(headers, [Some("no"), Some("1")]);
    }
    assert!(!shed.is_empty());
    assert_eq!(pool.begun.try_iter().count(), 300 - shed.len());
    pool.node.logs(&["cannot keep up"]);
    let metrics = || send(&pool.probes, "GET /metrics", "", b"").read().text();
    let metrics = until(metrics, |text| text.contains("condition=\"overload\"} 1"));
    assert!(metrics.contains(&format!(
        "funk_http_shed_total{{node=\"n1\"}} {}\n",
        shed.len()
    )));
    pool.burst(1)[0].is(200, "");
}

#[test]
fn only_the_excess_of_a_busy_key_is_rejected_and_the_key_is_named() {
    const REQUESTS: usize = 60;
    let scratch = Scratch::new("overload-key");
    let proxy = Puppet::alone(&scratch, "--state log --queue-timeout 0");
    let path = "POST /c/a%1Bn";
    let (_client, mut holder) = proxy.call(path, "");
    holder.put("first").is(204, "");
    let [mut next, mut last] = ["", KEY].map(|headers| {
        let (client, handler) = proxy.call(path, headers);
        (handler.begin("GET", "", b""), handler, client)
    });
    only_this_key_passes(&proxy, "bob");
    let mut clients = Vec::from_iter((0..REQUESTS).map(|_| send(&proxy.http, path, "", b"")));
    only_this_key_passes(&proxy, "bob");
    holder.respond(200, "");
    proxy
        .node
        .logs(&["the key \"a\\u{1b}n\" of the kind proxy is overloaded"]);
    only_this_key_passes(&proxy, "bob");
    for (read, handler, _) in [&mut next, &mut last] {
        read.close();
        handler.respond(200, "");
    }
    let requests = proxy.requests;
    std::thread::spawn(move || {
        requests
            .iter()
            .for_each(|mut handler| handler.respond(200, ""))
    });
    let responses = clients.iter_mut().map(Peer::read);
    let shed = Vec::from_iter(responses.filter(|response| response.status() != 200));
    for response in &shed {
        response.is(503, "this key is overloaded");
        assert_eq!(response.header("funk-executed"), Some("no"));
    }
    assert!((1..REQUESTS).contains(&shed.len()));

    let top = ["state", "top", "--connect", &proxy.node.addr.to_string()];
    let json = scratch
        .funk(&[&top[..], &["--json"]].concat())
        .json()
        .remove(0);
    assert_eq!(json["keys"][0]["rejections"], shed.len());
    assert_eq!(json["keys"][0]["requests"], REQUESTS + 3);
    assert!(
        scratch
            .funk(&top)
            .succeeds()
            .contains("5 B  proxy a\\u{1b}n\n")
    );
}

#[test]
fn a_probe_that_waits_behind_requests_is_no_failure() {
    let scratch = Scratch::new("overload-probe");
    let pool = Pool::start(&scratch, "--no-shedding", work_briefly);
    for response in pool.burst(60) {
        response.is(200, "");
    }
    assert!(!pool.node.log().contains(NOT_READY));
}

#[test]
fn long_polls_are_not_limited() {
    let scratch = Scratch::new("overload-polls");
    let proxy = Puppet::alone(&scratch, "--queue-timeout 0");
    let clients = Vec::from_iter((0..100).map(|_| send(&proxy.http, "GET /c/poll", "", b"")));
    let handlers = Vec::from_iter(clients.iter().map(|_| proxy.next("GET /c/poll")));
    for mut handler in handlers {
        handler.respond(200, "");
    }
    for mut client in clients {
        client.read().is(200, "");
    }
}

#[test]
fn timers_messages_and_jobs_leave_a_worker_for_requests() {
    const KEYS: usize = 5;
    let scratch = Scratch::new("overload-background");
    let gate = Arc::new(RwLock::new(()));
    let (closed, gate) = (gate.write().unwrap(), gate.clone());
    let work = move |handler: &Handler| match handler.request.header("funk-caller") {
        Some("client") => {
            for below in ["/jobs/j", "/timers/t?at=1"] {
                handler.state("PUT", below).is(204, "");
            }
            let receiver = format!(
                "/send?key=to-{}",
                handler.request.header("funk-key").unwrap()
            );
            handler.state("POST", &receiver).is(204, "");
        }
        _ => drop(gate.read()),
    };
    let flags = "--state log --timer /timer --inbox /inbox --job /job";
    let pool = Pool::start(&scratch, flags, work);
    for key in 0..KEYS {
        let mut client = send(&pool.http, &format!("POST /c/{key}"), "", b"");
        client.read().is(200, "");
    }
    let mut lines = std::iter::repeat_with(|| pool.begun.recv_timeout(HANG).unwrap())
        .filter(|line| !line.contains("/c/"));
    lines.nth(1);
    for _ in 0..20 {
        send(&pool.http, "GET /c/ann", "", b"").read().is(200, "");
    }
    drop(closed);
    lines.nth(3 * KEYS - 3);
    assert!(!pool.node.log().contains(NOT_READY));
}

#[test]
fn jobs_beyond_their_limit_start_when_others_end() {
    let scratch = Scratch::new("overload-jobs");
    let proxy = Puppet::alone(&scratch, "--state log --job /job --job-concurrency 2");
    let (mut client, mut handler) = proxy.call("POST /c/ann", "");
    for job in ["/jobs/a", "/jobs/b", "/jobs/c"] {
        handler.state("PUT", job).is(204, "");
    }
    handler.respond(200, "");
    client.read().is(200, "");
    let [mut first, _second] = [(); 2].map(|()| proxy.next("POST /job"));
    only_this_key_passes(&proxy, "bob");
    first.respond(200, "");
    proxy.next("POST /job");
}

#[test]
fn a_request_whose_client_has_left_does_not_begin_despite_its_idempotency_key() {
    let scratch = Scratch::new("overload-left");
    let routes = scratch.join("routes.toml");
    std::fs::write(&routes, "route = [\"/c state=inline\"]").unwrap();
    let proxy = Puppet::alone(&scratch, &format!("--state log --config {routes}"));
    let (mut client, mut locking) = proxy.call("POST /c/ann", "");
    let mut leaving = send(&proxy.http, "POST /c/ann/left", KEY, b"");
    only_this_key_passes(&proxy, "bob");
    leaving.close();
    leaving.closed();
    only_this_key_passes(&proxy, "bob");
    locking.respond(200, "");
    client.read().is(200, "");
    only_this_key_passes(&proxy, "ann");
}

#[test]
fn a_connection_is_not_reused_after_a_server_error() {
    let scratch = Scratch::new("overload-exception");
    let proxy = Puppet::alone(&scratch, "--upstream-keep-alive 3600");
    let (mut client, mut handler) = proxy.call("POST /c/ann", "");
    handler
        .peer
        .write("HTTP/1.1 404 X\r\nContent-Length: 0\r\n\r\n");
    client.read().is(404, "");
    client.request("POST /c/ann/raises", "", b"");
    assert!(handler.peer.read().head.contains("/raises"));
    // As uvicorn does, it has not closed the connection yet.
    handler
        .peer
        .write("HTTP/1.1 500 X\r\nContent-Length: 0\r\n\r\n");
    client.read().is(500, "");
    let _other = send(&proxy.http, "POST /c/bob", "", b"");
    assert!(handler.peer.try_read().is_none());
    proxy.next("POST /c/bob");
}
