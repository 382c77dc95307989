//! What release 1fff404f has stored of jobs: a kept one, an unread signal, a version, and steps that queue for a limit.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, mpsc};
use std::{fs, mem, thread};

use serde_json::{Value, json};

use super::puppet::{Handler, Message, send};
use super::released::{Opened, unpacked};
use super::upgrade::with_postgres;
use crate::common::{Scratch, heavy, until};

/// The directories of three killed proxies for each store, a dump of PostgreSQL, and a backup of the log store. The kind is `order`.
///
/// - `7` has the kept job `fulfil`. Its step `charge` has a result, and `ship` has failed twice. `expected.json` has the next id of `ship`.
/// - `8` has the unread signal `extra` of the job `short`.
/// - `9` has the job `quote`, which began under version 2, and waits for the signal `go`.
/// - The keys of [`QUEUED`] have the job `notify`. Its step `send` queues for the limit `mail`, which an operator has paused.
const JOBS_OF_1FFF404F: &str = "jobs-1fff404f.tar.xz";
const QUEUED: [&str; 4] = ["10", "11", "12", "café ☕"];

/// Continues the release's jobs, and notes what the proxy tells them.
#[derive(Clone, Default)]
struct Program {
    notes: Arc<Mutex<Vec<String>>>,
}

impl Program {
    fn serve(opened: &mut Opened<'_>) -> Self {
        let requests = mem::replace(&mut opened.requests, mpsc::channel().1);
        let program = Self::default();
        let serving = program.clone();
        thread::spawn(move || {
            for handler in requests {
                let program = serving.clone();
                thread::spawn(move || program.handle(handler));
            }
        });
        program
    }

    /// If a use of the state fails, the proxy replaces the response, and repeats a job.
    fn handle(&self, mut handler: Handler) {
        let mut body = String::new();
        match handler.request.header("funk-job") {
            Some("fulfil") => self.fulfil(&handler),
            Some("quote") => self.quote(&handler),
            Some("notify") => self.notify(&handler),
            Some(other) => self.note("unknown job", other),
            None if handler.request.header("funk-key") == Some("8") => {
                body = handler.state("POST", "/jobs/short/unread").text();
            }
            None => drop(handler.begin("PUT", "/jobs/quote/signals/go", b"1").read()),
        }
        handler.respond(200, &body);
    }

    fn fulfil(&self, job: &Handler) {
        let charge = begin(job, "charge", "");
        if charge.status() >= 400 {
            return;
        }
        self.note("charge", &format!("{} {}", charge.status(), charge.text()));
        let ship = begin(job, "ship", "");
        if ship.status() == 201 {
            self.note("id of ship", ship.text().split(' ').next().unwrap());
            job.begin("PUT", "/steps/ship", b"null").read();
        }
    }

    fn quote(&self, job: &Handler) {
        let version = job.request.header("funk-job-version");
        self.note("version", version.unwrap_or("none"));
        let signal = job.state("POST", "/waits/go");
        if signal.status() == 200 {
            self.note("signal", &signal.text());
        }
    }

    fn notify(&self, job: &Handler) {
        let key = job.request.header("funk-key").unwrap();
        match begin(job, "send", "&limit=mail&key=acme&concurrency=2").status() {
            201 => {
                self.note("began", key);
                if job.begin("PUT", "/steps/send", b"null").read().status() == 204 {
                    self.note("sent", key);
                }
            }
            205 => self.note("queued", key),
            _ => {}
        }
    }

    fn note(&self, topic: &str, text: &str) {
        self.notes.lock().unwrap().push(format!("{topic}: {text}"));
    }

    /// The sorted notes on a topic.
    fn notes(&self, topic: &str) -> Vec<String> {
        let (notes, prefix) = (self.notes.lock().unwrap(), format!("{topic}: "));
        let texts = notes.iter().filter_map(|note| note.strip_prefix(&prefix));
        let mut texts = Vec::from_iter(texts.map(str::to_owned));
        texts.sort();
        texts
    }

    /// Waits for a note on a topic. All of them must have this text, also if a busy machine repeats an attempt.
    #[track_caller]
    fn expect(&self, topic: &str, text: &str) {
        let notes = until(|| self.notes(topic), |notes| !notes.is_empty());
        assert!(notes.iter().all(|note| note == text), "{topic}: {notes:?}");
    }
}

/// Begins a step. If it is pending, because of its limit or of a planned move, this suspends the job.
fn begin(job: &Handler, step: &str, limit: &str) -> Message {
    let path = format!("/steps/{step}?errors=true&tries=true{limit}");
    let begun = job.state("POST", &path);
    if begun.status() == 205 {
        job.state("POST", "/suspend");
    }
    begun
}

/// Posts to a key until the program has responded.
fn post(opened: &Opened<'_>, key: &str) -> Message {
    let (line, headers) = (format!("POST /orders/{key}"), "Idempotency-Key: once\r\n");
    until(
        || send(&opened.http, &line, headers, b"").read(),
        |response| response.status() == 200,
    )
}

fn check_listings(opened: &Opened<'_>) {
    let summary = |job: &Value| {
        let fields = ["key", "job", "state"].map(|field| job[field].as_str().unwrap());
        fields.join(" ")
    };
    let others = ["7 fulfil failed", "8 short unread", "9 quote waiting"].map(str::to_owned);
    let queued = QUEUED.map(|key| format!("{key} notify waiting"));
    let expected = BTreeSet::from_iter(others.into_iter().chain(queued));
    let jobs = until(
        || opened.state(&["jobs"]),
        |jobs| BTreeSet::from_iter(jobs.iter().map(summary)) == expected,
    );
    for job in jobs {
        match job["job"].as_str().unwrap() {
            "fulfil" => {
                assert_eq!(job["step"], "ship");
                let failure = job["failure"].as_str().unwrap();
                assert!(failure.ends_with("the carrier is down"), "{job}");
            }
            "quote" => assert_eq!(job["signal"], "go"),
            "notify" => {
                let place = ["step", "limit", "key"].map(|field| &job["limits"][0][field]);
                assert_eq!(place, ["send", "mail", "acme"]);
            }
            _ => {}
        }
    }
    let paused = json!(["mail", 0, true, 0, QUEUED.len()]);
    let fields = ["name", "concurrency", "is_overridden", "running", "waiting"];
    until(
        || opened.state(&["limits"]),
        |limits| limits.len() == 1 && json!(fields.map(|field| &limits[0][field])) == paused,
    );
}

/// `store` is the store's name in `expected.json`.
fn check_jobs(scratch: &Scratch, mut opened: Opened<'_>, store: &str) {
    let expected = fs::read_to_string(scratch.join("expected.json")).unwrap();
    let expected: Value = expected.parse().unwrap();
    let program = Program::serve(&mut opened);
    check_listings(&opened);

    opened.order(&["retry", "order", "7", "--job", "fulfil"]);
    program.expect("charge", r#"200 "charged""#);
    let id = expected[store]["id of ship"].as_str().unwrap();
    program.expect("id of ship", id);

    let unread: Value = post(&opened, "8").text().parse().unwrap();
    let extra = json!({"name": "extra", "text": r#""extra value""#});
    assert_eq!(unread, json!({ "signals": [extra] }));

    post(&opened, "9");
    program.expect("signal", "1");
    program.expect("version", "2");

    // One job is woken during the pause. The others must be woken by their stored places in the queue.
    opened.order(&["retry", "order", "10", "--job", "notify"]);
    until(|| program.notes("queued"), |keys| !keys.is_empty());
    assert_eq!(program.notes("began"), [""; 0]);
    opened.order(&["limits", "--unset", "mail"]);
    until(|| opened.state(&["jobs"]), Vec::is_empty);
    let sent = ["10", "11", "12", "caf%C3%A9%20%E2%98%95"];
    assert_eq!(program.notes("sent"), sent);
    assert_eq!(program.notes("unknown job"), [""; 0]);
}

#[test]
fn the_jobs_of_1fff404f_open_from_the_log_store() {
    let (_heavy, scratch) = (heavy(), &unpacked(JOBS_OF_1FFF404F, "log-1fff404f"));
    check_jobs(scratch, Opened::directories(scratch, "log", "log"), "log");
}

#[test]
fn the_jobs_of_1fff404f_open_from_the_database() {
    with_postgres(|postgres| {
        let (_heavy, scratch) = (heavy(), &unpacked(JOBS_OF_1FFF404F, "postgres-1fff404f"));
        postgres.restore(&scratch.path().join("postgres.sql"));
        let opened = Opened::directories(scratch, "postgres", &postgres.url());
        check_jobs(scratch, opened, "postgres");
    });
}

#[test]
fn the_backup_of_1fff404f_is_restored() {
    let scratch = &unpacked(JOBS_OF_1FFF404F, "backup-1fff404f");
    check_jobs(scratch, Opened::restored(scratch, "log"), "log");
}
