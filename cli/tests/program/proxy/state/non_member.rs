//! A gateway: a proxy that is no member and has no program.

use super::collections::{change, respond_with};
use super::puppet::{Puppet, send};
use crate::common::{Node, Scratch, until};

/// A member, a gateway that is ready, and the gateway's address for clients.
fn start(scratch: &Scratch) -> (Puppet, Node, String) {
    let mut member = Puppet::alone(scratch, "--state log --timer /timer");
    member.node.operational();
    let flags = format!(
        "--name gateway --non-member --listen 127.0.0.1:0 --join {} --key path:1 --node-http 0 --node-http-host test",
        member.node.addr
    );
    let (mut gateway, http) = scratch.proxy(&flags);
    let probes = gateway.address("serves_health");
    for probe in ["GET /readyz", "GET /settledz"] {
        until(
            || send(&probes, probe, "", b"").read(),
            |response| response.status() == 200,
        );
    }
    (member, gateway, http)
}

#[test]
fn a_gateway_becomes_ready_and_forwards_requests_with_and_without_a_key() {
    let scratch = Scratch::new("non-member");
    let (member, _gateway, http) = start(&scratch);
    let mut client = send(&http, "POST /c/ann", "", b"");
    let mut handler = member.next("POST /c/ann");
    change(&handler, &["POST /logs/l first"]);
    respond_with(&mut handler, 200, "funk-follow: l");
    client.read_to("data: first\n\n").unwrap();

    for (request, has_key) in [("POST /about", false), ("POST /c/funk.keyless.0", true)] {
        let mut client = send(&http, request, "funk-kind: ?\r\n", b"body");
        let mut handler = member.next(request);
        for name in ["funk-key", "funk-state", "funk-epoch"] {
            assert_eq!(handler.request.header(name).is_some(), has_key, "{name}");
        }
        assert_eq!(handler.request.header("funk-kind"), None);
        handler.respond(200, &handler.request.text());
        client.read().is(200, "body");
    }
    send(&http, "POST /timer", "", b"")
        .read()
        .is(403, "reserved");
}

#[test]
fn the_status_of_any_node_shows_that_work_fails_on_another() {
    let scratch = Scratch::new("status-of-others");
    let (member, gateway, _) = start(&scratch);
    member.set_timer("ann", "remind?after=0");
    let fail = || {
        for mut handler in member.requests.try_iter() {
            handler.peer.write(
                "HTTP/1.0 500 X\r\nContent-Type: text/plain\r\n\r\nbroken\x1b[2J\u{9b}\nforged",
            );
        }
    };
    let run = |command: &[&str]| {
        scratch.funk(&[command, &["--connect", &gateway.addr.to_string()]].concat())
    };
    until(
        || {
            fail();
            run(&["status"]).out
        },
        |table| table.contains("warning   on n1: timers fail"),
    );
    for command in [
        &["status"][..],
        &["status", "--json", "--all"],
        &["state", "timers"],
        &["ctl", "diag", "--out", "-"],
    ] {
        fail();
        let text = run(command).out;
        assert_eq!(text.contains("broken"), command[0] == "state", "{text}");
        assert!(
            !text.contains(['\x1b', '\u{9b}']) && !text.contains("\nforged"),
            "{text:?}"
        );
    }
}
