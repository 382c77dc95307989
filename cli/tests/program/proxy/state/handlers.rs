//! What the SDKs' registered handlers rest on: complete changes, versions, `/.funk`, traces, outcomes, waits and calls.

use super::leaving::pair_with;
use super::puppet::{Handler, Message, Peer, Puppet, send};
use crate::common::Scratch;

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

pub(super) fn with_carts(scratch: &Scratch) -> Puppet {
    let file = scratch.join("routes.toml");
    std::fs::write(&file, r#"route = ["/carts/{key} kind=cart"]"#).unwrap();
    Puppet::alone(scratch, &format!("--state log --config {file}"))
}

/// Responds as an SDK does at `/.funk`.
pub(super) fn succeed(handler: &mut Handler, body: &str) {
    let length = body.len();
    handler.peer.write(&format!(
        "HTTP/1.1 200 X\r\nfunk-changes: []\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    ));
}

/// Lets a request use the state, and returns what its client gets after a 200.
pub(super) fn request(proxy: &Puppet, path: &str, work: impl FnOnce(&Handler)) -> Message {
    let (mut client, mut handler) = proxy.call(&format!("POST {path}"), "");
    work(&handler);
    handler.respond(200, "");
    client.read()
}

fn call(caller: &Handler, key: &str) -> Peer {
    caller.begin("POST", &format!("/call?kind=cart&key={key}"), b"question")
}

#[test]
fn a_url_names_its_version_in_a_form_that_the_released_sdks_accept() {
    let scratch = Scratch::new("state-url-form");
    let proxy = Puppet::alone(&scratch, "--state log");
    let (_client, handler) = proxy.call("GET /c/ann", "");
    let url = handler.request.header("funk-state").unwrap();
    let (_, random) = url.split_once("/f0000002").unwrap();
    let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    assert!(random.len() == 24 && random.bytes().all(is_digit), "{url}");
}

#[test]
fn a_success_without_the_announced_changes_commits_nothing() {
    let scratch = Scratch::new("state-pending");
    let proxy = Puppet::alone(&scratch, "--state log");
    let half = |handler: &Handler| {
        handler.state("PUT", "/pending").is(204, "");
        handler.put("half").is(204, "");
    };
    request(&proxy, "/c/ann", half).is(500, "none is stored");
    proxy.value("ann").is(404, "");
    for (method, end) in [
        ("POST", "/rollback"),
        ("POST", "/commit"),
        ("DELETE", "/pending"),
    ] {
        let whole = |handler: &Handler| {
            half(handler);
            handler.state(method, end).is(204, "");
        };
        request(&proxy, "/c/ann", whole).is(200, "");
    }
    proxy.value("ann").is(200, "half");
}

#[test]
fn a_value_is_not_replaced_by_an_earlier_version() {
    let scratch = Scratch::new("state-versions");
    let proxy = Puppet::alone(&scratch, "--state log");
    for value in ["1", "funk:v2\n2", "funk:v10\n3", "funk:v10\n4"] {
        proxy.store("ann", value);
    }
    for older in ["5", "funk:v9\n5"] {
        let write = |handler: &Handler| handler.put(older).is(500, "has version 10");
        request(&proxy, "/c/ann", write).is(500, "rollout");
    }
    proxy.value("ann").is(200, "funk:v10\n4");
}

#[test]
fn e44_work_gets_the_programs_own_context_unless_that_is_not_sampled_and_a_secret_key_gets_a_hash()
{
    let scratch = Scratch::new("state-traces");
    let file = scratch.join("routes.toml");
    let routes = r#"route = ["/carts/{key} kind=cart", "/me key=header:x-session kind=session"]"#;
    std::fs::write(&file, routes).unwrap();
    let proxy = Puppet::alone(&scratch, &format!("--state log --config {file}"));
    let own = format!("00-{TRACE}-{:016}-01", 2);
    for (given, expected) in [
        (format!("{own}%20a=b"), Some(&*own)),
        (own.replace("-01", "-00"), None),
    ] {
        let of_request = format!("traceparent: 00-{TRACE}-{:016}-01\r\n", 1);
        let (mut client, mut handler) = proxy.call("POST /carts/ann", &of_request);
        let timer = format!("/timers/t?at=1&trace={given}");
        handler.state("PUT", &timer).is(204, "");
        handler.respond(200, "");
        client.read().is(200, "");
        let mut timer = proxy.next("POST /.funk");
        let header = |name| timer.request.header(name);
        assert_eq!(header("traceparent"), expected);
        assert_eq!(header("tracestate"), expected.and(Some("a=b")));
        assert!(header("funk-key-hash").unwrap().starts_with('#'));
        succeed(&mut timer, "");
    }
}

#[test]
fn work_of_a_kind_needs_no_flag_and_carries_the_trace_of_its_cause() {
    let scratch = Scratch::new("state-handlers");
    let proxy = with_carts(&scratch);
    let trace = format!(
        "traceparent: 00-{TRACE}-00f067aa0ba902b7-01\r\ntracestate: a=b\r\ntracestate: c=d\r\n"
    );
    let (mut client, mut handler) = proxy.call("POST /carts/ann", &trace);
    let mut sent = handler.begin("POST", "/send?kind=stock&key=figs", b"body");
    sent.read().is(204, "");
    handler.respond(200, "");
    client.read().is(200, "");
    // A route for all paths is no handler.
    proxy.next("POST /.funk").respond(200, "index.html");
    proxy.node.logs(&["a message failed", "no handler has run"]);
    for (caller, body, method, next) in [
        ("message", "body", "PUT", "/timers/t?at=1"),
        ("timer", "", "PUT", "/jobs/j"),
        ("job", "", "POST", "/send?kind=stock&key=figs"),
    ] {
        let mut handler = proxy.next("POST /.funk");
        let header = |name| handler.request.header(name).unwrap();
        assert_eq!(header("funk-caller"), caller);
        assert!(header("traceparent").contains(TRACE) && header("tracestate").contains("c=d"));
        assert_eq!(handler.request.text(), body);
        handler.state(method, next).is(204, "");
        succeed(&mut handler, "");
    }
    let mut last = proxy.next("POST /.funk");
    last.state("GET", "/maps/funk.traces")
        .is(200, r#""length":0"#);
    last.respond(500, "its reason");
    proxy.node.logs(&["a message failed", "its reason"]);

    for path in ["/.funk", "/%2Efunk/", "/carts/../.funk"] {
        let forged = "funk-caller: call\r\nfunk-kind: cart\r\n";
        let response = send(&proxy.http, &format!("POST {path}"), forged, b"").read();
        response.is(403, "reserved");
    }
}

#[test]
fn the_program_learns_whether_its_response_has_committed() {
    let scratch = Scratch::new("state-outcome");
    let proxy = Puppet::alone(&scratch, "--state log");
    for (status, outcome, is_early) in [(200, 204, true), (200, 204, false), (500, 410, true)] {
        let (mut client, mut handler) = proxy.call("POST /c/ann", "");
        handler.put(status.to_string()).is(204, "");
        handler.state("PUT", "/outcome").is(204, "");
        let mut end = handler.begin("GET", "/end", b"");
        let early = is_early.then(|| handler.begin("GET", "/outcome", b""));
        handler.respond(status, "");
        client.read().is(status, "");
        end.read().is(410, "expired");
        let mut asked = early.unwrap_or_else(|| handler.begin("GET", "/outcome", b""));
        asked.read().is(outcome, "");
        handler.state("GET", "/outcome").is(410, "unknown");
    }
}

#[test]
fn a_job_learns_that_its_last_transaction_has_committed() {
    let scratch = Scratch::new("state-outcome-job");
    let proxy = Puppet::alone(&scratch, "--state log --job /job");
    super::collections::request(&proxy, "k", &["PUT /jobs/a"], 200);
    let mut job = proxy.next("POST /job");
    job.put("done").is(204, "");
    job.state("PUT", "/outcome").is(204, "");
    job.respond(200, "");
    job.state("GET", "/outcome").is(204, "");
    proxy.value("k").is(200, "done");
}

#[test]
fn a_wait_ends_with_the_next_durable_entry_and_blocks_nothing() {
    let scratch = Scratch::new("state-wait");
    let proxy = with_carts(&scratch);
    let (_client, waiter) = proxy.call("GET /c/other", "");
    let wait =
        |more: &str| waiter.begin("GET", &format!("/wait?kind=cart&key=ann&log=l{more}"), b"");
    let append = |text: &str, status| {
        let (mut client, mut handler) = proxy.call("POST /carts/ann", "");
        let appended = handler.begin("POST", "/logs/l", text.as_bytes()).read();
        handler.respond(status, "");
        client.read().is(status, "");
        appended.header("funk-id").unwrap().to_owned()
    };
    let mut first = wait("");
    waiter.put("its own transaction continues").is(204, "");
    append("discarded", 400);
    let id = append("one", 200);
    first.read().is(200, r#""text":"one""#);
    let after = format!("&after={id}");
    wait(&format!("{after}&timeout=0.05")).read().is(200, "[]");
    let mut second = wait(&after);
    append("two", 200);
    let second = second.read();
    second.is(200, r#""text":"two""#);
    assert!(!second.text().contains("one"));
    for wrong in ["&after=x", "&timeout=61", "&from=1"] {
        wait(wrong).read().is(400, "");
    }
}

#[test]
fn calls_cross_nodes_take_effect_once_and_fail_in_a_cycle() {
    let scratch = Scratch::new("state-calls");
    let [(here, own), (there, other)] = pair_with(&scratch, ["", ""]);
    let (_client, origin) = here.call(&format!("POST /c/{own}"), "");
    let url = origin.request.header("funk-state").unwrap();
    let (address, token) = url["http://".len()..].split_once('/').unwrap();
    let target = format!("POST /{token}/call?kind=cart&key={other}");
    let once = || send(address, &target, super::KEY, b"question");
    let (mut first, mut callee) = (once(), there.next("POST /.funk"));
    let headers = ["funk-caller", "funk-kind", "funk-value", "funk-held"];
    assert_eq!(
        headers.map(|name| callee.request.header(name)),
        [Some("call"), Some("cart"), Some("none"), None]
    );
    assert_eq!(callee.request.text(), "question");
    callee.put("stored").is(204, "");
    succeed(&mut callee, "reply");
    first.read().is(200, "reply");
    once().read().is(200, "reply");

    let (mut outer, mut a) = (call(&origin, &own), here.next("POST /.funk"));
    call(&a, &own).read().is(508, "cycle");
    let (mut inner, mut b) = (call(&a, &other), there.next("POST /.funk"));
    b.state("GET", "").is(200, "stored");
    call(&b, &own).read().is(508, "cycle");
    b.respond(409, "rejected");
    inner.read().is(409, "rejected");
    succeed(&mut a, "done");
    outer.read().is(200, "done");
    // The calls that have failed are ahead of this one in the lock's queue, and do not run.
    let _last = origin.begin("POST", &format!("/call?kind=cart&key={own}"), b"last");
    assert_eq!(here.next("POST /.funk").request.text(), "last");
}
