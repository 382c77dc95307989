//! Timers: their order, their limits, and what they block.

use super::EARLY_HEAD;
use super::puppet::{Puppet, send};
use super::waiting::only_this_key_passes;
use crate::common::Scratch;

const TIMERS: &str = "--state log --timer /fired";

#[test]
fn timers_are_posted_until_they_succeed() {
    let scratch = Scratch::new("state-timers");
    let proxy = Puppet::alone(&scratch, "--state log --timer /fired");
    send(&proxy.http, "POST /fired", "", b"")
        .read()
        .is(403, "reserved");
    let (mut client, mut handler) = proxy.call("POST /c/a%20b", "");
    for timer in ["cancelled?at=1", "far?at=9000000000.5", "soon?after=0.01"] {
        handler
            .state("PUT", &format!("/timers/{timer}"))
            .is(204, "");
    }
    handler.state("DELETE", "/timers/cancelled").is(204, "");
    handler.respond(200, "");
    client.read().is(200, "");

    let mut failing = proxy.next("POST /fired");
    failing.put("discarded").is(204, "");
    failing.respond(301, "");
    let mut crashing = proxy.next("POST /fired");
    crashing.peer.write(EARLY_HEAD);
    proxy.value("bob");
    crashing.put("discarded too").is(204, "");
    drop(crashing);
    let mut timer = proxy.next("POST /fired");
    let names = ["funk-timer", "funk-key"].map(|name| timer.request.header(name));
    assert_eq!(names, [Some("soon"), Some("a%20b")]);
    assert!(timer.request.header("funk-epoch").is_some());
    failing.state("GET", "").is(410, "");
    timer.state("GET", "").is(404, "");
    timer.put("fired");
    timer.respond(200, "");

    let (_client, handler) = proxy.call("GET /c/a%20b", "");
    handler.state("GET", "").is(200, "fired");
    handler.state("GET", "/timers/soon").is(404, "");
    handler
        .state("GET", "/timers/far")
        .is(200, "9000000000.500");
    handler
        .state("PUT", "/timers/far?in=3")
        .is(400, "?after=SECONDS");
}

#[test]
fn timers_are_limited_but_one_that_is_due_precedes_a_request() {
    let scratch = Scratch::new("state-timer-limit");
    let proxy = Puppet::alone(&scratch, &format!("{TIMERS} --timer-concurrency 1"));
    proxy.set_timer("slow", "t?at=1");
    let mut slow = proxy.next("POST /fired");
    proxy.set_timer("queued", "t?at=2");
    proxy.set_timer("session", "t?at=3");
    only_this_key_passes(&proxy, "bob");

    let _client = send(&proxy.http, "POST /c/session", "", b"");
    let mut expiry = proxy.next("POST /fired");
    assert_eq!(expiry.request.header("funk-key"), Some("session"));
    only_this_key_passes(&proxy, "bob");
    expiry.put("expired").is(204, "");
    expiry.respond(200, "");
    proxy
        .next("POST /c/session")
        .state("GET", "")
        .is(200, "expired");

    slow.respond(200, "");
    assert_eq!(
        proxy.next("POST /fired").request.header("funk-key"),
        Some("queued")
    );
}

#[test]
fn a_timer_that_is_moved_on_its_way_to_the_program_has_no_effect() {
    let scratch = Scratch::new("state-timer-moved");
    let proxy = Puppet::alone(&scratch, TIMERS);
    let (mut client, mut earlier) = proxy.call("POST /c/ann", "");
    proxy.set_timer("ann", "t?at=1");
    let mut timer = proxy.next("POST /fired");
    earlier.state("PUT", "/timers/t?at=9000000000").is(204, "");
    earlier.respond(200, "");
    client.read().is(200, "");
    timer.put("expired").is(409, "cancelled or moved");
    timer.respond(200, "");
    let (_client, later) = proxy.call("GET /c/ann", "");
    later.state("GET", "").is(404, "");
    later.state("GET", "/timers/t").is(200, "9000000000.000");
    assert!(!proxy.node.log().contains("a timer failed"));
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn timers_that_hang_yield_to_others() {
    // More than a node starts at once.
    const KEYS: usize = 260;
    let scratch = Scratch::new("state-timers-hang");
    let proxy = Puppet::alone(&scratch, &format!("{TIMERS} --hang-timeout 3600"));
    let mut hanging = Vec::new();
    // In groups, which share their commits.
    while hanging.len() < KEYS {
        let mut requests: [_; 20] =
            std::array::from_fn(|n| proxy.call(&format!("POST /c/{}", hanging.len() + n), ""));
        for (_, handler) in &mut requests {
            handler.state("PUT", "/timers/t?at=1").is(204, "");
            handler.respond(200, "");
        }
        hanging.extend(requests.iter().map(|_| proxy.next("POST /fired")));
    }
    // The last did not have to wait for the timeout of the first.
    hanging[0].state("GET", "").is(404, "");
}

#[test]
fn timers_that_call_each_others_keys_are_released_by_a_failure() {
    let scratch = Scratch::new("state-timer-cycle");
    let proxy = Puppet::alone(&scratch, TIMERS);
    let [mut ann, mut bob] = ["ann", "bob"].map(|key| {
        proxy.set_timer(key, "outbox?at=1");
        proxy.next("POST /fired")
    });
    let [mut to_ann, mut to_bob] =
        ["ann", "bob"].map(|key| send(&proxy.http, &format!("POST /c/{key}"), "", b""));
    only_this_key_passes(&proxy, "eve");
    // Ann's call times out. Her retry does not block Bob's call again, whichever reaches the program first.
    to_bob.close();
    to_bob.closed();
    ann.respond(504, "");
    let mut arrived = [proxy.next("POST /"), proxy.next("POST /")];
    arrived.sort_by_key(|handler| handler.request.header("funk-timer").is_some());
    let [mut message, mut retry] = arrived;
    message.put("from bob").is(204, "");
    message.respond(200, "");
    to_ann.read().is(200, "");
    bob.respond(200, "");
    proxy.store("bob", "from ann");
    retry.state("GET", "").is(200, "from bob");
    retry.respond(200, "");
}

#[test]
fn a_repeating_timer_is_posted_with_its_attempt_until_it_is_cancelled() {
    let scratch = Scratch::new("state-timer-repeats");
    let proxy = Puppet::alone(&scratch, TIMERS);
    proxy.set_timer("ann", "t?every=0.05");
    for (attempt, status) in [("1", 200), ("1", 500), ("2", 500), ("3", 200)] {
        let mut timer = proxy.next("POST /fired");
        assert_eq!(timer.request.header("funk-attempt"), Some(attempt));
        timer.respond(status, "");
    }
    let mut timer = proxy.next("POST /fired");
    timer.state("GET", "/timers/t").is(200, "");
    timer.state("DELETE", "/timers/t").is(204, "");
    timer.respond(200, "");

    let (_client, handler) = proxy.call("POST /c/ann", "");
    assert_eq!(handler.request.header("funk-attempt"), None);
    handler.state("GET", "/timers/t").is(404, "");
    let due = |query: &str| {
        handler
            .state("PUT", &format!("/timers/t?{query}"))
            .is(204, "");
        let seconds = handler.state("GET", "/timers/t").text();
        seconds.trim().parse::<f64>().unwrap()
    };
    assert_eq!(due("every=3600"), due("every=3600.0"));
    assert_eq!(due("cron=30+9+*+*+*") % 86_400.0, 9.5 * 3_600.0);
    let kolkata = due("zone=Asia%2FKolkata&cron=30%209%20*%20*%20MON-FRI");
    assert_eq!(kolkata % 86_400.0, 4.0 * 3_600.0);
}

#[test]
fn a_wrong_repetition_is_rejected_with_its_reason() {
    let scratch = Scratch::new("state-timer-wrong");
    let proxy = Puppet::alone(&scratch, TIMERS);
    for (query, reason) in [
        ("every=0", "at least 10ms"),
        ("every=soon", "?every=SECONDS"),
        ("every=1&after=1", "?every=SECONDS"),
        ("every=1&zone=UTC", "?every=SECONDS"),
        ("cron=daily", "cannot be read"),
        ("cron=0+0+30+2+*", "matches no time"),
        ("cron=@daily&zone=Berlin", "no time zone"),
    ] {
        let (mut client, mut handler) = proxy.call("POST /c/ann", "");
        let response = handler.state("PUT", &format!("/timers/t?{query}"));
        response.is(400, reason);
        handler.respond(200, "");
        assert_ne!(client.read().status(), 200);
    }
}

#[test]
fn a_message_is_posted_with_its_attempt() {
    let scratch = Scratch::new("state-message-attempt");
    let proxy = Puppet::alone(&scratch, "--state log --inbox /inbox");
    let (mut client, mut handler) = proxy.call("POST /c/ann", "");
    for _ in 0..2 {
        handler.state("POST", "/send?key=bob").is(204, "");
    }
    handler.respond(200, "");
    client.read().is(200, "");
    for (attempt, status) in [("1", 500), ("2", 200), ("1", 200)] {
        let mut message = proxy.next("POST /inbox");
        assert_eq!(message.request.header("funk-attempt"), Some(attempt));
        message.respond(status, "");
    }
}
