//! Rule E28 behind the proxy: the calls of a program that runs again.

use funk_harness::Signal;

use super::KEY;
use super::handlers::{request, succeed, with_carts};
use super::leaving::pair_with;
use super::puppet::{Handler, Peer, Puppet, send, send_to};
use crate::common::Scratch;

/// Calls as the SDKs do, with a key of this run for the case that none can be derived.
fn call(caller: &Handler, key: &str, headers: &str, body: &str) -> Peer {
    let headers = format!(
        "funk-derive: true\r\nIdempotency-Key: {}\r\n{headers}",
        caller.url("")
    );
    let url = caller.url(&format!("/call?kind=wallet&key={key}"));
    send_to("POST", &url, &headers, body.as_bytes())
}

/// The call must reach its handler, which writes.
fn takes_effect(owner: &Puppet, mut call: Peer, reply: &str) {
    let mut callee = owner.next("POST /.funk");
    callee.put(reply).is(204, "");
    succeed(&mut callee, reply);
    call.read().is(200, reply);
}

#[test]
fn e28_a_request_that_runs_again_on_the_next_owner_gets_the_replies_of_its_calls() {
    let scratch = Scratch::new("state-calls-crash");
    let [(staying, wallet), (dying, order)] = pair_with(&scratch, ["", ""]);
    let post = format!("POST /c/{order}");
    let mut client = send(&staying.http, &post, KEY, b"");
    let first = dying.next(&post);
    for reply in ["one", "two"] {
        takes_effect(&staying, call(&first, &wallet, "", "pay 10"), reply);
    }
    let note = |time| format!(r#"{{"type": "Note", "data": {time}}}"#);
    takes_effect(&staying, call(&first, &wallet, "", &note(1)), "noted");
    // Rule E6b: neither request reaches the other program, although their responses are lost.
    let committed = ["PUT", "DELETE"].map(|method| {
        let request = format!("{method} /c/{order}");
        let (client, handler) = (send(&staying.http, &request, "", b""), dying.next(&request));
        handler.put(method).is(204, "");
        handler.state("POST", "/commit").is(204, "");
        (client, handler)
    });
    dying.node.signal(Signal::KILL);
    for (mut client, _) in committed {
        client.read().is(409, "has taken effect");
    }
    let mut second = staying.next(&post);
    call(&second, &wallet, "", &note(2))
        .read()
        .is(422, "this call differs");
    takes_effect(
        &staying,
        call(&second, &wallet, "", r#"{"type": "Other"}"#),
        "other",
    );
    for reply in ["one", "two"] {
        call(&second, &wallet, "", "pay 10").read().is(200, reply);
    }
    takes_effect(&staying, call(&second, &wallet, "", "pay 10"), "three");
    second.respond(200, "");
    client.read().is(200, "");
    for headers in ["", "", "Idempotency-Key: k2\r\n"] {
        let (_client, next) = staying.call(&post, headers);
        takes_effect(&staying, call(&next, &wallet, "", "pay 10"), "new");
    }
}

#[test]
fn e28_each_message_firing_and_step_calls_once_through_its_failures() {
    let scratch = Scratch::new("state-calls-causes");
    let proxy = with_carts(&scratch);
    let causes = [
        ("POST", "/send?kind=cart&key=ann"),
        ("PUT", "/timers/t?at=1"),
        ("PUT", "/jobs/j"),
    ];
    for (method, cause) in causes.repeat(2) {
        request(&proxy, "/carts/ann", |handler| {
            handler.state(method, cause).is(204, "")
        })
        .is(200, "");
        let pay = |caller: &Handler| {
            let begin = |_| format!("funk-step: {}\r\n", caller.state("POST", "/steps/s").text());
            let step = caller.request.header("funk-job").map(begin);
            call(caller, "w", &step.unwrap_or_default(), "pay")
        };
        let mut failing = proxy.next("POST /.funk");
        takes_effect(&proxy, pay(&failing), cause);
        failing.respond(500, "x");
        let mut retry = proxy.next("POST /.funk");
        pay(&retry).read().is(200, cause);
        if cause == "/jobs/j" {
            // The step begins once more in the same attempt.
            pay(&retry).read().is(200, cause);
            call(&retry, "w", "funk-step: 1\r\n", "")
                .read()
                .is(400, "funk-step");
        }
        // So that the next request waits for this commit.
        retry.put("done").is(204, "");
        succeed(&mut retry, "");
    }
}

#[test]
fn e28_a_call_that_reads_or_fails_runs_again_and_its_own_status_is_marked() {
    let scratch = Scratch::new("state-calls-statuses");
    let proxy = with_carts(&scratch);
    for status in [200, 503, 502, 410, 200] {
        let (mut client, mut caller) = proxy.call("POST /carts/ann", KEY);
        let (mut pending, mut callee) = (call(&caller, "w", "", "ask"), proxy.next("POST /.funk"));
        let cycle = call(&callee, "w", "", "").read();
        assert_eq!((cycle.status(), cycle.header("funk-handled")), (508, None));
        match status {
            200 => succeed(&mut callee, "own"),
            _ => callee.respond(status, "own"),
        }
        let response = pending.read();
        response.is(status, "own");
        assert_eq!(response.header("funk-handled"), Some("true"));
        caller.respond(409, "");
        client.read().is(409, "");
    }
}

#[test]
fn e28_the_reply_of_a_call_is_replayed_only_for_the_caller_of_its_request() {
    let scratch = Scratch::new("state-calls-callers");
    let proxy = with_carts(&scratch);
    let run_as = |user: &str, calls: &dyn Fn(&Handler)| {
        let headers = format!("{KEY}X-User: {user}\r\n");
        let (mut client, mut caller) = proxy.call("POST /carts/ann", &headers);
        calls(&caller);
        caller.respond(409, "");
        client.read().is(409, "");
    };
    run_as("ann", &|caller: &Handler| {
        takes_effect(&proxy, call(caller, "w", "", "pay"), "paid");

        // A receipt that names no caller, as an earlier release has stored it.
        let mut failing = call(caller, "w", "", "old");
        let mut callee = proxy.next("POST /.funk");
        let key = callee.request.header("idempotency-key").unwrap();
        let headers = format!("Idempotency-Key: {key}\r\n");
        callee.respond(500, "x");
        failing.read().is(500, "x");
        let url = caller.url("/call?kind=wallet&key=w");
        takes_effect(&proxy, send_to("POST", &url, &headers, b"old"), "earlier");
    });
    run_as("bob", &|caller: &Handler| {
        let mut refused = call(caller, "w", "", "pay");
        refused.read().is(422, "other credentials");
    });
    run_as("ann", &|caller: &Handler| {
        call(caller, "w", "", "pay").read().is(200, "paid");
        call(caller, "w", "", "old").read().is(200, "earlier");
    });
}

#[test]
fn e28_a_route_without_a_key_calls_once_for_its_idempotency_key_and_its_caller() {
    let scratch = Scratch::new("state-calls-route");
    let file = scratch.join("url");
    let proxy = Puppet::alone(&scratch, &format!("--state log --state-url-file {file}"));
    proxy.store("w", "");
    let url = std::fs::read_to_string(&file).unwrap() + "/call?kind=wallet&key=w";
    let call = |cause: &str, body: &str| {
        let headers = format!("funk-derive: true\r\nfunk-cause: {cause}\r\n");
        send_to("POST", &url, &headers, body.as_bytes())
    };
    let begin = |user: &str| {
        let (client, handler) = proxy.call("POST /pay", &format!("{KEY}X-User: {user}\r\n"));
        let cause = handler.request.header("funk-cause").unwrap().to_owned();
        (client, handler, cause)
    };
    let (mut client, handler, cause) = begin("ann");
    for body in ["a", "b"] {
        takes_effect(&proxy, call(&cause, body), body);
    }
    // The proxy does not repeat it by itself.
    drop(handler);
    client.read().is(502, "");

    let (_client, _handler, cause) = begin("ann");
    for body in ["b", "a"] {
        call(&cause, body).read().is(200, body);
    }
    takes_effect(&proxy, call(&cause, "c"), "c");

    let (_client, _handler, cause) = begin("bob");
    call(&cause, "a").read().is(422, "same headers");
    call("0-0", "a").read().is(410, "restarted");
}
