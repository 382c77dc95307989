//! What a job does outside its steps (rules W23, W25, W26 and W33).

use super::collections::{change, request};
use super::puppet::{Handler, Puppet, send_to};
use super::steps::attempt;
use crate::common::Scratch;

fn running_job(scratch: &Scratch) -> (Puppet, Handler) {
    let proxy = Puppet::alone(scratch, "--state log --job /job");
    let start = [
        "PUT  0",
        "PUT /maps/m/a 0",
        "PUT /jobs/a?attempts=1&backoff=0.01",
    ];
    request(&proxy, "k", &start, 200);
    let job = attempt(&proxy, "1", None);
    (proxy, job)
}

#[test]
fn w23_changes_before_a_stored_step_or_wait_are_discarded() {
    let scratch = Scratch::new("state-positions");
    let (proxy, mut job) = running_job(&scratch);
    change(
        &job,
        &["POST /logs/l one", "POST /commit", "POST /logs/l two"],
    );
    job.state("POST", "/steps/pack").is(201, "");
    change(&job, &["PUT /steps/pack done", "POST /logs/l three"]);
    job.state("POST", "/sleeps/nap?after=0.2").is(202, "");
    job.respond(200, "");

    let job = attempt(&proxy, "1", None);
    change(
        &job,
        &["POST /logs/l one", "POST /commit", "POST /logs/l two"],
    );
    job.state("POST", "/steps/pack").is(200, "done");
    change(&job, &["POST /logs/l three", "POST /sleeps/nap?after=0.2"]);
    change(&job, &["POST /logs/l four", "POST /commit"]);
    let log = job.state("GET", "/logs/l").text();
    for entry in ["one", "two", "three", "four"] {
        assert_eq!(log.matches(&format!("\"{entry}\"")).count(), 1, "{log}");
    }
}

#[test]
fn w25_a_job_stops_rather_than_overwrite_a_change() {
    let scratch = Scratch::new("state-overwrites");
    let (proxy, mut job) = running_job(&scratch);
    for (round, (path, is_in_try)) in [("", false), ("/maps/m/a", false), ("", true)]
        .into_iter()
        .enumerate()
    {
        job.state("GET", path).is(200, "");
        let begun = job.state("POST", "/steps/pack?errors=true&tries=true");
        begun.is(201, "");
        request(&proxy, "k", &[&format!("PUT {path} new-{round}")], 200);
        let header = match is_in_try {
            true => format!("funk-step: {}\r\n", &begun.text()[..32]),
            false => String::new(),
        };
        let written = send_to("PUT", &job.url(path), &header, b"old").read();
        written.is(409, "has changed since the job read it");
        // A program that ignores the error cannot end the job, and uses up no attempt.
        job.state("POST", "/rollback").is(204, "");
        job.respond(200, "");
        job = attempt(&proxy, "1", None);
    }
    // After a new read, its own writes are no conflict.
    job.state("GET", "").is(200, "0");
    job.state("POST", "/steps/pack").is(201, "");
    job.state("GET", "").is(200, "new-2");
    change(
        &job,
        &[
            "POST /commit",
            "PUT  a",
            "POST /commit",
            "PUT  b",
            "POST /commit",
        ],
    );
    proxy.value("k").is(200, "b");
}

#[test]
fn w23_a_change_that_first_comes_with_the_retry_of_a_parallel_step_is_committed_once() {
    let scratch = Scratch::new("state-positions-parallel");
    let proxy = Puppet::alone(&scratch, "--state log --job /job");
    request(&proxy, "k", &["PUT /jobs/a?backoff=0.01"], 200);
    for (number, value) in [("1", None), ("2", Some("once")), ("3", Some("twice"))] {
        let mut job = attempt(&proxy, number, None);
        if let Some(value) = value {
            job.put(value).is(204, "");
        }
        for step in ["/steps/a?errors=true", "/steps/b?errors=true"] {
            job.state("POST", step).is(201, "");
        }
        job.respond(500, "");
    }
    proxy.value("k").is(200, "once");
}

#[test]
fn w26_a_new_step_stops_only_a_program_that_would_report_a_higher_version() {
    let scratch = Scratch::new("state-positions-versions");
    let proxy = Puppet::alone(&scratch, "--state log --job /job");
    for (key, seen, status) in [("old", "", 201), ("new", "&seen=0", 409)] {
        request(&proxy, key, &["PUT /jobs/a?backoff=0.01"], 200);
        let step = |name| format!("/steps/{name}?errors=true{seen}");
        let mut job = attempt(&proxy, "1", None);
        job.state("POST", &step("charge")).is(201, "");
        job.respond(500, "");
        let mut job = attempt(&proxy, "2", None);
        job.state("POST", &step("inserted")).is(status, "");
        job.respond(200, "");
    }
}

#[test]
fn w33_changes_beside_a_pending_wait_take_effect_once() {
    const WAIT: &str = "/waits/go?poll=true&seen=0";
    let scratch = Scratch::new("state-positions-flushes");
    let (proxy, mut job) = running_job(&scratch);
    job.state("POST", WAIT).is(205, "");
    change(&job, &["POST /logs/l one"]);
    job.state("POST", "/suspend").is(202, "");
    job.respond(200, "");
    request(&proxy, "k", &["PUT /jobs/a/signals/go 1"], 200);

    let replay = || {
        let job = attempt(&proxy, "1", None);
        job.state("POST", WAIT).is(200, "1");
        change(&job, &["POST /logs/l one"]);
        job
    };
    for mixed in ["/flush", "/commit", "/steps/ship?errors=true&seen=0"] {
        let mut job = replay();
        change(&job, &["POST /logs/l two"]);
        job.state("POST", mixed).is(409, "together with others");
        job.respond(200, "");
    }
    let job = replay();
    change(&job, &["POST /flush", "POST /logs/l two", "POST /commit"]);
    let log = job.state("GET", "/logs/l").text();
    for entry in ["one", "two"] {
        assert_eq!(log.matches(&format!("\"{entry}\"")).count(), 1, "{log}");
    }
}
