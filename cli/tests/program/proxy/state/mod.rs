//! `--state` and `--one-at-a-time`.

mod archive;
mod backups;
mod callers;
mod calls;
mod changes;
mod collections;
mod examples;
mod following;
mod handlers;
mod indexes;
mod job_world;
mod kinds;
mod lapses;
mod leaving;
mod log;
mod merges;
mod non_member;
mod operations;
mod overload;
mod positions;
mod puppet;
mod reads;
mod receipts;
mod rejections;
mod released;
mod released_history;
mod released_jobs;
mod repairs;
mod restores;
mod saves;
mod secrets;
mod steps;
mod streams;
mod tails;
mod tenancy;
mod timers;
mod tries;
mod upgrade;
mod waiting;

use std::net::{TcpListener, TcpStream};

use funk_harness::fleet::Fleet;
use funk_harness::postgres_server;
use funk_state::limits::MAX_STATE_BYTES;
use serde_json::json;

use crate::common::{Scratch, free};
use puppet::{ALONE, Puppet, send};

const KEY: &str = "Idempotency-Key: k1\r\n";
const EARLY_HEAD: &str = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 4\r\n\r\n";

#[test]
fn values_are_committed_by_success_and_discarded_by_failure() {
    let scratch = Scratch::new("state-values");
    let proxy = Puppet::alone(&scratch, "--state log");
    proxy.value("ann").is(404, "");
    let largest: Vec<u8> = (0..=255).cycle().take(MAX_STATE_BYTES).collect();
    for value in [&largest[..], b"", b"one"] {
        proxy.store("ann", value);
        let read = proxy.value("ann");
        assert!(read.status() == 200 && read.body == value);
    }
    proxy.value("bob").is(404, "");

    let (mut client, mut handler) = proxy.call("POST /c/ann", "");
    handler.put("two");
    handler.state("GET", "").is(200, "two");
    handler.respond(400, "rejected");
    client.read().is(400, "rejected");
    handler.put("late").is(410, "expired");
    for broken in ["", "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\npart"] {
        let (mut client, mut handler) = proxy.call("POST /c/ann", "");
        handler.put("three");
        handler.peer.write(broken);
        drop(handler);
        client.read().is(502, "");
    }
    // A program that ignores an error cannot report success.
    for (method, below, bytes, status, outcome, text) in [
        ("PUT", "", MAX_STATE_BYTES + 1, 413, 413, "at most 524288"),
        ("PUT", "/timers/t?after=1", 0, 400, 500, "--timer"),
        ("POST", "", 1, 400, 500, "expected GET, PUT or DELETE"),
    ] {
        let (mut client, mut handler) = proxy.call("POST /c/ann", "");
        handler.put("four");
        let mut wrong = handler.begin(method, below, &vec![0; bytes]);
        wrong.read().is(status, text);
        handler.respond(200, "");
        client.read().is(outcome, text);
    }
    proxy.value("ann").is(200, "one");

    let (mut client, mut handler) = proxy.call("DELETE /c/ann", "");
    handler.state("DELETE", "").is(204, "");
    handler.respond(200, "");
    client.read().is(200, "");
    handler.state("GET", "").is(410, "expired");
    proxy.value("ann").is(404, "");
}

#[test]
fn clients_cannot_supply_the_headers_of_state_and_timers() {
    let scratch = Scratch::new("state-headers");
    for (arguments, path, urls) in [
        ("--state log", "/c/ann", 1),
        ("--state log", "/", 0),
        ("", "/c/ann", 0),
    ] {
        let proxy = Puppet::alone(&scratch, arguments);
        let forged = "Funk-State: forged\r\nfunk_state: forged\r\nfunk-timer: forged\r\n";
        let head = proxy.call(&format!("GET {path}"), forged).1.request.head;
        assert!(!head.contains("forged"), "{head}");
        assert_eq!(head.to_lowercase().matches("funk-state").count(), urls);
    }
}

#[test]
fn commits_are_counted_in_the_metrics() {
    let scratch = Scratch::new("state-metrics");
    let [web] = free();
    let proxy = Puppet::alone(
        &scratch,
        &format!("--state log --node-http {web} --node-http-host test"),
    );
    proxy.store("ann", b"one");
    let metrics = send(&web, "GET /metrics", "", b"").read();
    metrics.is(200, "funk_entities_commit_seconds_count{node=\"n1\"} 1\n");
    metrics.is(
        200,
        "funk_entities_commit_records_bucket{node=\"n1\",le=\"64\"} 1\n",
    );
}

#[test]
fn the_first_use_locks_the_key() {
    let scratch = Scratch::new("state-lock");
    let proxy = Puppet::alone(&scratch, "--state log");
    let (_unlocked, _unused) = proxy.call("POST /c/ann", "");
    let (mut client, mut first) = proxy.call("POST /c/ann", "");
    first.state("GET", "").is(404, "");
    let (_client, second) = proxy.call("POST /c/ann", "");
    let mut waiting = second.begin("GET", "", b"");
    proxy.store("bob", "other keys are free");
    first.put("first");
    first.respond(200, "");
    client.read().is(200, "");
    waiting.read().is(200, "first");
}

#[test]
fn a_cycle_and_a_hanging_timer_end_at_the_lock_timeout() {
    let scratch = Scratch::new("state-cycle");
    let proxy = Puppet::start_by(
        &scratch,
        &[
            "sh",
            "-c",
            "exec \"$@\" --route '/account key=cookie:session kind=proxy'",
            "sh",
        ],
        &format!("{ALONE} --state log --timer /fired --lock-timeout 3 --deadline 3600"),
    );
    let (mut client, mut outer) = proxy.call("POST /c/s3cret", "");
    outer.put("outer");
    // As if the program called its own key.
    proxy.value("s3cret").is(404, "");
    outer.put("late").is(504, "--lock-timeout");
    outer.respond(200, "");
    client.read().is(504, "--lock-timeout");
    proxy.value("s3cret").is(404, "");
    proxy.node.logs(&["a key was locked", "shard=", "key=#"]);

    let (_client, mut handler) = proxy.call("POST /c/s3cret", "");
    handler.state("PUT", "/timers/t?at=1").is(204, "");
    handler.respond(200, "");
    let _hanging = proxy.next("POST /fired");
    proxy
        .node
        .logs(&["a timer failed", "--lock-timeout", "shard=", "proxy #"]);
    // The key may be a session cookie.
    assert!(!proxy.node.log().contains("s3cret"));
}

#[test]
fn a_use_beyond_the_open_files_fails_its_request() {
    const FILES: usize = 150;
    let scratch = Scratch::new("state-files");
    let limited = format!("ulimit -n {FILES} && exec \"$@\"");
    let way = ["sh", "-c", &limited, "sh"];
    let proxy = Puppet::start_by(&scratch, &way, &format!("{ALONE} --state log"));
    let (mut client, mut handler) = proxy.call("PUT /c/ann", "");
    let mut first = handler.begin("PUT", "", b"half");
    first.read().is(204, "");
    let url = handler.request.header("funk-state").unwrap();
    let connect = |_| TcpStream::connect(url.split('/').nth(2).unwrap()).unwrap();
    // A third of the files is reserved.
    let _idle: Vec<_> = (0..FILES - FILES / 3).map(connect).collect();
    handler.put("whole").is(503, "open files");
    handler.respond(200, "");
    client.read().is(503, "open files");
}

#[test]
fn a_repeat_with_an_idempotency_key_does_not_reach_the_program() {
    let scratch = Scratch::new("state-repeat");
    let proxy = Puppet::alone(&scratch, "--state log");
    let (mut client, handler) = proxy.call("POST /c/ann", KEY);
    handler.put("lost");
    drop(handler);
    client.read().is(502, "");
    // A failure is not recorded. This attempt succeeds without using the state.
    let (mut client, mut handler) = proxy.call("POST /c/ann", KEY);
    let mut concurrent = send(&proxy.http, "POST /c/ann", KEY, b"");
    proxy.value("bob");
    handler.state("POST", "/rollback").is(204, "");
    handler.respond(201, "charged");
    client.read().is(201, "charged");
    concurrent.read().is(201, "charged");
    let repeat = |body| send(&proxy.http, "POST /c/ann", KEY, body).read();
    repeat(b"").is(201, "charged");
    repeat(b"other").is(422, "different request");
    proxy.value("ann").is(404, "");

    // A client that gives up does not cancel the request.
    let (client, mut handler) = proxy.call("POST /c/joe", KEY);
    drop(client);
    let mut retry = send(&proxy.http, "POST /c/joe", KEY, b"");
    proxy.value("bob");
    handler.put("slow").is(204, "");
    handler.respond(200, "slow");
    retry.read().is(200, "slow");

    // The program sends its head before it uses the state. If it then crashes, no receipt blocks the retry.
    for crashes in [true, false] {
        let (mut client, mut handler) = proxy.call("POST /c/sue", KEY);
        handler.peer.write(EARLY_HEAD);
        proxy.value("bob");
        handler.state("GET", "").is(404, "");
        handler.put("after the head").is(204, "");
        if crashes {
            drop(handler);
            client.read().is(502, "incomplete");
        } else {
            handler.peer.write("done");
            client.read().is(200, "done");
        }
    }
    send(&proxy.http, "POST /c/sue", KEY, b"")
        .read()
        .is(200, "done");
    proxy.value("sue").is(200, "after the head");
}

#[test]
fn an_idempotent_request_is_resent_without_the_changes_of_its_first_attempt() {
    let scratch = Scratch::new("state-resend");
    let proxy = Puppet::alone(&scratch, "--state log");
    let (mut client, first) = proxy.call("PUT /c/ann", "");
    first.put("first");
    drop(first);
    let mut second = proxy.next("PUT /c/ann");
    second.state("GET", "").is(404, "");
    second.respond(200, "second");
    client.read().is(200, "second");
}

#[test]
fn a_post_is_not_repeated_on_the_next_owner() {
    let scratch = Scratch::new("state-owner");
    let fleet = Fleet::new(&scratch, 3, None).shards(1);
    let start = |n| Puppet::start(&scratch, &format!("{} --state log", fleet.flags(n)));
    let mut proxies = Vec::from([0, 1, 2].map(start));
    let arrival = |proxies: &[Puppet]| {
        let mut each = proxies.iter().enumerate().cycle();
        let begun = std::time::Instant::now();
        let found = each.find_map(|(n, proxy)| {
            assert!(begun.elapsed() < crate::common::HANG);
            let handler = proxy
                .requests
                .recv_timeout(std::time::Duration::from_millis(5));
            Some((n, handler.ok()?))
        });
        found.unwrap()
    };
    proxies
        .iter_mut()
        .for_each(|proxy| proxy.node.operational());
    // Through each node, so that two of them outlive the owner.
    let mut clients: Vec<_> = (proxies.iter())
        .map(|proxy| send(&proxy.http, "POST /c/ann", "", b""))
        .collect();
    let handlers = [(); 3].map(|()| arrival(&proxies));
    let owner = handlers[2].0;
    drop((proxies.remove(owner), clients.remove(owner)));
    for client in &mut clients {
        let response = client.read();
        assert_eq!(
            (response.status(), response.header("funk-executed")),
            (502, Some("maybe"))
        );
    }
    let _client = send(&proxies[0].http, "GET /c/ann", "", b"");
    assert!(arrival(&proxies).1.request.head.starts_with("GET"));
}

#[test]
fn bytes_are_exported_and_imported() {
    let scratch = Scratch::new("state-export");
    let proxy = Puppet::alone(&scratch, "--state log");
    let (addr, file) = (proxy.node.addr.to_string(), scratch.join("lines"));
    let state =
        |arguments: &[&str]| scratch.funk(&[&["state"], arguments, &["--connect", &addr]].concat());
    let values: [(&str, &[u8]); 3] = [("a", b"\xff\0\n"), ("b", b"{\n\"\xc3\xa9"), ("c", b"")];
    values
        .iter()
        .for_each(|(key, value)| proxy.store(key, value));
    let line = json!({"kind": "proxy", "key": "a", "base64": "/wAK"});
    assert!(state(&["export"]).json().contains(&line));
    let line = json!({"kind": "proxy", "key": "b", "text": "{\n\"é"});
    assert!(state(&["export"]).json().contains(&line));
    assert_eq!(state(&["list", "proxy"]).succeeds().lines().count(), 3);
    std::fs::write(&file, state(&["export"]).succeeds()).unwrap();
    values
        .iter()
        .for_each(|(key, _)| proxy.store(key, "changed"));
    state(&["import", &file]).succeeds();
    for (key, value) in values {
        let read = proxy.value(key);
        assert_eq!((read.status(), &read.body[..]), (200, value));
    }
    for (fields, reason) in [
        (r#""version":1,"state":7"#, "holds bytes"),
        (r#""base64":"?""#, "`base64` cannot be read"),
        (r#""text":"","base64":"""#, "only one of"),
    ] {
        std::fs::write(&file, format!(r#"{{"kind":"proxy","key":"a",{fields}}}"#)).unwrap();
        state(&["import", &file]).fails(1, &[reason]);
    }
}

#[test]
fn a_database_that_is_down_fails_only_uses_of_the_state_and_passwords_stay_secret() {
    let scratch = Scratch::new("state-down");
    let database = TcpListener::bind("127.0.0.1:0").unwrap();
    let location = format!("{}/shop", database.local_addr().unwrap());
    std::thread::spawn(move || database.incoming().for_each(drop));
    let proxy = Puppet::alone(
        &scratch,
        &format!("--state postgres://ann:s3cret@{location}"),
    );
    proxy.node.logs(&["password in --state", "PGPASSWORD"]);
    for (method, status) in [("GET", 503), ("POST", 502)] {
        let (mut client, mut handler) = proxy.call(&format!("{method} /c/ann"), "");
        handler.state("GET", "").is(503, "see the log");
        proxy.node.logs(&["PostgreSQL"]);
        handler.respond(200, "");
        client.read().is(status, "the store is unavailable");
    }
    send(&proxy.http, "POST /c/ann", KEY, b"")
        .read()
        .is(503, "the store is unavailable");
    let (mut client, mut handler) = proxy.call("GET /c/ann", "");
    handler.respond(200, "without state");
    client.read().is(200, "without state");

    assert!(!proxy.node.log().contains("s3cret"));
    for wrong in ["mysql://ann:s3cret@db", "postgres://ann:s3cret@db:port"] {
        let arguments = format!(
            "proxy --http 127.0.0.1:0 --upstream http://{} --key path:1 --state {wrong}",
            proxy.http
        );
        let ran = scratch.funk(&arguments.split(' ').collect::<Vec<_>>());
        ran.fails(2, &["--state", "postgres://"]);
        assert!(!ran.err.contains("s3cret"));
    }
}

#[test]
fn one_at_a_time_waits_for_the_program_even_if_the_client_has_left_and_the_lease_has_expired() {
    let scratch = Scratch::new("state-serial");
    let proxy = Puppet::alone(&scratch, "--one-at-a-time");
    let (client, mut first) = proxy.call("POST /c/ann/1", "");
    assert_eq!(first.request.header("funk-state"), None);
    let mut waiting = send(&proxy.http, "POST /c/ann/2", "", b"");
    drop(client);
    let only_other_keys_pass = || {
        for _ in 0..10 {
            let (mut client, mut other) = proxy.call("POST /c/bob", "");
            other.respond(200, "");
            client.read().is(200, "");
        }
    };
    only_other_keys_pass();
    first.respond(200, "");
    let mut second = proxy.next("POST /c/ann/2");

    lapses::pause(&proxy);
    let mut third = send(&proxy.http, "POST /c/ann/3", "", b"");
    only_other_keys_pass();
    second.respond(200, "second");
    waiting.read().is(200, "second");
    proxy.next("POST /c/ann/3").respond(200, "third");
    third.read().is(200, "third");

    let proxy = Puppet::alone(&scratch, "--one-at-a-time --lock-timeout 2 --deadline 3600");
    let (mut client, _hanging) = proxy.call("POST /c/ann/1", "");
    proxy.call("POST /c/ann/2", "");
    client.read().is(502, "--lock-timeout");
}
