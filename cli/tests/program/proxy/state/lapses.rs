//! Pauses of the proxy, and expiries of a key, while the program works.

use std::thread::sleep;

use funk_harness::Signal;

use super::KEY;
use super::puppet::Puppet;
use crate::common::{Scratch, until};

/// Lets the lease of a lone node expire.
pub(super) fn pause(proxy: &Puppet) {
    proxy.node.signal(Signal::STOP);
    sleep(funk::Timing::lan().lease * 2);
    proxy.node.signal(Signal::CONT);
}

#[test]
fn s6b_requests_timers_and_jobs_keep_their_transactions_through_pauses() {
    let scratch = Scratch::new("state-lapses");
    // The default's times, but fixed: it would adapt to the first pause, and the second would expire no lease.
    let flags = "--state log --timer /fired --job /job --timing lan";
    let proxy = Puppet::alone(&scratch, flags);
    proxy.set_timer("timer", "t?at=1");
    let timer = proxy.next("POST /fired");
    let (mut client, mut starter) = proxy.call("POST /c/job", "");
    starter.state("PUT", "/jobs/j").is(204, "");
    starter.respond(200, "");
    client.read().is(200, "");
    let job = proxy.next("POST /job");
    let (plain, first) = proxy.call("POST /c/plain", "");
    let (keyed, second) = proxy.call("POST /c/keyed", KEY);
    let mut handlers = [timer, job, first, second];
    for value in ["begun", "done"] {
        for handler in &handlers {
            handler.put(value).is(204, "");
        }
        pause(&proxy);
    }
    proxy.node.logs(&["the lease expired"]);
    handlers
        .iter_mut()
        .for_each(|handler| handler.respond(200, ""));
    for mut client in [plain, keyed] {
        client.read().is(200, "");
    }
    // A second attempt would arrive in place of one of these requests.
    for key in ["timer", "job", "plain", "keyed"] {
        proxy.value(key).is(200, "done");
    }
}

#[test]
fn s6b_a_request_without_state_outlasts_a_pause() {
    let scratch = Scratch::new("stateless-lapse");
    let proxy = Puppet::alone(&scratch, "");
    let (mut client, mut handler) = proxy.call("POST /c/ann", "");
    pause(&proxy);
    proxy.node.logs(&["the lease expired"]);
    handler.respond(200, "late");
    client.read().is(200, "late");
}

#[test]
fn e15a_a_request_across_an_expiry_succeeds_or_learns_why_not() {
    let scratch = Scratch::new("state-expiry");
    let proxy = Puppet::alone(&scratch, "--state log");
    let lock_expiring = |request, headers| {
        let (client, handler) = proxy.call(request, headers);
        handler.put("old").is(204, "");
        handler.state("PUT", "/expiry?after=2").is(204, "");
        (client, handler)
    };
    let [mut unseen, mut seen, mut keyed] = [
        ("POST /c/unseen", ""),
        ("POST /c/seen", ""),
        ("POST /c/keyed", KEY),
    ]
    .map(|(request, headers)| {
        let (mut client, mut handler) = lock_expiring(request, "");
        handler.respond(200, "");
        client.read().is(200, "");
        let (client, handler) = proxy.call(request, headers);
        handler.state("GET", "").is(200, "old");
        handler.put("new").is(204, "");
        (client, handler)
    });
    for (_, handler) in [&seen, &keyed] {
        until(
            || handler.state("GET", "/snapshot").status(),
            |status| *status == 404,
        );
    }
    for (_, handler) in [&mut unseen, &mut seen, &mut keyed] {
        handler.respond(200, "first");
    }
    unseen.0.read().is(200, "first");
    seen.0.read().is(409, "expired");
    let mut again = proxy.next("POST /c/keyed");
    again.state("GET", "").is(404, "");
    again.respond(200, "second");
    keyed.0.read().is(200, "second");
}
