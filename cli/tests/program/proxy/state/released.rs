//! What the releases 0335000a and 41845201 have stored, with their backups and exports.

use std::collections::BTreeSet;
use std::fs;
use std::sync::mpsc;
use std::thread;

use base64::prelude::{BASE64_STANDARD, Engine};
use funk_harness::ports::{Claim, FixedPorts};
use serde_json::{Value, json};

use super::collections::respond_with;
use super::puppet::{Handler, Puppet, send};
use super::upgrade::{export, with_postgres};
use crate::common::{HANG, Scratch, heavy, until};
use crate::released_data::{released_fleet, unpack};

/// The directories of three killed proxies for each store, a dump of PostgreSQL, a backup, an export, and the rows in `expected.json`.
/// Two keys have a map and a log. `room` runs the job `endless`, and the messages `0` to `9` wait for `receiver`.
const COLLECTIONS_OF_0335000A: &str = "collections-0335000a.tar.xz";
/// The same files for the listed kind `order`, with the index `status`. The job `fulfil` of `7` has run the step `reserve`, and waits for
/// the signal `payment`. `8` has a timer that repeats. The directories of the log store have the file `entities` in format 1.
const STEPS_OF_41845201: &str = "steps-41845201.tar.xz";
/// The directory `log/n1` of that cluster, after 0.1.4 has run it without n3, and has purged the entries that n3 needs. The entities are the
/// same. The cluster still has protocol version 6, and the file has format 1.
const AHEAD_OF_41845201: &str = "ahead-41845201.tar.xz";

/// The flags for the program's paths. A route has a space, so it needs a file.
fn handlers(scratch: &Scratch) -> String {
    let file = scratch.join("routes.toml");
    fs::write(&file, r#"route = ["/orders/{key} kind=order"]"#).unwrap();
    format!("--inbox /inbox --job /job --config {file}")
}

/// Proxies whose program leaves all requests to the test.
pub(super) struct Opened<'a> {
    scratch: &'a Scratch,
    addr: String,
    pub(super) http: String,
    pub(super) requests: mpsc::Receiver<Handler>,
    _nodes: Vec<crate::common::Node>,
    _ports: Option<Claim>,
}

impl<'a> Opened<'a> {
    fn of(scratch: &'a Scratch, proxies: Vec<Puppet>) -> Self {
        let (sender, requests) = mpsc::channel();
        let addr = proxies[0].node.addr.to_string();
        let http = proxies[0].http.clone();
        let forward = |proxy: Puppet| {
            let (sender, requests) = (sender.clone(), proxy.requests);
            thread::spawn(move || requests.iter().try_for_each(|handler| sender.send(handler)));
            proxy.node
        };
        Self {
            scratch,
            addr,
            http,
            requests,
            _nodes: proxies.into_iter().map(forward).collect(),
            _ports: None,
        }
    }

    /// Starts three proxies on the directories in `folder`, at the addresses that their logs name. Further flags may follow `store`.
    pub(super) fn directories(scratch: &'a Scratch, folder: &str, store: &str) -> Self {
        Self::some_directories(scratch, folder, store, &[0, 1, 2])
    }

    fn some_directories(scratch: &'a Scratch, folder: &str, store: &str, nodes: &[usize]) -> Self {
        let ports = FixedPorts::Released.claim();
        let fleet = released_fleet(scratch, folder).founders(0);
        let flags = format!("--state {store} {}", handlers(scratch));
        let start = |at| Puppet::start(scratch, &format!("{} {flags}", fleet.flags(at)));
        Self {
            _ports: Some(ports),
            ..Self::of(scratch, nodes.iter().copied().map(start).collect())
        }
    }

    /// Starts one proxy, and loads data into its empty cluster with `funk state COMMAND`.
    pub(super) fn loaded_into(scratch: &'a Scratch, store: &str, command: &[&str]) -> Self {
        let mut proxy = Puppet::alone(scratch, &format!("--state {store} {}", handlers(scratch)));
        proxy.node.event("shards_gained");
        let opened = Self::of(scratch, vec![proxy]);
        let arguments = [&["state"], command, &["--connect", &opened.addr]];
        scratch.funk(&arguments.concat()).succeeds();
        opened
    }

    /// The same for the release's backup. The new cluster replaces the one that has made it, so its jobs run.
    pub(super) fn restored(scratch: &'a Scratch, store: &str) -> Self {
        let file = scratch.join("state.backup");
        Self::loaded_into(
            scratch,
            store,
            &["restore", "--replace", "--take-over", &file],
        )
    }

    /// The same for the release's export, with the log store.
    fn imported(scratch: &'a Scratch) -> Self {
        Self::loaded_into(scratch, "log", &["import", &scratch.join("export.jsonl")])
    }

    pub(super) fn lines(&self) -> Vec<Value> {
        parse_lines(&export(self.scratch, &self.addr))
    }

    /// Checks the export against that of the release. Returns it, and `expected.json`.
    fn check_export(&self) -> (Vec<Value>, Value) {
        let read = |name| fs::read_to_string(self.scratch.join(name)).unwrap();
        let lines = self.lines();
        assert_eq!(
            comparable(&lines),
            comparable(&parse_lines(&read("export.jsonl")))
        );
        (lines, read("expected.json").parse().unwrap())
    }

    /// Runs `funk state` until it succeeds, because a shard may still move, or an index be built. Returns its output.
    pub(super) fn order(&self, arguments: &[&str]) -> String {
        let arguments = [&["state"], arguments, &["--connect", &self.addr]].concat();
        until(
            || self.scratch.funk(&arguments),
            |ran| ran.status == Some(0),
        )
        .out
    }

    /// The same with `--json`.
    pub(super) fn state(&self, arguments: &[&str]) -> Vec<Value> {
        parse_lines(&self.order(&[arguments, &["--json"]].concat()))
    }

    fn check_steps(self) {
        let (lines, expected) = self.check_export();
        let eight = lines.iter().find(|line| line["key"] == "8").unwrap();
        assert_eq!(
            eight["timers"]["leap"],
            expected["leap"].as_f64().unwrap() * 1e3
        );
        let mut orders = json!({});
        for (query, field, name) in [("status", "term", "status"), ("--values", "value", "value")] {
            for found in self.state(&["find", "order", query]) {
                orders[found["key"].as_str().unwrap()][name] = found[field].clone();
            }
        }
        assert_eq!(orders, expected["orders"]);
        self.finish_fulfil(|job| job.state("POST", "/steps/reserve").is(200, "hold-7"));
    }

    /// Sends the signal `payment` to the job `fulfil` of `7`, and waits until no job is left. `replay` makes each attempt's requests
    /// before its wait.
    pub(super) fn finish_fulfil(&self, replay: impl Fn(&Handler)) {
        let signal =
            json!([{"method": "PUT", "path": "/jobs/fulfil/signals/payment", "text": "paid"}]);
        let _client = send(&self.http, "POST /orders/7", "", b"");
        loop {
            let mut handler = self.requests.recv_timeout(HANG).unwrap();
            let key = handler.request.header("funk-key");
            assert_eq!(key, Some("7"), "{:?}", handler.request);
            let Some(job) = handler.request.header("funk-job") else {
                respond_with(&mut handler, 200, &format!("funk-changes: {signal}"));
                continue;
            };
            assert_eq!(job, "fulfil");
            replay(&handler);
            // An import starts the job again, so an attempt may precede the signal.
            let payment = handler.state("POST", "/waits/payment");
            handler.respond(200, "");
            if payment.status() != 202 {
                payment.is(200, "paid");
                break;
            }
        }
        until(|| self.state(&["jobs"]), Vec::is_empty);
    }

    fn check_collections(self) {
        let (lines, expected) = self.check_export();
        assert_eq!(rows(&lines), expected);

        // Kept open, so that the job does not start again.
        let mut job = None;
        let mut received = Vec::new();
        while job.is_none() || received != b"0123456789" {
            let mut handler = self.requests.recv_timeout(HANG).unwrap();
            let key = handler.request.header("funk-key");
            if let Some(name) = handler.request.header("funk-job") {
                assert_eq!((key, name), (Some("room"), "endless"));
                job = Some(handler);
                continue;
            }
            assert_eq!(key, Some("receiver"), "{:?}", handler.request);
            // An attempt whose commit fails is repeated, so the messages are counted in the state.
            let value = handler.state("GET", "");
            let before = match value.status() {
                200 => value.body,
                404 => Vec::new(),
                _ => continue,
            };
            let after = [before, handler.request.body.clone()].concat();
            assert!(b"0123456789".starts_with(&after), "{after:?}");
            handler.put(&after);
            handler
                .peer
                .write("HTTP/1.1 204 X\r\nConnection: close\r\n\r\n");
            received = after;
        }
        let receiver = || {
            Vec::from_iter(
                self.lines()
                    .into_iter()
                    .filter(|line| line["key"] == "receiver"),
            )
        };
        until(receiver, |lines| {
            lines.len() == 1 && lines[0]["text"] == "0123456789"
        });
    }
}

fn parse_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| line.parse().unwrap()).collect()
}

/// The lines in any order, and without the ids of messages, which an import chooses anew.
fn comparable(lines: &[Value]) -> BTreeSet<String> {
    let without_ids = |mut line: Value| {
        let rows = line.pointer_mut("/part/rows").and_then(Value::as_array_mut);
        for message in rows
            .into_iter()
            .flatten()
            .filter(|row| row["message"].is_string())
        {
            message["key"].take();
        }
        line.to_string()
    };
    lines.iter().cloned().map(without_ids).collect()
}

/// The maps and logs of an export, in the form of `expected.json`.
fn rows(lines: &[Value]) -> Value {
    let hex = |row: &Value| -> String {
        let bytes = match row["text"].as_str() {
            Some(text) => text.into(),
            None => BASE64_STANDARD
                .decode(row["base64"].as_str().unwrap())
                .unwrap(),
        };
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    };
    let mut found = json!({});
    for line in lines {
        let (key, part) = (line["key"].as_str().unwrap(), &line["part"]);
        let rows = part["rows"].as_array().into_iter().flatten();
        if let Some(map) = part["map"].as_str() {
            rows.for_each(|row| found[key][map][row["key"].as_str().unwrap()] = hex(row).into());
        } else if let Some(log) = part["log"].as_str() {
            found[key][log] = rows.map(|row| json!([row["index"], hex(row)])).collect();
        }
    }
    found
}

pub(super) fn unpacked(archive: &str, name: &str) -> Scratch {
    let scratch = Scratch::new(name);
    unpack(archive, scratch.path());
    scratch
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn the_collections_of_0335000a_open_from_each_store() {
    let (_heavy, scratch) = (
        heavy(),
        &unpacked(COLLECTIONS_OF_0335000A, "collections-0335000a"),
    );
    Opened::directories(scratch, "log", "log").check_collections();
    with_postgres(|postgres| {
        postgres.restore(&scratch.path().join("postgres.sql"));
        Opened::directories(scratch, "postgres", &postgres.url()).check_collections();
    });
}

#[test]
fn the_backup_of_0335000a_is_restored() {
    let scratch = &unpacked(COLLECTIONS_OF_0335000A, "backup-0335000a");
    Opened::restored(scratch, "log").check_collections();
}

#[test]
fn the_export_of_0335000a_is_imported() {
    let scratch = &unpacked(COLLECTIONS_OF_0335000A, "export-0335000a");
    Opened::imported(scratch).check_collections();
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn the_steps_of_41845201_open_from_each_store() {
    let (_heavy, scratch) = (heavy(), &unpacked(STEPS_OF_41845201, "steps-41845201"));
    Opened::directories(scratch, "log", "log").check_steps();
    with_postgres(|postgres| {
        postgres.restore(&scratch.path().join("postgres.sql"));
        // The export is that of the log store, and each cluster has drawn its own seed for the job.
        let file = scratch.join("export.jsonl");
        let export = fs::read_to_string(&file).unwrap();
        fs::write(file, export.replace("3512d76fbe99de35", "fb8b94b75cc02269")).unwrap();
        Opened::directories(scratch, "postgres", &postgres.url()).check_steps();
    });
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn the_cluster_of_41845201_opens_although_its_quorum_needs_a_voter_that_lags() {
    let (_heavy, scratch) = (heavy(), &unpacked(STEPS_OF_41845201, "lagging-41845201"));
    fs::remove_dir_all(scratch.join("log/n1")).unwrap();
    unpack(AHEAD_OF_41845201, scratch.path());
    Opened::some_directories(scratch, "log", "log", &[0, 2]).check_steps();
}

#[test]
fn the_backup_of_41845201_is_restored() {
    let scratch = &unpacked(STEPS_OF_41845201, "backup-41845201");
    Opened::restored(scratch, "log").check_steps();
}

#[test]
fn the_export_of_41845201_is_imported() {
    let scratch = &unpacked(STEPS_OF_41845201, "export-41845201");
    Opened::imported(scratch).check_steps();
}
