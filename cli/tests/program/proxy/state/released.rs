//! The collections, jobs and waiting messages that release 0335000a has stored, and its backup.

use std::collections::BTreeSet;
use std::fs;
use std::sync::mpsc;
use std::thread;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use super::puppet::{Handler, Puppet};
use super::upgrade::{export, with_postgres};
use crate::common::{HANG, Scratch, heavy, until};
use crate::released_data::unpack;

/// The directories of three killed proxies for each store, a dump of PostgreSQL, a backup, an export, and the rows in `expected.json`.
/// Two keys have a map and a log. `room` runs the job `endless`, and the messages `0` to `9` wait for `receiver`.
const COLLECTIONS_OF_0335000A: &str = "collections-0335000a.tar.xz";
const HANDLERS: &str = "--inbox /inbox --job /job";

/// Proxies whose program leaves all requests to the test.
struct Opened<'a> {
    scratch: &'a Scratch,
    addr: String,
    requests: mpsc::Receiver<Handler>,
    _nodes: Vec<crate::common::Node>,
}

impl<'a> Opened<'a> {
    fn of(scratch: &'a Scratch, proxies: Vec<Puppet>) -> Self {
        let (sender, requests) = mpsc::channel();
        let addr = proxies[0].node.addr.to_string();
        let forward = |proxy: Puppet| {
            let (sender, requests) = (sender.clone(), proxy.requests);
            thread::spawn(move || requests.iter().try_for_each(|handler| sender.send(handler)));
            proxy.node
        };
        Self {
            scratch,
            addr,
            requests,
            _nodes: proxies.into_iter().map(forward).collect(),
        }
    }

    /// Starts three proxies on the directories in `folder`, at the addresses that their logs name.
    fn directories(scratch: &'a Scratch, folder: &str, store: &str) -> Self {
        let start = |n: u16| {
            let dir = scratch.join(&format!("{folder}/n{n}"));
            let arguments = format!(
                "--name n{n} --listen 127.0.0.1:820{n} --join 127.0.0.1:8201,127.0.0.1:8202,127.0.0.1:8203 --shards 64 \
                 --data-dir {dir} --state {store} {HANDLERS}"
            );
            Puppet::start(scratch, &arguments)
        };
        Self::of(scratch, (1..=3).map(start).collect())
    }

    /// Loads `file` into an empty cluster with `funk state COMMAND`.
    fn loaded(scratch: &'a Scratch, command: &[&str], file: &str) -> Self {
        let mut proxy = Puppet::alone(scratch, &format!("--state log {HANDLERS}"));
        proxy.node.event("shards_gained");
        let opened = Self::of(scratch, vec![proxy]);
        let file = scratch.join(file);
        let arguments = [&["state"], command, &[&file, "--connect", &opened.addr]];
        scratch.funk(&arguments.concat()).succeeds();
        opened
    }

    fn lines(&self) -> Vec<Value> {
        parse_lines(&export(self.scratch, &self.addr))
    }

    fn check(self) {
        let read = |name| fs::read_to_string(self.scratch.join(name)).unwrap();
        let lines = self.lines();
        assert_eq!(
            comparable(&lines),
            comparable(&parse_lines(&read("export.jsonl")))
        );
        assert_eq!(
            rows(&lines),
            read("expected.json").parse::<Value>().unwrap()
        );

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

fn unpacked(name: &str) -> Scratch {
    let scratch = Scratch::new(name);
    unpack(COLLECTIONS_OF_0335000A, scratch.path());
    scratch
}

#[test]
fn the_collections_of_0335000a_open_from_each_store() {
    // The other test of released directories uses the same ports, and holds this too.
    let (_heavy, scratch) = (heavy(), &unpacked("collections-0335000a"));
    Opened::directories(scratch, "log", "log").check();
    with_postgres(|postgres| {
        postgres.restore(&scratch.path().join("postgres.sql"));
        Opened::directories(scratch, "postgres", &postgres.url()).check();
    });
}

#[test]
fn the_backup_of_0335000a_is_restored() {
    let scratch = &unpacked("backup-0335000a");
    Opened::loaded(scratch, &["restore", "--replace"], "state.backup").check();
}

#[test]
fn the_export_of_0335000a_is_imported() {
    let scratch = &unpacked("export-0335000a");
    Opened::loaded(scratch, &["import"], "export.jsonl").check();
}
