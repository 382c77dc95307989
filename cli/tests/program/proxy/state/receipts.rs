//! What the repeat of a request with an `Idempotency-Key` gets.

use std::time::Duration;

use super::KEY;
use super::puppet::{Peer, Puppet, send};
use crate::common::{Scratch, free, until};

#[test]
fn a_response_is_replayed_only_to_its_caller_and_only_if_it_fits() {
    let scratch = Scratch::new("state-caller");
    for (flags, credential, ignored) in [
        ("", "X-User", "X-Request-Id"),
        ("--credential-headers x-tenant,X-User", "X-User", "Cookie"),
    ] {
        let proxy = Puppet::alone(&scratch, &format!("--state log {flags}"));
        let ann = format!("{KEY}{credential}: ann\r\n");
        let (mut client, mut handler) = proxy.call("POST /c/room", &ann);
        handler.put("ann").is(204, "");
        let headers = "Set-Cookie: ticket\r\nVary: Accept\r\nContent-Length: 6";
        handler
            .peer
            .write(&format!("HTTP/1.1 200 OK\r\n{headers}\r\n\r\nticket"));
        client.read().is(200, "ticket");
        let repeat = |headers: &str| send(&proxy.http, "POST /c/room", headers, b"").read();
        for (headers, reason) in [
            (format!("{KEY}{credential}: bob\r\n"), "other credentials"),
            (KEY.to_owned(), "other credentials"),
            (format!("{ann}Accept: text/xml\r\n"), "Vary"),
        ] {
            let response = repeat(&headers);
            response.is(409, reason);
            assert_eq!(response.header("funk-executed"), Some("maybe"));
            assert_eq!(response.header("set-cookie"), None);
        }
        repeat(&format!("{ann}{ignored}: new\r\n")).is(200, "ticket");
    }
}

#[test]
fn after_an_early_commit_a_retry_learns_what_happened() {
    let scratch = Scratch::new("state-early");
    let proxy = Puppet::alone(&scratch, "--state log");
    let commit_early = |request, method| {
        let (client, handler) = proxy.call(request, KEY);
        handler.begin(method, "", b"counted").read();
        handler.state("POST", "/commit").is(204, "");
        (client, handler)
    };
    let repeat = |request| send(&proxy.http, request, KEY, b"").read();
    // A failure without a change runs again.
    for status in [503, 200] {
        let (mut client, mut handler) = commit_early("POST /c/flaky", "GET");
        handler.respond(status, "work");
        client.read().is(status, "work");
    }
    repeat("POST /c/flaky").is(200, "work");

    let (mut client, mut handler) = commit_early("POST /c/login", "PUT");
    let mut duplicate = send(&proxy.http, "POST /c/login", KEY, b"");
    proxy.value("login").is(200, "counted");
    handler.put("discarded").is(204, "");
    handler.respond(401, "wrong password");
    client.read().is(401, "wrong password");
    duplicate.read().is(401, "wrong password");
    proxy.value("login").is(200, "counted");

    let (mut client, crashing) = commit_early("POST /c/crash", "PUT");
    drop(crashing);
    client.read().is(502, "");
    repeat("POST /c/crash").is(409, "has taken effect");
}

#[test]
fn a_program_cannot_pass_on_that_nothing_was_executed() {
    let scratch = Scratch::new("state-nested");
    let proxy = Puppet::alone(&scratch, "--state log");
    let (mut client, mut handler) = proxy.call("POST /c/ann", "");
    proxy.store("bob", "paid");
    handler
        .peer
        .write("HTTP/1.1 503 X\r\nfunk-executed: no\r\nContent-Length: 0\r\n\r\n");
    assert_eq!(client.read().header("funk-executed"), Some("maybe"));
}

#[test]
fn recorded_responses_do_not_count_against_the_limit_of_the_store() {
    const BYTES: usize = 60_000;
    let scratch = Scratch::new("state-replies");
    let [web] = free();
    let proxy = Puppet::alone(
        &scratch,
        &format!("--state log --node-http {web} --node-http-host test"),
    );
    for n in 0..5 {
        let (mut client, mut handler) =
            proxy.call("POST /c/ann", &format!("Idempotency-Key: {n}\r\n"));
        handler.respond(200, &"x".repeat(BYTES));
        client.read().is(200, "");
    }
    let metric = |name: &str| {
        let metrics = send(&web, "GET /metrics", "", b"").read().text();
        let line = metrics.lines().find(|line| line.starts_with(name))?;
        line.rsplit(' ').next()?.parse::<usize>().ok()
    };
    until(
        || metric("funk_entities_log_reply_bytes"),
        |bytes| *bytes >= Some(5 * BYTES),
    );
    assert!(metric("funk_entities_log_bytes").unwrap() < BYTES);
}

#[test]
#[ignore = "waits 30 s for a receipt to expire: .ci/full proxy"]
fn long_an_idempotency_key_is_forgotten_after_its_retention_time() {
    let scratch = Scratch::new("state-retention");
    let proxy = Puppet::alone(&scratch, "--state log --keep-idempotency-keys 30");
    let (mut client, mut handler) = proxy.call("POST /c/ann", KEY);
    handler.respond(200, "first");
    client.read().is(200, "first");
    send(&proxy.http, "POST /c/ann", KEY, b"")
        .read()
        .is(200, "first");
    std::thread::sleep(Duration::from_secs(31));
    proxy.call("POST /c/ann", KEY);
}

#[test]
fn a_chunked_body_is_compared_before_a_response_is_replayed() {
    let scratch = Scratch::new("state-chunked");
    let proxy = Puppet::alone(&scratch, "--state log");
    // Too long to be buffered on its way to the owner.
    let long = "x".repeat(100_000);
    let mut client = send(&proxy.http, "POST /c/ann", KEY, long.as_bytes());
    proxy.next("POST /c/ann").respond(200, "first");
    client.read().is(200, "first");
    for (body, status) in [(&long[..], 200), (&long[1..], 422)] {
        let mut client = Peer::connect(&proxy.http).unwrap();
        let head = format!("POST /c/ann HTTP/1.1\r\nHost: test\r\n{KEY}Transfer-Encoding: chunked");
        client.write(&format!(
            "{head}\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n",
            body.len()
        ));
        client.read().is(status, "");
    }
}

#[test]
fn e13_a_long_body_is_compared_and_e3_a_failed_grpc_web_call_is_discarded() {
    let scratch = Scratch::new("state-long");
    let proxy = Puppet::alone(&scratch, "--state log");
    let post = |last| {
        let body = [&[b'x'; 100_000][..], &[last]].concat();
        send(&proxy.http, "POST /c/long", KEY, &body)
    };
    let (mut client, mut handler) = (post(b'a'), proxy.next("POST /c/long"));
    handler.put("a").is(204, "");
    handler.respond(200, "stored");
    client.read().is(200, "stored");
    post(b'b').read().is(422, "different request");
    post(b'a').read().is(200, "stored");

    // The trailers `grpc-status:9` and `grpc-status:0`.
    for (frame, stored) in [
        ("gAAAAA1ncnBjLXN0YXR1czo5", 404),
        ("gAAAAA1ncnBjLXN0YXR1czow", 200),
    ] {
        let (mut client, mut handler) = proxy.call("POST /c/web", "");
        handler.put("").is(204, "");
        let headers =
            "Content-Type: application/grpc-web-text\r\nConnection: close\r\nContent-Length: 24";
        handler
            .peer
            .write(&format!("HTTP/1.1 200 OK\r\n{headers}\r\n\r\n{frame}"));
        client.read().is(200, frame);
        proxy.value("web").is(stored, "");
    }
}
