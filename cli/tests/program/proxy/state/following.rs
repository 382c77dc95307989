//! Which entries a client of an event stream gets, and for how long: rules E24 and E25.

use super::collections::{change, request, respond_with};
use super::puppet::{Peer, Puppet};
use crate::common::Scratch;

/// The last chunk of a response.
const END: &str = "\r\n0\r\n\r\n";

fn follow(proxy: &Puppet, key: &str, last_event_id: &str, options: &str) -> Peer {
    let headers = format!("Last-Event-ID: {last_event_id}\r\n");
    let (client, mut handler) = proxy.call(&format!("GET /c/{key}"), &headers);
    respond_with(&mut handler, 200, &format!("funk-follow: l{options}"));
    client
}

/// The fields of this name in a stream.
fn fields<'a>(text: &'a str, name: &str) -> Vec<&'a str> {
    let fields = text.lines().filter_map(|line| line.split_once(": "));
    let named = fields.filter(|field| field.0 == name);
    named.map(|field| field.1).collect()
}

#[test]
fn e24_the_next_entity_of_a_key_needs_a_new_authorisation() {
    let scratch = Scratch::new("follow-deleted");
    let proxy = Puppet::alone(&scratch, "--state log");
    let bob = ["PUT  bob", "POST /logs/l secret"];
    for (key, ann) in [("with-log", "POST /logs/l mine"), ("without", "PUT  ann")] {
        request(&proxy, key, &[ann], 200);
        let mut client = follow(&proxy, key, "", "");
        assert!(!client.read().head.contains("funk-follow"));
        request(&proxy, key, &[&["DELETE"], &bob[..]].concat(), 200);
        assert!(!client.read_to(END).unwrap().contains("secret"), "{key}");
    }

    // The room changes hands after the program has read it, and before it responds.
    request(&proxy, "k", &["PUT  ann"], 200);
    let (mut client, mut handler) = proxy.call("GET /c/k", "");
    handler.state("GET", "/snapshot").is(200, "ann");
    request(&proxy, "k", &["DELETE"], 200);
    request(&proxy, "k", &bob, 200);
    respond_with(&mut handler, 200, "funk-follow: l");
    assert!(!client.read_to(END).unwrap().contains("secret"));

    // The room is created after the program has found none, and before it responds.
    let (mut client, mut handler) = proxy.call("GET /c/new", "");
    handler.state("GET", "/snapshot").is(404, "");
    request(&proxy, "new", &bob, 200);
    let page = handler.state("GET", "/wait?key=new&log=l");
    page.is(200, r#""created":true"#);
    respond_with(&mut handler, 200, "funk-follow: l");
    assert!(!client.read_to(END).unwrap().contains("secret"));

    // A recorded response is replayed without the program.
    let idempotency_key = "Idempotency-Key: a\r\n";
    let (mut client, mut handler) = proxy.call("POST /c/r", idempotency_key);
    change(&handler, &["POST /logs/l mine"]);
    respond_with(&mut handler, 200, "funk-follow: l");
    let repeat = || super::puppet::send(&proxy.http, "POST /c/r", idempotency_key, b"");
    client.read_to("data: mine\n\n").unwrap();
    let text = repeat().read_to("data: mine\n\n").unwrap();
    request(&proxy, "r", &["POST /logs/l next"], 200);
    let id = fields(&text, "id").pop().unwrap();
    let headers = format!("{idempotency_key}Last-Event-ID: {id}\r\n");
    let mut resumed = super::puppet::send(&proxy.http, "POST /c/r", &headers, b"");
    let text = resumed.read_to("data: next\n\n").unwrap();
    assert_eq!(fields(&text, "data"), ["next"]);
    request(&proxy, "r", &[&["DELETE"], &bob[..]].concat(), 200);
    repeat().read().is(409, "may have been deleted");
}

#[test]
fn e24_a_program_limits_the_entries_and_the_age_of_a_stream() {
    let scratch = Scratch::new("follow-limits");
    let proxy = Puppet::alone(&scratch, "--state log");
    request(&proxy, "k", &["POST /logs/l a", "POST /logs/l b"], 200);
    let brief = "\r\nfunk-follow-last: 0\r\nfunk-follow-max-age: 0.2";
    let text = follow(&proxy, "k", "", brief).read_to(END).unwrap();
    assert_eq!(fields(&text, "data"), [""; 0]);
    request(&proxy, "k", &["POST /logs/l c", "POST /logs/l d"], 200);
    let id = fields(&text, "id")[0];
    for (options, expected) in [
        ("\r\nfunk-follow-last: 0", &["c", "d"][..]),
        ("\r\nfunk-follow-not-before: 3", &["d"]),
    ] {
        let text = follow(&proxy, "k", id, options).read_to("data: d\n\n");
        assert_eq!(fields(&text.unwrap(), "data"), expected);
    }
    // A recorded response is replayed without the program, so it does not renew the authorisation.
    let idempotency_key = "Idempotency-Key: a\r\n";
    let (mut client, mut handler) = proxy.call("POST /c/k", idempotency_key);
    change(&handler, &["POST /logs/l e"]);
    respond_with(&mut handler, 200, &format!("funk-follow: l{brief}"));
    client.read_to(END).unwrap();
    let mut repeat = super::puppet::send(&proxy.http, "POST /c/k", idempotency_key, b"");
    repeat.read().is(409, "authorisation has expired");
    for name in ["last", "not-before", "max-age"] {
        let options = format!("\r\nfunk-follow-{name}: -1");
        follow(&proxy, "k", "", &options).read().is(500, name);
    }
}
