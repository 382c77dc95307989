//! Waiting for a key blocks nothing else.

use super::KEY;
use super::puppet::{Peer, Puppet, send};
use crate::common::Scratch;

const CHUNKED: &str = "Transfer-Encoding: chunked\r\n";

/// Sends only the head of a request.
fn begin_upload(proxy: &Puppet, headers: &str) -> Peer {
    let mut client = Peer::connect(&proxy.http).unwrap();
    client.write(&format!(
        "POST /c/ann/upload HTTP/1.1\r\nHost: test\r\n{headers}\r\n"
    ));
    client
}

/// Shows that requests for this key pass, and that no other request reaches the program meanwhile.
#[track_caller]
pub(super) fn only_this_key_passes(proxy: &Puppet, key: &str) {
    for _ in 0..5 {
        let (mut client, mut handler) = proxy.call(&format!("GET /c/{key}"), "");
        handler.respond(200, "");
        client.read().is(200, "");
    }
}

#[test]
fn a_slow_upload_with_a_length_waits_in_the_proxy() {
    let scratch = Scratch::new("state-upload");
    for flags in ["--state log --key-concurrency 1", "--one-at-a-time"] {
        let (proxy, half) = (Puppet::alone(&scratch, flags), "x".repeat(40_000));
        let mut client = begin_upload(&proxy, &format!("{KEY}Content-Length: 80000\r\n"));
        client.write(&half);
        only_this_key_passes(&proxy, "ann");
        client.write(&half);
        let mut handler = proxy.next("POST /c/ann/upload");
        assert_eq!(handler.request.text(), half.repeat(2));
        handler.respond(200, "");
        client.read().is(200, "");
    }
}

#[test]
fn a_chunked_upload_is_read_before_the_lock_unless_its_response_has_begun() {
    let scratch = Scratch::new("state-chunked");
    let proxy = Puppet::alone(&scratch, "--state log");
    let mut client = begin_upload(&proxy, CHUNKED);
    let mut handler = proxy.next("POST /c/ann/upload");
    let mut read = handler.begin("GET", "", b"");
    proxy.store("ann", "meanwhile");
    client.write("4\r\nitem\r\n0\r\n\r\n");
    read.read().is(200, "meanwhile");
    handler.peer.read_to("item\r\n0\r\n\r\n").unwrap();
    handler.respond(200, "");
    client.read().is(200, "");

    let mut client = begin_upload(&proxy, CHUNKED);
    let mut handler = proxy.next("POST /c/ann/upload");
    handler
        .peer
        .write(&format!("HTTP/1.1 200 OK\r\n{CHUNKED}\r\n"));
    client.read().is(200, "");
    handler.state("GET", "").is(200, "meanwhile");
    client.write("5\r\nping\n\r\n");
    handler.peer.read_to("ping\n").unwrap();
}

#[test]
fn a_call_whose_caller_has_left_stops_waiting_and_has_no_effect() {
    let scratch = Scratch::new("state-abandoned");
    let proxy = Puppet::alone(&scratch, "--state log");
    let (mut slow_client, mut slow) = proxy.call("POST /c/ann", "");
    slow.put("slow").is(204, "");
    let [(mut client, mut busy), (_client, patient)] = ["PUT", "GET"].map(|method| {
        let (client, handler) = proxy.call("POST /c/ann", "");
        let mut call = handler.begin(method, "", b"abandoned");
        proxy.value("bob");
        call.close();
        call.closed();
        (client, handler)
    });
    busy.respond(200, "busy");
    client.read().is(200, "busy");
    slow.respond(200, "");
    slow_client.read().is(200, "");
    proxy.value("ann").is(200, "slow");
    patient.state("GET", "").is(200, "slow");
}

#[test]
fn a_busy_key_occupies_a_limited_number_of_workers() {
    let scratch = Scratch::new("state-slots");
    let proxy = Puppet::alone(&scratch, "--state log --key-concurrency 2");
    let (_client, mut first) = proxy.call("POST /c/ann/1", "");
    let _second = proxy.call("POST /c/ann/2", KEY);
    let _client = send(&proxy.http, "POST /c/ann/3", "", b"");
    only_this_key_passes(&proxy, "bob");
    // A stream gives up its slot when it begins.
    first
        .peer
        .write(&format!("HTTP/1.1 200 OK\r\n{CHUNKED}\r\n"));
    proxy.next("POST /c/ann/3");
}

#[test]
fn what_waits_for_a_worker_holds_no_lock() {
    let scratch = Scratch::new("state-workers");
    let proxy = Puppet::alone(&scratch, "--state log --timer /fired");
    let working = proxy.call("POST /c/ann", "");
    let queued = proxy.call("POST /c/ann", KEY);
    let mut duplicate = send(&proxy.http, "POST /c/ann", KEY, b"");
    proxy.set_timer("ann", "t?at=1");
    let mut timer = proxy.next("POST /fired");
    // One worker handles them in turn.
    for ((mut client, mut handler), value) in [(working, "first"), (queued, "second")] {
        handler.put(value).is(204, "");
        handler.respond(200, value);
        client.read().is(200, value);
    }
    duplicate.read().is(200, "second");
    timer.state("GET", "").is(200, "second");
    timer.put("third").is(204, "");
    timer.respond(200, "");
    proxy.value("ann").is(200, "third");
}
