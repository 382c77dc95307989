//! The examples in Python and JavaScript, behind proxies.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use funk_harness::Signal;
use funk_harness::fleet::Fleet;
use funk_harness::process::Running;

use super::postgres_server::{PASSWORD, Postgres, wait_until};
use super::puppet::{Message, Peer, send};
use crate::common::{Node, Scratch, heavy, until};
use crate::skip::skip;

const CLIENTS: u64 = 16;
/// After this long a client retries through another node.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(3);

/// A running example. Killed when dropped.
pub(super) struct Example {
    process: Running,
    url: String,
}

impl Example {
    /// `None`: the test is skipped.
    pub(super) fn start(interpreter: &str, file: &str, arguments: &[&str]) -> Option<Self> {
        let mut command = Command::new(interpreter);
        command.arg(format!("{}/../examples/{file}", env!("CARGO_MANIFEST_DIR")));
        command
            .arg("0")
            .args(arguments)
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let missing = |error: &_| skip(interpreter, &format!("it cannot be started: {error}"));
        let process = command.spawn().map(Running).inspect_err(missing).ok()?;
        let mut example = Self {
            process,
            url: String::new(),
        };
        let mut out = BufReader::new(example.process.0.stdout.take().unwrap());
        out.read_line(&mut example.url).unwrap();
        assert!(
            example.url.starts_with("http://127.0.0.1:"),
            "{file} did not start"
        );
        Some(example)
    }

    /// The proxy in front of it, and that proxy's HTTP address. `way` is as in [`Scratch::start`].
    pub(super) fn proxy(&self, scratch: &Scratch, way: &[&str], arguments: &str) -> (Node, String) {
        let flags = format!("--upstream {} --key path:1 {arguments}", self.url);
        scratch.proxy_by(way, &flags)
    }
}

#[test]
fn the_javascript_example_keeps_carts_across_a_restart_until_they_expire() {
    let scratch = Scratch::new("state-javascript");
    let start = |lifetime| {
        let example = Example::start("node", "javascript/carts.mjs", &[lifetime])?;
        let node = "--name n1 --listen 127.0.0.1:0 --shards 1 --state log --timer /expire";
        let arguments = format!("{node} --data-dir {}", scratch.join("n1"));
        Some((example.proxy(&scratch, &[], &arguments), example))
    };
    let add = |http: &str, item: &str| {
        let key = format!("Idempotency-Key: {item}\r\n");
        let post = || send(http, "POST /carts/ann", &key, item.as_bytes()).read();
        until(post, |response| response.status() < 502).text()
    };
    let Some(first) = start("3600") else { return };
    assert_eq!(add(&first.0.1, "apples"), r#"["apples"]"#);
    drop(first);
    let ((_node, http), _example) = start("0.05").unwrap();
    assert_eq!(add(&http, "pears"), r#"["apples","pears"]"#);
    until(
        || send(&http, "GET /carts/ann", "", b"").read().text(),
        |cart| cart == "[]",
    );
}

#[test]
fn the_python_example_keeps_its_memory_through_a_rollout() {
    let scratch = Scratch::new("rollout-python");
    let fleet = Fleet::new(&scratch, 2, None).growing().shards(4);
    let addrs = [0, 1].map(|at| fleet.address(at).to_string());
    let start = |at: usize, version: &str| {
        let example = Example::start("python3", "python/rooms.py", &["100000", "0.05"])?;
        let arguments = format!(
            "{} --app-version {version} --acquire /acquire --release /release --prepare /prepare --export /export --import /import",
            fleet.flags(at)
        );
        Some((example.proxy(&scratch, &[], &arguments), example))
    };
    let visit_all = |http: &str, expected: &str| {
        for room in 0..20 {
            let response = send(http, &format!("POST /rooms/{room}"), "", b"").read();
            assert_eq!(response.text(), expected, "room {room}");
        }
    };
    let Some(((mut old, old_http), _old_program)) = start(0, "v1") else {
        return;
    };
    old.event("shards_gained");
    visit_all(&old_http, "1");
    for hook in ["prepare", "export", "import"] {
        assert_eq!(
            send(&old_http, &format!("POST /{hook}"), "", b"")
                .read()
                .status(),
            403
        );
    }
    let ((mut new, new_http), _new_program) = start(1, "v2").unwrap();
    // A single node has more than one and a half shares, so half of its shards move at once.
    new.event("shards_gained");
    let status = scratch
        .funk(&["status", "--json", "--connect", &addrs[0]])
        .json();
    assert_eq!(status[0]["app_versions"]["n2"], "v2");
    visit_all(&new_http, "2");

    old.signal(Signal::TERM);
    new.event("shards_gained");
    visit_all(&new_http, "3");
    let history = scratch
        .funk(&["ctl", "history", "--connect", &addrs[1]])
        .succeeds();
    for part in [
        r#"n1 leaves (rollout: 1 on "v1", 1 on "v2")"#,
        "prepared in ",
    ] {
        assert!(history.contains(part), "{history}");
    }
}

/// Retries through one node after another until the status is 200.
fn retry(addresses: &Mutex<[String; 3]>, first: u64, request: &str, headers: &str) -> Message {
    retry_until(&[200], addresses, first, request, headers)
}

/// The same, until the status is one of `statuses`.
pub(super) fn retry_until(
    statuses: &[u16],
    addresses: &Mutex<[String; 3]>,
    first: u64,
    request: &str,
    headers: &str,
) -> Message {
    let (mut attempt, mut response) = (first as usize, None);
    wait_until("a request succeeds", || {
        attempt += 1;
        let address = addresses.lock().unwrap()[attempt % 3].clone();
        response = Peer::connect(&address).and_then(|peer| {
            let mut peer = peer.with_timeout(Some(CLIENT_TIMEOUT));
            peer.request(request, headers, b"")?;
            peer.try_read()
        });
        response.as_ref().is_some_and(|response| {
            let is_final = statuses.contains(&response.status());
            assert!(
                is_final || matches!(response.status(), 502..=504),
                "{}{}",
                response.head,
                response.text()
            );
            is_final
        })
    });
    response.unwrap()
}

/// Each round has a `kill -9` of the owner and its program, a SIGSTOP of the next owner, and a kill of everything.
fn count_through_faults(name: &str, store: &str, rounds: u64, per_fault: u64) {
    let (_heavy, scratch) = (heavy(), Scratch::new(name));
    let fleet = Fleet::new(&scratch, 3, None).durable(6);
    let addresses = Mutex::<[String; 3]>::default();
    let start = |n: usize| {
        let example = Example::start("python3", "python/counters.py", &[])?;
        let arguments = format!("{} --state {store}", fleet.flags(n));
        let (node, http) = example.proxy(
            &scratch,
            &["env", &format!("PGPASSWORD={PASSWORD}")],
            &arguments,
        );
        addresses.lock().unwrap()[n] = http;
        Some((node, example))
    };
    let Some(first) = start(0) else { return };
    let mut nodes = [Some(first), start(1), start(2)];
    let read = |key: &str| retry(&addresses, 0, &format!("GET /counters/{key}"), "");
    let owner = |key: &str| {
        let response = read(key);
        (0..3)
            .position(|n| response.header("funk-owner") == Some(fleet.name(n)))
            .unwrap()
    };
    // A restarted node is back once it serves a key. Before that, another loss would cost the quorum.
    let serves = |n: usize| {
        let mut keys = (0..).map(|key| format!("probe{key}"));
        wait_until("the node serves", || owner(&keys.next().unwrap()) == n);
    };
    // Clients may run only one step ahead of the faults, so that each fault meets requests.
    let total = (rounds * 6 + 1) * per_fault;
    let (next, allowed) = (AtomicU64::new(0), AtomicU64::new(0));
    let seen = Mutex::new(Vec::<u64>::new());
    let client = || {
        for n in std::iter::repeat_with(|| next.fetch_add(1, SeqCst)).take_while(|n| *n < total) {
            wait_until("the next fault is due", || n < allowed.load(SeqCst));
            let response = retry(
                &addresses,
                n,
                "POST /counters/hot",
                &format!("Idempotency-Key: {n}\r\n"),
            );
            seen.lock().unwrap().push(response.text().parse().unwrap());
        }
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(client)).collect();
        let progress = || {
            let goal = allowed.fetch_add(per_fault, SeqCst) + per_fault / 2;
            while (seen.lock().unwrap().len() as u64) < goal {
                assert!(
                    !clients.iter().any(|client| client.is_finished()),
                    "a client failed"
                );
                std::thread::sleep(Duration::from_millis(1));
            }
        };
        for _ in 0..rounds {
            (0..3).for_each(serves);
            let victim = owner("hot");
            progress();
            nodes[victim] = None;
            progress();
            nodes[victim] = start(victim);
            serves(victim);
            let victim = owner("hot");
            let (node, _) = nodes[victim].as_ref().unwrap();
            progress();
            node.signal(Signal::STOP);
            // New requests avoid the node, as behind a load balancer.
            let address = std::mem::take(&mut addresses.lock().unwrap()[victim]);
            progress();
            node.signal(Signal::CONT);
            addresses.lock().unwrap()[victim] = address;
            progress();
            progress();
            nodes.fill_with(|| None);
            nodes = [0, 1, 2].map(start);
        }
        allowed.store(total, SeqCst);
    });
    let seen: BTreeSet<u64> = seen.into_inner().unwrap().into_iter().collect();
    assert_eq!(
        seen,
        (1..=total).collect(),
        "each increment returns another count"
    );
    assert_eq!(read("hot").text(), total.to_string());
    println!(
        "{name}: {total} increments through {} faults were all counted once",
        3 * rounds
    );
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn the_python_example_counts_exactly_through_faults() {
    count_through_faults("state-short", "log", 1, 20);
}

#[test]
#[ignore = "slow; .ci/full proxy runs it"]
fn long_python_example_counts_exactly_in_the_log() {
    count_through_faults("state-log", "log", 3, 100);
}

#[test]
#[ignore = "slow; .ci/full proxy runs it"]
fn long_python_example_counts_exactly_in_postgres() {
    let Some(mut postgres) = Postgres::create() else {
        return;
    };
    postgres.start(&[]);
    let url = postgres.url().replace(&format!(":{PASSWORD}"), "");
    count_through_faults("state-postgres", &url, 3, 100);
}
