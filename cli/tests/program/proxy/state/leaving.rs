//! What the program and its clients see while their proxy leaves.

use std::time::Duration;

use funk_harness::Signal;
use funk_harness::fleet::Fleet;

use super::puppet::{Handler, Peer, Puppet, send};
use super::streams::{EVENTS, LAST_CHUNK, UPGRADE};
use crate::common::{Scratch, until};

/// Two proxies, each with a key that it owns. The second one joins the first, and is to leave.
fn pair(scratch: &Scratch) -> [(Puppet, String); 2] {
    pair_with(scratch, ["", ""])
}

/// The same with further flags for each.
pub(super) fn pair_with(scratch: &Scratch, flags: [&str; 2]) -> [(Puppet, String); 2] {
    let fleet = Fleet::new(scratch, 2, None).growing().shards(2);
    let [first, mut second] = [(0, ""), (1, "--non-voting")].map(|(n, role)| {
        let node = format!("{} {role} --state log --timer /fired", fleet.flags(n));
        Puppet::start(scratch, &format!("{node} {}", flags[n]))
    });
    second.node.event("shards_gained");
    let (mut keys, mut numbers) = ([None, None], 0..);
    while keys.contains(&None) {
        let key = format!("k{}", numbers.next().unwrap());
        let mut client = send(&first.http, &format!("GET /c/{key}"), "", b"");
        let respond = |proxy: &&Puppet| {
            let handler = proxy.requests.recv_timeout(Duration::from_millis(5));
            handler.map(|mut handler| handler.respond(200, "")).is_ok()
        };
        let owner = until(
            || [&first, &second].iter().position(respond),
            Option::is_some,
        );
        client.read().is(200, "");
        keys[owner.unwrap()] = Some(key);
    }
    let [of_first, of_second] = keys.map(Option::unwrap);
    [(first, of_first), (second, of_second)]
}

#[test]
fn a_leaving_proxy_serves_its_program_and_cuts_streams_visibly() {
    let scratch = Scratch::new("state-leaving");
    let [(staying, other), (mut leaving, key)] = pair(&scratch);
    let post = format!("POST /c/{key}");
    let mut stream = send(&staying.http, &post, "Accept: text/event-stream\r\n", b"");
    let mut streaming = leaving.next(&post);
    streaming
        .peer
        .write(&format!("{EVENTS}9\r\ndata: 1\n\n\r\n"));
    stream.read_to("data: 1\n\n").unwrap();
    streaming.put("half").is(204, "");
    let [keyed, keyless] = [&post, "POST /"].map(|request| leaving.call(request, ""));

    leaving.node.signal(Signal::TERM);
    assert_eq!(stream.read_to(LAST_CHUNK), None);
    let finish = |(mut client, mut handler): (Peer, Handler)| {
        let mut nested = send(&leaving.http, &format!("POST /c/{other}"), "", b"");
        staying.next("POST /c/").respond(200, "nested");
        handler.respond(200, &nested.read().text());
        client.read().is(200, "nested");
    };
    finish(keyed);
    staying.value(&key).is(404, "");
    finish(keyless);
    leaving.node.succeeds();
}

#[test]
fn a_websocket_saves_after_a_hand_over_has_closed_it() {
    let scratch = Scratch::new("state-leaving-socket");
    let [(staying, _), (leaving, key)] = pair(&scratch);
    let (mut client, mut socket) = leaving.call(&format!("GET /c/{key}"), UPGRADE);
    socket
        .peer
        .write(&format!("HTTP/1.1 101 X\r\n{UPGRADE}\r\n"));
    client.read().is(101, "");
    socket.state("GET", "").is(404, "");
    leaving.node.signal(Signal::TERM);
    socket.peer.closed();
    socket.peer.close();
    client.closed();
    socket.put("disconnected").is(204, "");
    socket.state("POST", "/commit").is(204, "");
    staying.value(&key).is(200, "disconnected");
}

#[test]
fn transactions_that_begin_when_a_hand_over_closes_a_websocket_are_stored() {
    let scratch = Scratch::new("state-leaving-outside");
    let file = scratch.join("secret");
    let [(staying, _), (mut leaving, key)] =
        pair_with(&scratch, ["", &format!("--state-url-file {file}")]);
    let (mut client, mut socket) = leaving.call(&format!("GET /c/{key}"), UPGRADE);
    socket
        .peer
        .write(&format!("HTTP/1.1 101 X\r\n{UPGRADE}\r\n"));
    client.read().is(101, "");
    leaving.node.signal(Signal::TERM);
    socket.peer.closed();
    socket.peer.close();
    let epoch = socket.request.header("funk-epoch").unwrap();
    for value in ["last message", "disconnected"] {
        super::kinds::save(&file, &format!("key={key}&epoch={epoch}"), value);
    }
    staying.value(&key).is(200, "disconnected");
    leaving.node.succeeds();
}

#[test]
fn a_slow_timer_is_cancelled_by_a_hand_over_and_fires_on_the_next_owner() {
    let scratch = Scratch::new("state-leaving-timer");
    let [(staying, _), (mut leaving, key)] = pair(&scratch);
    leaving.set_timer(&key, "job?at=1");
    let slow = leaving.next("POST /fired");
    slow.put("half").is(204, "");
    let mut client = send(&staying.http, &format!("POST /c/{key}"), "", b"");
    leaving.node.signal(Signal::TERM);
    let mut again = staying.next("POST /fired");
    again.state("GET", "").is(404, "");
    again.respond(200, "");
    staying.next("POST /c/").respond(200, "after the timer");
    client.read().is(200, "after the timer");
    leaving.node.succeeds();
    let log = leaving.node.log();
    assert!(!log.contains("delay the hand-over"), "{log}");
}
