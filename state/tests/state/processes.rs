//! The examples as real processes, with plain HTTP clients.
//!
//! `FUNK_INCREMENTS=100000` makes the runs through faults longer.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::thread;
use std::time::{Duration, Instant};

use funk_harness::Signal;
use funk_harness::examples::{Nodes, example};

use crate::postgres_server::{PASSWORD, Postgres, TIMEOUT, wait_until};

const CLIENTS: u64 = 16;
/// After this long a client retries through another node.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn nodes(name: &'static str, store: &str) -> Nodes {
    let store = store.to_owned();
    Nodes::new(name, move |n| {
        let mut command = example(name, n);
        command.env("STORE", &store);
        command
    })
}

/// The head and the body of the response, if there is one.
fn send(node: u16, request: &str, key: &str, body: &str) -> Option<(String, String)> {
    // A stopped process completes no more connections once its backlog is full.
    let address = ([127, 0, 0, 1], 8080 + node).into();
    let mut stream = TcpStream::connect_timeout(&address, CLIENT_TIMEOUT).ok()?;
    stream.set_read_timeout(Some(CLIENT_TIMEOUT)).ok()?;
    let head = format!(
        "{request} HTTP/1.1\r\nHost: test\r\nConnection: close\r\nContent-Type: application/json\r\nIdempotency-Key: {key}\r\n"
    );
    stream
        .write_all(format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
        .ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    response
        .split_once("\r\n\r\n")
        .map(|(head, body)| (head.to_owned(), body.to_owned()))
}

/// Retries through one node after another until the status is 200. Returns the owner, which is 0 without a key, and the body.
pub(crate) fn retry(first: u64, request: &str, key: &str, body: &str) -> (u16, String) {
    let begun = Instant::now();
    for attempt in first.. {
        let response = send((attempt % 3 + 1) as u16, request, key, body);
        if let Some((head, body)) = &response {
            assert!(
                !body.contains(PASSWORD) && matches!(&head[9..12], "200" | "502" | "503" | "504"),
                "{head}\n{body}"
            );
            if head[9..12] == *"200" {
                let owner = head
                    .lines()
                    .find_map(|line| line.strip_prefix("funk-owner: n"));
                return (owner.map_or(0, |n| n.parse().unwrap()), body.clone());
            }
        }
        assert!(begun.elapsed() < TIMEOUT, "{request}: {response:?}");
        thread::sleep(Duration::from_millis(10));
    }
    unreachable!()
}

#[test]
fn transfers_conserve_the_total() {
    let output = example("transfer", 2).output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert_eq!(
        String::from_utf8_lossy(&output.stdout)
            .matches("total 400")
            .count(),
        2
    );
}

/// Half of the increments go to one key, and half to 1,000 others.
fn count_through_faults(mut postgres: Option<Postgres>) {
    let each: u64 = std::env::var("FUNK_INCREMENTS").map_or(1_000, |text| text.parse().unwrap());
    let mut nodes = nodes(
        "counters",
        &postgres.as_ref().map_or("log".to_owned(), Postgres::url),
    );
    (1..=3).for_each(|n| nodes.start(n));
    let key_of = |n: u64| {
        if n.is_multiple_of(2) {
            "hot".to_owned()
        } else {
            format!("k{}", n / 2 % 1_000)
        }
    };
    let owner = || retry(0, "GET /counters/hot", "", "").0;
    // Clients may run only a little ahead of the faults, so that each fault meets requests.
    let (next, done, allowed) = (AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(0));
    let seen = Mutex::new(BTreeMap::<String, BTreeSet<u64>>::new());
    let client = || {
        for n in std::iter::repeat_with(|| next.fetch_add(1, SeqCst)).take_while(|n| *n < 2 * each)
        {
            wait_until("the next fault is due", || n < allowed.load(SeqCst));
            let value = retry(
                n,
                &format!("POST /counters/{}", key_of(n)),
                &n.to_string(),
                "",
            )
            .1;
            let is_new = seen
                .lock()
                .unwrap()
                .entry(key_of(n))
                .or_default()
                .insert(value.parse().unwrap());
            assert!(is_new, "{value} was returned twice for {}", key_of(n));
            done.fetch_add(1, SeqCst);
        }
    };
    thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(client)).collect();
        let tenth = each / 5;
        let reach = |requests: u64| {
            allowed.store(requests + tenth, SeqCst);
            while done.load(SeqCst) < requests {
                assert!(
                    !clients.iter().any(|client| client.is_finished()),
                    "a client failed"
                );
                thread::sleep(Duration::from_millis(1));
            }
        };
        // A restarted node is back once it serves a key. Before that, another loss would cost the quorum.
        let serves = |n: u16| {
            let mut keys = (0..).map(|key| format!("GET /counters/probe{key}"));
            wait_until("the node serves", || {
                retry(0, &keys.next().unwrap(), "", "").0 == n
            });
        };
        (1..=3).for_each(serves);
        let victim = owner();
        reach(tenth);
        nodes.kill(&[victim]);
        reach(2 * tenth);
        nodes.start(victim);
        serves(victim);
        let victim = owner();
        reach(3 * tenth);
        nodes.signal(victim, Signal::STOP);
        // Every third request waits for the stopped node until its client times out.
        reach(3 * tenth + tenth.min(1_000));
        nodes.signal(victim, Signal::CONT);
        reach(6 * tenth);
        nodes.kill(&[1, 2, 3]);
        (1..=3).for_each(|n| nodes.start(n));
        reach(8 * tenth);
        if let Some(postgres) = &mut postgres {
            postgres.crash();
            let is_clear = |(head, body): (String, String)| {
                head.contains(" 503 ")
                    && body.contains("the store is unavailable")
                    && !body.contains("PostgreSQL")
            };
            wait_until("the outage is reported", || {
                send(1, "GET /counters/unloaded", "", "").is_some_and(is_clear)
                    && nodes.log().contains("PostgreSQL: ")
            });
            postgres.start(&[]);
        }
        allowed.store(u64::MAX, SeqCst);
    });
    let seen = seen.into_inner().unwrap();
    assert_eq!(
        seen.values().map(BTreeSet::len).sum::<usize>() as u64,
        2 * each
    );
    for (key, values) in seen {
        let stored: u64 = retry(0, &format!("GET /counters/{key}"), "", "")
            .1
            .parse()
            .unwrap();
        assert_eq!(
            (stored, values.last()),
            (values.len() as u64, Some(&stored)),
            "{key}"
        );
    }
    assert!(!nodes.log().contains(PASSWORD));
    println!("{each} increments of one key and {each} of 1,000 keys were all counted once");
}

#[test]
fn increments_in_the_log_are_exact_through_kills_and_pauses() {
    count_through_faults(None);
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn increments_in_postgres_are_exact_through_kills_pauses_and_its_crash() {
    let Some(mut postgres) = Postgres::create() else {
        return;
    };
    postgres.start(&[]);
    count_through_faults(Some(postgres));
}
