//! State that release f53d3f0 has stored, and a rolling upgrade from the last release.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use funk_harness::fleet::Fleet;
use funk_harness::ports::FixedPorts;
use funk_harness::process::released_funk;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::examples::retry_until;
use super::postgres_server::Postgres;
use super::puppet::{Handler, Puppet};
use crate::common::{Node, Scratch, heavy, until};
use crate::released_data::{released_fleet, unpack};

const NEW: &str = env!("CARGO_BIN_EXE_funk");
/// Three proxies with each store, and their export. The archive has a README.
const ENTITIES_OF_F53D3F0: &str = "entities-1-f53d3f0.tar.xz";
const KEYS: u64 = 24;
const CLIENTS: usize = 4;
/// Keeps the pending timers of a key far below their limit.
const CLIENT_INTERVAL: Duration = Duration::from_millis(40);
/// When a timer is due that outlasts the test, in seconds since 1970.
const DISTANT: u64 = 9_000_000_000;

/// A key's value: the numbers of its increments, and of those whose timer has fired.
#[derive(Default, Serialize, Deserialize)]
struct Counter {
    added: Vec<u64>,
    fired: Vec<u64>,
}

/// The program. An increment sets a timer and returns the count. If a use of the state fails, the proxy replaces the response.
fn handle(mut handler: Handler) {
    let mut counter: Counter =
        serde_json::from_slice(&handler.state("GET", "").body).unwrap_or_default();
    if let Some(timer) = handler.request.header("funk-timer") {
        counter.fired.push(timer.parse().unwrap());
    } else {
        let n = handler.request.header("x-number").unwrap();
        if counter.added.is_empty() {
            handler.state("PUT", &format!("/timers/distant?at={DISTANT}"));
        }
        counter.added.push(n.parse().unwrap());
        handler.state(
            "PUT",
            &format!("/timers/{n}?after={}", counter.added.len() % 8),
        );
    }
    handler.put(serde_json::to_vec(&counter).unwrap());
    // In one write: a second would panic if a leaving proxy has cancelled the timer.
    let count = counter.added.len().to_string();
    let head = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length";
    handler
        .peer
        .write(&format!("{head}: {}\r\n\r\n{count}", count.len()));
}

struct Proxies<'a> {
    scratch: &'a Scratch,
    fleet: Fleet<'a>,
    store: &'a str,
    http: Mutex<[String; 3]>,
}

impl<'a> Proxies<'a> {
    fn new(scratch: &'a Scratch, fleet: Fleet<'a>, store: &'a str) -> Self {
        Self {
            scratch,
            fleet,
            store,
            http: Mutex::default(),
        }
    }

    fn addr(&self, at: usize) -> String {
        self.fleet.address(at).to_string()
    }

    fn start(&self, at: usize, program: &str) -> Node {
        let flags = format!(
            "{} --state {} --timer /timer",
            self.fleet.flags(at),
            self.store
        );
        let puppet = Puppet::start_program(self.scratch, program, &flags);
        self.http.lock().unwrap()[at] = puppet.http;
        thread::spawn(move || {
            for handler in puppet.requests {
                thread::spawn(|| handle(handler));
            }
        });
        puppet.node
    }

    fn wait_settled(&self) {
        for at in 0..3 {
            self.fleet.wait_settled(at, |status| {
                let owners = status.members.iter().filter(|member| member.shards > 0);
                owners.count() == 3
            });
        }
    }

    /// Returns the count.
    fn increment(&self, key: &str, n: u64) -> usize {
        let headers = format!("Idempotency-Key: {n}\r\nX-Number: {n}\r\n");
        // Not `n` itself, by which each key would always arrive at the same node.
        let response = retry_until(
            &[200],
            &self.http,
            n + n / KEYS,
            &format!("POST /c/{key}"),
            &headers,
        );
        response.text().parse().unwrap()
    }
}

/// Retries, because a lease may expire on a busy machine.
pub(super) fn export(scratch: &Scratch, addr: &str) -> String {
    until(
        || scratch.funk(&["state", "export", "--connect", addr]),
        |ran| ran.status == Some(0),
    )
    .out
}

pub(super) fn with_postgres(test: impl FnOnce(&Postgres)) {
    if let Some(mut postgres) = Postgres::create() {
        postgres.start(&[]);
        test(&postgres);
    }
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn the_entities_of_f53d3f0_open_from_each_store_and_from_their_export() {
    let (_heavy, scratch) = (heavy(), &Scratch::new("entities-f53d3f0"));
    unpack(ENTITIES_OF_F53D3F0, scratch.path());
    let file = scratch.join("export.jsonl");
    let expected = std::fs::read_to_string(&file).unwrap();
    assert!(expected.lines().count() > 200 && expected.contains(r#""renew":4102444800000"#));
    let check = |addr: &str, source: &str| {
        let found = export(scratch, addr);
        let [found, expected] = [&found, &expected].map(|text| BTreeSet::from_iter(text.lines()));
        assert_eq!(
            found.symmetric_difference(&expected).next(),
            None,
            "{source}"
        );
    };
    let open = |folder: &str, store: &str| {
        let _ports = FixedPorts::Released.claim();
        let proxies = Proxies::new(scratch, released_fleet(scratch, folder), store);
        if store == "log" {
            let nodes = [0, 1, 2].map(|at| proxies.start(at, NEW));
            check(&proxies.addr(0), "before the migration");
            let dirs = [0, 1, 2].map(|at| proxies.fleet.data_dir(at));
            let is_migrated = |dir: &String| std::path::Path::new(dir).join("entities").exists();
            until(|| dirs.iter().all(is_migrated), |all| *all);
            drop(nodes);
            let found = scratch
                .funk(&["inspect", "--data-dir", &dirs[0], "--json"])
                .json();
            assert!(
                found[0]["entities"]["bytes"].as_u64() > Some(20_000),
                "{found:?}"
            );
        }
        let _nodes = [0, 1, 2].map(|at| proxies.start(at, NEW));
        check(&proxies.addr(0), folder);
        assert_eq!(proxies.increment("deleted", 1_000), 1);
    };
    open("log", "log");
    with_postgres(|postgres| {
        postgres.restore(&scratch.path().join("postgres.sql"));
        open("postgres", &postgres.url());
    });
    let mut empty = Puppet::alone(scratch, "--state log");
    empty.node.event("shards_gained");
    let addr = empty.node.addr.to_string();
    scratch
        .funk(&["state", "import", &file, "--connect", &addr])
        .succeeds();
    check(&addr, "the import");
}

/// Two nodes go forward and back while the third is old, then all go forward.
fn count_through_an_upgrade(name: &str, store: &str) {
    let old = &*released_funk();
    let (_heavy, scratch) = (heavy(), &Scratch::new(name));
    let proxies = Proxies::new(scratch, Fleet::new(scratch, 3, None).durable(64), store);
    let mut nodes = [0, 1, 2].map(|at| proxies.start(at, old));
    proxies.wait_settled();

    let increment = |n: u64| proxies.increment(&(n % KEYS).to_string(), n);
    let (next, counts) = (AtomicU64::new(0), Mutex::new(BTreeMap::new()));
    let client = |stop: mpsc::Receiver<()>| {
        while stop.recv_timeout(CLIENT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let n = next.fetch_add(1, SeqCst);
            let count = increment(n);
            counts.lock().unwrap().insert(n, count);
        }
    };
    // Waits for a further increment of each key, and returns their numbers.
    let progress = || {
        let first = next.load(SeqCst);
        until(
            || counts.lock().unwrap().range(first..first + KEYS).count(),
            |done| *done == KEYS as usize,
        );
        first..first + KEYS
    };
    let mut repeats = Vec::new();
    thread::scope(|scope| {
        // The clients stop when these are dropped, also by a panic.
        let _running = [(); CLIENTS].map(|()| {
            let (running, stop) = mpsc::channel();
            scope.spawn(move || client(stop));
            running
        });
        for (at, program) in [
            (0, NEW),
            (1, NEW),
            (0, old),
            (1, old),
            (0, NEW),
            (1, NEW),
            (2, NEW),
        ] {
            let before = progress();
            nodes[at].terminate();
            progress();
            nodes[at] = proxies.start(at, program);
            proxies.wait_settled();
            // Each release finds the receipts of the other.
            repeats.extend(before.map(|n| (n, increment(n))));
        }
        repeats.extend(progress().map(|n| (n, increment(n))));
    });

    let entities = || -> Vec<Value> {
        export(scratch, &proxies.addr(0))
            .lines()
            .map(|line| line.parse().unwrap())
            .collect()
    };
    let distant = json!({"distant": DISTANT * 1_000});
    let entities = until(entities, |entities| {
        entities.iter().all(|entity| entity["timers"] == distant)
    });
    assert_eq!(entities.len(), KEYS as usize);
    let (total, mut stored_counts) = (next.into_inner(), BTreeMap::new());
    for entity in entities {
        let key: u64 = entity["key"].as_str().unwrap().parse().unwrap();
        let counter: Counter = serde_json::from_str(entity["text"].as_str().unwrap()).unwrap();
        stored_counts.extend(counter.added.iter().copied().zip(1..));
        for (what, mut numbers) in [("increments", counter.added), ("timers", counter.fired)] {
            numbers.sort_unstable();
            assert_eq!(
                numbers,
                Vec::from_iter((key..total).step_by(KEYS as usize)),
                "{what} of key {key}"
            );
        }
    }
    let summary = format!(
        "{total} increments and timers counted once; {} repeats",
        repeats.len()
    );
    for (n, count) in counts.into_inner().unwrap().into_iter().chain(repeats) {
        assert_eq!(count, stored_counts[&n], "increment {n}");
    }
    println!("{name}: {summary}");
}

#[test]
#[ignore = "needs the program of the last release: `.ci/full upgrade` builds it and runs this"]
fn counts_in_the_log_stay_exact() {
    count_through_an_upgrade("upgrade-log", "log");
}

#[test]
#[ignore = "needs the program of the last release: `.ci/full upgrade` builds it and runs this"]
fn counts_in_postgres_stay_exact() {
    with_postgres(|postgres| count_through_an_upgrade("upgrade-postgres", &postgres.url()));
}

#[test]
#[ignore = "needs the program of the last release: `.ci/full upgrade` builds it and runs this"]
fn the_entities_are_transferred_between_the_releases_in_both_directions() {
    let old = &*released_funk();
    let (_heavy, scratch) = (heavy(), &Scratch::new("upgrade-transfer"));
    let fleet = Fleet::new(scratch, 3, None).founders(1).durable(64);
    let proxies = Proxies::new(scratch, fleet, "log");
    let funk =
        |arguments: &[&str]| scratch.funk(&[arguments, &["--connect", &proxies.addr(0)]].concat());
    let status = || funk(&["status", "--json"]).json().remove(0);
    let mut first = proxies.start(0, old);
    first.event("shards_gained");

    // Values of up to 500 kB. Together they exceed the 64 MiB after which the log is purged.
    let line = |key: usize| {
        let text = format!("{key:04} ").repeat(1 + key * 333);
        format!(r#"{{"kind":"proxy","key":"{key}","text":"{text}"}}"#)
    };
    let (lines, file) = (Vec::from_iter((0..300).map(line)), scratch.join("lines"));
    std::fs::write(&file, lines.join("\n")).unwrap();
    funk(&["state", "import", &file]).succeeds();
    let files = || {
        let files = std::fs::read_dir(proxies.fleet.data_dir(0)).unwrap();
        Vec::from_iter(files.map(|file| file.unwrap().file_name().into_string().unwrap()))
    };
    until(files, |names| {
        !names.iter().any(|name| name.ends_with("-0000000000.log"))
    });

    let join = |at: usize, program: &str, leader: &str| {
        assert_eq!(status()["leader"], leader);
        let mut node = proxies.start(at, program);
        node.event("shards_gained");
        assert_eq!(status()["leader"], leader);
        node
    };
    let _second = join(1, NEW, "n1");
    until(
        || funk(&["ctl", "step-down", "--to", "n2"]),
        |ran| ran.status == Some(0),
    );
    until(status, |status| status["leader"] == "n2");
    let _third = join(2, old, "n2");

    // An owner exports its own copy, and that of n3 has passed through both transfers.
    funk(&["ctl", "drain", "n1"]).succeeds();
    funk(&["ctl", "drain", "n2"]).succeeds();
    let exported = export(scratch, &proxies.addr(2));
    assert!(BTreeSet::from_iter(exported.lines()) == lines.iter().map(String::as_str).collect());
}
