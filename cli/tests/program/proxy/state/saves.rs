//! Rules E30 and E31: transactions outside a request share commits, and a proxy that stops waits for them.

use std::time::Duration;

use funk_harness::Signal;
use funk_harness::postgres_server::Postgres;
use serde_json::json;

use super::collections::stall_doomed_values;
use super::leaving::pair_with;
use super::puppet::{Handler, Peer, Puppet, send, send_to};
use super::streams::{LAST_CHUNK, UPGRADE};
use crate::common::Scratch;

/// A transaction outside a request, and those that follow it.
struct Saves {
    url: String,
    query: String,
}

impl Saves {
    fn begin(file: &str, key: &str) -> Self {
        let (secret, query) = (
            std::fs::read_to_string(file).unwrap(),
            format!("?key={key}"),
        );
        let begun = send_to("POST", &(secret + &query), "", b"").read();
        let url = begun.header("location").unwrap().to_owned();
        Self { url, query }
    }

    #[track_caller]
    fn expect(&self, method: &str, below: &str, status: u16, text: &str) {
        send_to(method, &format!("{}{below}", self.url), "", b"")
            .read()
            .is(status, text);
    }

    /// Submits a `PUT`, and continues with the next transaction. The result gets the outcome.
    fn put(&mut self, path: &str, text: &str) -> Peer {
        let batch = json!([{"method": "PUT", "path": path, "text": text}]).to_string();
        let url = format!("{}/submit{}", self.url, self.query);
        let mut outcome = send_to("POST", &url, "", batch.as_bytes());
        let head = outcome.read();
        head.is(202, "");
        self.url = head.header("location").unwrap().to_owned();
        outcome
    }
}

fn is_durable(mut outcome: Peer) -> bool {
    outcome
        .read_to(LAST_CHUNK)
        .unwrap()
        .contains(r#"{"status":204}"#)
}

fn accept(mut client: Peer, mut socket: Handler) -> (Peer, Handler) {
    socket
        .peer
        .write(&format!("HTTP/1.1 101 X\r\n{UPGRADE}\r\n"));
    client.read().is(101, "");
    (client, socket)
}

/// Opens sockets, and stops their proxy. Returns when the program has seen each close, and has yet to close its side.
fn stop_with_sockets(proxy: &Puppet, key: &str, count: usize) -> Vec<(Peer, Handler)> {
    let mut sockets = Vec::from_iter((0..count).map(|_| {
        let (client, socket) = proxy.call(&format!("GET /c/{key}"), UPGRADE);
        accept(client, socket)
    }));
    proxy.node.signal(Signal::TERM);
    for (_, socket) in &mut sockets {
        socket.peer.closed();
    }
    sockets
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn e30_saves_queue_behind_a_commit_and_reveal_nothing_of_it() {
    let (Some(mut postgres), scratch) = (Postgres::create(), Scratch::new("state-saves")) else {
        return;
    };
    postgres.start(&[]);
    let file = scratch.join("secret");
    let proxy = Puppet::alone(
        &scratch,
        &format!("--state {} --state-url-file {file}", postgres.url()),
    );
    proxy.store("k", "old");
    let mut saves = Saves::begin(&file, "k");
    assert!(is_durable(saves.put("/maps/m/a", "stored")));
    stall_doomed_values(&postgres);
    let mut outcomes = vec![saves.put("", "doomed")];
    saves.expect("GET", "/maps/m/a", 200, "stored");
    saves.query += "&pipelined=true";
    outcomes.push(saves.put("/maps/m/a", "lost"));
    saves.expect("GET", "", 200, "doomed");
    saves.query = "?key=k".to_owned();
    // It changes nothing, but that is not durable either.
    outcomes.push(saves.put("", "doomed"));
    saves.expect("GET", "/maps/m/a", 503, "unavailable");
    assert!(!outcomes.into_iter().any(is_durable));
}

#[test]
fn e31_a_proxy_that_stops_serves_requests_while_it_awaits_saves_and_passes_new_sockets_on() {
    let scratch = Scratch::new("state-saves-stop");
    let file = scratch.join("secret");
    let [(staying, _), (mut leaving, key)] =
        pair_with(&scratch, ["", &format!("--state-url-file {file}")]);
    let sockets = stop_with_sockets(&leaving, &key, 1);
    let mut saves = Saves::begin(&file, &key);
    drop(sockets);
    let reconnect = send(&staying.http, &format!("GET /c/{key}"), UPGRADE, b"");
    assert!(is_durable(saves.put("", "first")));
    leaving.value(&key).is(200, "first");
    assert!(is_durable(saves.put("", "last")));
    saves.expect("POST", "/rollback", 204, "");
    let (_client, socket) = accept(reconnect, staying.next("GET /c/"));
    socket.state("GET", "").is(200, "last");
    socket
        .begin("POST", "/submit", b"[]")
        .read()
        .is(400, "outside a request");
    leaving.node.succeeds();
    assert!(!leaving.node.log().contains("gave up"));
}

#[test]
fn a_move_without_a_stop_awaits_saves_too() {
    let scratch = Scratch::new("state-saves-drain");
    let file = scratch.join("secret");
    let [(staying, _), (drained, key)] =
        pair_with(&scratch, ["", &format!("--state-url-file {file}")]);
    let (client, socket) = drained.call(&format!("GET /c/{key}"), UPGRADE);
    let (_client, mut socket) = accept(client, socket);
    let address = &staying.node.addr.to_string();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            scratch
                .funk(&["ctl", "drain", "n2", "--connect", address])
                .succeeds()
        });
        socket.peer.closed();
        socket.put("of the socket").is(204, "");
        socket.state("POST", "/commit").is(204, "");
        super::kinds::save(&file, &format!("key={key}"), "last");
        socket.peer.close();
    });
    staying.value(&key).is(200, "last");
}

#[test]
fn e31_a_proxy_reports_the_saves_that_it_gives_up() {
    let scratch = Scratch::new("state-saves-timeout");
    let mut proxy = Puppet::alone(&scratch, "--state log --shutdown-timeout 2");
    let sockets = stop_with_sockets(&proxy, "k", 1);
    sockets[0].1.put("never committed").is(204, "");
    proxy
        .node
        .logs(&["gave up waiting for the saves", "raise --shutdown-timeout"]);
    proxy.node.wait();
}

#[test]
#[ignore = "takes half a minute: .ci/full proxy"]
fn long_a_stop_stores_the_saves_of_3000_sockets_and_those_that_outlast_a_drain() {
    const SOCKETS: usize = 3_000;
    const SLOW_SAVES: usize = 60;
    funk_cluster::internal::open_files::raise_limit();
    let scratch = Scratch::new("state-saves-many");
    let file = scratch.join("secret");
    let flags = format!("--state-url-file {file} --shutdown-timeout 600");
    let [(staying, _), (mut leaving, key)] = pair_with(&scratch, ["", &flags]);
    let sockets = stop_with_sockets(&leaving, &key, SOCKETS);
    let at_once = sockets.iter().enumerate().map(|(user, (_, socket))| {
        let batch = json!([{"method": "PUT", "path": format!("/maps/left/socket-{user}")}, {"method": "POST", "path": "/commit"}]);
        socket.begin("POST", "/batch", batch.to_string().as_bytes())
    });
    for mut save in Vec::from_iter(at_once) {
        save.read().is(200, "");
    }
    let mut saves = Saves::begin(&file, &key);
    drop(sockets);
    let outcomes = Vec::from_iter((0..SLOW_SAVES).map(|user| {
        std::thread::sleep(Duration::from_millis(100));
        saves.put(&format!("/maps/left/outside-{user}"), "")
    }));
    saves.expect("POST", "/rollback", 204, "");
    assert!(outcomes.into_iter().all(is_durable));
    leaving.node.succeeds();
    let (_client, reader) = staying.call(&format!("GET /c/{key}"), "");
    reader
        .state("GET", "/maps/left")
        .is(200, &format!(r#""length":{}"#, SOCKETS + SLOW_SAVES));
}
