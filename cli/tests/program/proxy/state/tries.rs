//! Each try of a step is a transaction (rule W13), whose outcome the owner accepts and orders (rules W6, W8 and W30).

use super::collections::{change, request};
use super::puppet::{Handler, Message, Puppet, send_to};
use super::steps::attempt;
use crate::common::Scratch;

struct Try<'a> {
    job: &'a Handler,
    header: String,
}

impl<'a> Try<'a> {
    #[track_caller]
    fn begin(job: &'a Handler, step: &str, number: &str) -> Self {
        Self::begin_with(job, step, "", number)
    }

    #[track_caller]
    fn begin_with(job: &'a Handler, step: &str, parameters: &str, number: &str) -> Self {
        let path = format!("/steps/{step}?errors=true&tries=true{parameters}");
        let begun = job.state("POST", &path);
        begun.is(201, "");
        let text = begun.text();
        let (id, own) = text.split_once(' ').unwrap();
        assert_eq!(own, number);
        let header = format!("funk-step: {id}\r\n");
        Self { job, header }
    }

    fn send(&self, method: &str, below: &str, body: &str) -> Message {
        send_to(method, &self.job.url(below), &self.header, body.as_bytes()).read()
    }
}

fn running_job(scratch: &Scratch) -> (Puppet, Handler) {
    let proxy = Puppet::alone(scratch, "--state log --job /job");
    request(&proxy, "k", &["PUT  0", "PUT /jobs/a"], 200);
    let job = attempt(&proxy, "1", None);
    assert_eq!(job.request.header("funk-tries"), Some("true"));
    (proxy, job)
}

#[test]
fn w13_the_changes_of_a_try_are_committed_only_with_its_result() {
    let scratch = Scratch::new("state-tries");
    let (proxy, job) = running_job(&scratch);
    let credit = Try::begin(&job, "credit", "1");
    credit.send("PUT", "", "1").is(204, "");
    let error = r#"{"message": "down"}"#;
    assert!(credit.send("PUT", "/steps/credit/error", error).status() < 300);
    credit.send("POST", "/commit", "").is(204, "");
    proxy.value("k").is(200, "0");

    let credit = Try::begin(&job, "credit", "2");
    credit.send("PUT", "", "2").is(204, "");
    let other = Try::begin(&job, "other", "1");
    other.send("PUT", "/steps/other", "done").is(204, "");
    proxy.value("k").is(200, "0");
    credit.send("PUT", "/steps/credit", "done").is(204, "");
    proxy.value("k").is(200, "2");
}

#[test]
fn w13_a_try_cannot_commit_changes_after_an_outdated_read() {
    let scratch = Scratch::new("state-tries-outdated");
    let (proxy, job) = running_job(&scratch);
    let [first, second, reader] = ["first", "second", "reader"].map(|step| {
        let own = Try::begin(&job, step, "1");
        own.send("GET", "", "").is(200, "0");
        own
    });
    first.send("PUT", "", "first").is(204, "");
    second.send("PUT", "", "second").is(204, "");
    first.send("PUT", "/steps/first", "").is(204, "");
    second.send("PUT", "/steps/second", "").is(203, "");
    reader.send("PUT", "/steps/reader", "").is(204, "");
    proxy.value("k").is(200, "first");
}

#[test]
fn w8_the_losers_of_a_race_are_refused_and_only_the_race_has_a_turn() {
    let scratch = Scratch::new("state-tries-race");
    let (proxy, job) = running_job(&scratch);
    let sources = br#"[{"step": "a"}, {"step": "b"}, {"step": "c"}]"#;
    let race = || send_to("POST", &job.url("/races/r?poll=true"), "", sources).read();
    race().is(205, "");
    let [a, b] = ["a", "b"].map(|step| Try::begin_with(&job, step, "&race=r", "1"));
    a.send("PUT", "", "a").is(204, "");
    let won = b.send("PUT", "/steps/b", "");
    assert_eq!((won.status(), won.header("funk-turn")), (204, None));
    a.send("PUT", "/steps/a", "").is(206, "");
    job.state("POST", "/steps/c?errors=true&race=r").is(206, "");
    proxy.value("k").is(200, "0");

    let decided = race();
    assert!(decided.text().contains(r#""name":"b""#));
    assert_eq!(decided.header("funk-turn"), Some("0"));
    let again = Try::begin(&job, "a", "1").send("PUT", "/steps/a", "");
    assert_eq!(again.header("funk-turn"), Some("1"));
}

#[test]
fn w6_a_commit_acts_on_an_error_unless_the_program_does_not_say_what_it_has_seen() {
    let scratch = Scratch::new("state-tries-acts");
    let (proxy, mut job) = running_job(&scratch);
    let fail = |job: &mut Handler, parameters, number| {
        let ship = Try::begin_with(job, "ship", parameters, number);
        ship.send("PUT", "/steps/ship/error", "down").is(204, "");
        let refund = format!("PUT  refund-{number}");
        change(job, &[&refund, "POST /commit", "DELETE /steps/ship/error"]);
        job.respond(500, "");
    };
    fail(&mut job, "", "1");
    fail(&mut attempt(&proxy, "2", None), "&seen=0", "2");
    let handler = proxy.next("POST /job");
    let reason = handler.request.header("funk-failure").unwrap();
    assert!(reason.contains("acting"), "{reason}");
}

#[test]
fn w30_errors_without_turns_are_ordered_by_the_times_of_a_released_sdk() {
    let scratch = Scratch::new("state-tries-times");
    let (proxy, mut job) = running_job(&scratch);
    // Steps without `errors=true` get no turns, like those under the last release.
    for (step, time) in [("a", 2), ("b", 1)] {
        job.state("POST", &format!("/steps/{step}")).is(201, "");
        let (path, error) = (format!("/steps/{step}/error"), format!("E\n[{time}]"));
        job.begin("PUT", &path, error.as_bytes()).read().is(204, "");
    }
    job.state("POST", "/steps/next").is(201, "");
    job.respond(500, "");

    let job = attempt(&proxy, "2", None);
    job.state("POST", "/replay").is(200, "");
    for (step, turn) in [("a", "1"), ("b", "0")] {
        let error = job.state("POST", &format!("/steps/{step}?errors=true"));
        assert_eq!(
            (error.status(), error.header("funk-turn")),
            (203, Some(turn))
        );
    }
}
