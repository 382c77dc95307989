//! The steps, waits and retries of jobs in the state protocol, and `funk state jobs`.

use super::collections::{change, request, respond_with};
use super::indexes::with_metrics;
use super::postgres_server::Postgres;
use super::puppet::{Handler, Puppet};
use crate::common::{Ran, Scratch, until};

pub(super) fn state(scratch: &Scratch, proxy: &Puppet, arguments: &str) -> Ran {
    let arguments = format!("state {arguments} --connect {}", proxy.node.addr);
    scratch.funk(&Vec::from_iter(arguments.split(' ')))
}

#[track_caller]
pub(super) fn attempt(proxy: &Puppet, number: &str, failure: Option<&str>) -> Handler {
    let job = proxy.next("POST /job");
    assert_eq!(job.request.header("funk-attempt"), Some(number));
    assert_eq!(job.request.header("funk-failure"), failure);
    job
}

fn an_order_is_fulfilled(scratch: &Scratch, store: &str) {
    let arguments = format!(
        "--state {store} --job /job --data-dir {}",
        scratch.join("n1")
    );
    let proxy = Puppet::alone(scratch, &arguments);
    request(&proxy, "k", &["PUT /jobs/order"], 200);
    let job = attempt(&proxy, "1", None);
    let id = job.state("POST", "/steps/reserve");
    id.is(201, "");
    // A step holds no lock.
    proxy.value("k").is(404, "");
    let jobs = |proxy: &Puppet| state(scratch, proxy, "jobs proxy k").succeeds().to_owned();
    assert_eq!(
        jobs(&proxy),
        "proxy k \"order\" runs the step \"reserve\"\n"
    );
    drop(proxy);

    let proxy = Puppet::alone(scratch, &arguments);
    let mut job = attempt(&proxy, "2", None);
    job.state("POST", "/steps/reserve").is(201, &id.text());
    change(&job, &["PUT  reserved", "PUT /steps/reserve hold"]);
    proxy.value("k").is(200, "reserved");
    job.state("POST", "/waits/payment").is(202, "");
    job.respond(200, "");
    let waits = "proxy k \"order\" waits for the signal \"payment\"\n";
    until(|| jobs(&proxy), |jobs| jobs == waits);

    let (mut client, mut handler) = proxy.call("POST /c/k", "");
    change(&handler, &["PUT /jobs/order/signals/payment paid"]);
    let again = handler.state("PUT", "/jobs/order/signals/payment");
    again.is(404, "");
    handler.respond(200, "");
    client.read().is(200, "");
    for status in [202, 204] {
        let mut job = attempt(&proxy, "1", None);
        job.state("POST", "/steps/reserve").is(200, "hold");
        job.state("POST", "/waits/payment").is(200, "paid");
        job.state("POST", "/sleeps/pause?after=2").is(status, "");
        job.respond(200, "");
    }
    until(|| jobs(&proxy), String::is_empty);
    let line = state(scratch, &proxy, "get proxy k").json().remove(0);
    assert!(line["jobs"].is_null() && line["maps"].is_null(), "{line}");
}

#[test]
fn steps_and_waits_continue_after_a_crash() {
    an_order_is_fulfilled(&Scratch::new("state-steps"), "log");
}

#[test]
fn steps_and_waits_continue_after_a_crash_with_postgres() {
    let (Some(mut postgres), scratch) = (Postgres::create(), Scratch::new("state-steps-pg")) else {
        return;
    };
    postgres.start(&[]);
    an_order_is_fulfilled(&scratch, &postgres.url());
}

#[test]
fn steps_that_fail_for_good_are_posted_with_the_reason() {
    let scratch = Scratch::new("state-steps-fail");
    let proxy = Puppet::alone(&scratch, "--state log --job /job");
    request(&proxy, "k", &["PUT /jobs/a?attempts=2&backoff=0.01"], 200);
    attempt(&proxy, "1", None).respond(500, "");
    // The program cannot pass its failure off as the proxy's.
    respond_with(&mut attempt(&proxy, "2", None), 503, "funk-executed: no");
    let reason = "POST%20%2Fjob%20failed%20with%20503%20Service%20Unavailable";
    let mut job = attempt(&proxy, "1", Some(reason));
    change(&job, &["PUT /jobs/b"]);
    job.respond(200, "");

    let mut job = attempt(&proxy, "1", None);
    let steps = [
        "PUT /steps/reserve hold",
        "PUT  lost",
        "POST /fail no stock",
    ];
    change(&job, &steps);
    job.respond(200, "");
    let mut job = attempt(&proxy, "1", Some("no%20stock"));
    job.state("GET", "/steps/reserve").is(200, "hold");
    job.state("GET", "").is(404, "");
    job.state("PUT", "/steps/reserve").is(500, "has a result");
    job.respond(500, "");
    let _hanging = attempt(&proxy, "2", Some("no%20stock"));
    let job = state(&scratch, &proxy, "jobs --json").json().remove(0);
    assert_eq!(job["failure"], "no stock");

    state(&scratch, &proxy, "retry proxy k --job b").succeeds();
    let _hanging = attempt(&proxy, "1", Some("no%20stock"));
    state(&scratch, &proxy, "cancel proxy k --job b --discard").succeeds();
    state(&scratch, &proxy, "cancel proxy k --job b --discard").fails(1, &["no such job"]);
    assert_eq!(state(&scratch, &proxy, "jobs").succeeds(), "");
}

#[test]
fn w2_steps_whose_wait_is_discarded_do_not_end_their_job() {
    let scratch = Scratch::new("state-steps-lost-wait");
    let (proxy, metrics) = with_metrics(&scratch, "--state log --job /job");
    request(&proxy, "k", &["PUT /jobs/a?attempts=1&backoff=0.01"], 200);
    for (path, status) in [("/steps/b", 409), ("/rollback", 204)] {
        let mut job = attempt(&proxy, "1", None);
        job.state("POST", "/waits/payment").is(202, "");
        job.state("POST", path).is(status, "");
        job.respond(200, "");
    }
    // A program that does not know the job uses up no attempt either.
    attempt(&proxy, "1", None).respond(501, "");
    let mut job = attempt(&proxy, "1", None);
    change(&job, &["PUT /steps/b done"]);
    job.peer
        .write("HTTP/1.1 500 X\r\ncontent-type: text/plain\r\nContent-Length: 4\r\n\r\noops");
    let reason = "POST%20%2Fjob%20failed%20with%20500%20Internal%20Server%20Error%3A%20oops";
    drop(attempt(&proxy, "1", Some(reason)));
    let _hanging = attempt(&proxy, "2", Some(reason));
    let counters = ["job_waits", "job_steps", "jobs_given_up", "job_crashes"];
    assert_eq!(counters.map(metrics), [2, 1, 1, 1]);
}

#[test]
fn steps_that_kill_their_program_count_as_crashes() {
    let scratch = Scratch::new("state-steps-crash");
    let proxy = Puppet::alone(&scratch, "--state log --job /job");
    request(&proxy, "k", &["PUT /jobs/a?backoff=0.001"], 200);
    for number in ["1", "2", "3", "4"] {
        drop(attempt(&proxy, number, None));
    }
    let jobs = || state(&scratch, &proxy, "jobs").succeeds().to_owned();
    until(jobs, |jobs| {
        jobs.contains("s left), and has failed 4 times")
    });
}

#[test]
fn operators_see_and_steer_the_limits_of_steps() {
    a_limit_is_paused_and_reset(&Scratch::new("state-limits"), "log");
}

#[test]
fn operators_see_and_steer_the_limits_of_steps_with_postgres() {
    let (Some(mut postgres), scratch) = (Postgres::create(), Scratch::new("state-limits-pg"))
    else {
        return;
    };
    postgres.start(&[]);
    a_limit_is_paused_and_reset(&scratch, &postgres.url());
}

fn a_limit_is_paused_and_reset(scratch: &Scratch, store: &str) {
    let data = scratch.join("n1");
    let proxy = Puppet::alone(
        scratch,
        &format!("--state {store} --job /job --data-dir {data}"),
    );
    let run = |arguments| state(scratch, &proxy, arguments);
    request(&proxy, "k", &["PUT /jobs/a"], 200);
    run("limits --unset mail").fails(1, &["no step has named"]);
    run("limits --set mail --concurrency 0").fails(1, &["no step has named", "--allow-unknown"]);
    run("limits --set mail --per-key 0 --allow-unknown").fails(1, &["1 to 10,000"]);
    run("limits --set mail --rate 5/0s").fails(2, &["such as 100/1m"]);
    let paused = run("limits --set mail --concurrency 0 --rate 5/s --allow-unknown");
    assert!(paused.succeeds().contains("paused by an operator"));

    let step = "/steps/send?errors=true&limit=mail&key=a%20b&concurrency=3&per_key=2";
    let mut job = attempt(&proxy, "1", None);
    job.state("POST", step).is(205, "");
    job.state("POST", "/suspend").is(202, "");
    job.respond(200, "");
    let jobs = || {
        run("jobs --state waiting --limit mail")
            .succeeds()
            .to_owned()
    };
    let text = r#""a" waits for the limit "mail" with the key "a b" in the step "send""#;
    until(jobs, |jobs| jobs.contains(text));
    run("jobs --limit other").fails(1, &["there are: mail"]);
    assert_eq!(run("jobs --limit other --allow-unknown").succeeds(), "");
    let line = r#"{"name":"mail","concurrency":0,"per_key":2,"rate":{"count":5,"period_ms":1000},"is_overridden":true,"running":0,"waiting":1,"#;
    assert!(run("limits --json").succeeds().starts_with(line));

    let reset = run("limits --unset mail --json");
    assert!(
        reset
            .succeeds()
            .contains(r#""concurrency":3,"per_key":2,"rate":null"#)
    );
    let job = attempt(&proxy, "1", None);
    // An admitted step has its place before it begins.
    assert!(
        run("limits --json")
            .succeeds()
            .contains(r#""running":1,"waiting":0"#)
    );
    job.state("POST", step).is(201, "");
    job.state("DELETE", "/steps/send/place").is(204, "");
    let limits = || run("limits --json").succeeds().to_owned();
    until(limits, |line| line.contains(r#""running":0,"waiting":0"#));
}

#[test]
fn steps_that_are_used_wrongly_are_rejected() {
    let scratch = Scratch::new("state-steps-wrong");
    let proxy = Puppet::alone(&scratch, "--state log --job /job");
    for (method, path, text) in [
        ("POST", "/steps/a", "only a job"),
        ("POST", "/sleeps/a", "?after="),
        ("POST", "/waits/a?timeout=1", "?after="),
        ("POST", "/fail", "reason"),
        ("POST", "/steps/a?limit=m", "errors=true"),
        (
            "POST",
            "/steps/a?errors=true&limit=m&concurrency=0",
            "1 to 10,000",
        ),
        (
            "POST",
            "/steps/a?errors=true&limit=m&rate=5",
            "period=SECONDS",
        ),
        ("POST", "/steps/a?errors=true&limit=m%20", "letters"),
        ("PUT", "/jobs/a?attempts=0", "at least 1"),
        ("PUT", "/jobs/a?backoff=soon", "seconds"),
        ("PUT", "/jobs/a/signal/b", "signals/NAME"),
    ] {
        let (_client, mut handler) = proxy.call("POST /c/k", "");
        handler.state(method, path).is(400, text);
        handler.respond(500, "");
    }
    request(&proxy, "k", &["PUT /jobs/a"], 200);
    let job = attempt(&proxy, "1", None);
    change(&job, &["POST /waits/a?after=0"]);
    job.state("POST", "/steps/a").is(500, "twice");
}

#[test]
fn w11_an_attempt_gets_the_outcomes_of_earlier_ones_at_once() {
    let scratch = Scratch::new("state-steps-replay");
    let proxy = Puppet::alone(&scratch, "--state log --job /job");
    let start = [
        "PUT /jobs/a?backoff=0.01",
        "POST /jobs/a/events/e one",
        "POST /jobs/a/events/e two",
    ];
    request(&proxy, "k", &start, 200);
    let mut job = attempt(&proxy, "1", None);
    assert_eq!(job.request.header("funk-replay"), None);
    change(&job, &["PUT /steps/text hold", "POST /sleeps/nap?at=0"]);
    job.begin("PUT", "/steps/bytes", &[255]).read().is(204, "");
    job.state("POST", "/steps/begun").is(201, "");
    job.state("POST", "/events/e").is(200, "one");
    job.respond(500, "");

    let job = attempt(&proxy, "2", None);
    assert_eq!(job.request.header("funk-replay"), Some("true"));
    let page = r#"{"text":[["step/text","hold"],["wait/nap",""]],"base64":[["step/bytes","/w=="]],"turns":{"step/bytes":1,"step/text":0},"more":false}"#;
    job.state("POST", "/replay").is(200, page);
    // It leaves the key unlocked.
    proxy.value("k").is(404, "");
    job.state("POST", "/replay").is(200, r#"{"text":[],"#);
    // No page has the outcome at the job's position (rule W23).
    job.state("POST", "/events/e?skip=0").is(200, "one");
    job.state("POST", "/events/e?skip=1").is(200, "two");
    job.state("POST", "/waits/w?skip=1&at=0").is(400, "skip");
}
