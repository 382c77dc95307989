//! `funk node --http`: what probes and monitoring ask.

use funk_harness::http::send;
use serde_json::Value;

use crate::common::{Scratch, until};

/// The status line and the body.
fn get(addr: &str, host: &str, path: &str) -> (String, String) {
    let response = send(
        addr,
        &format!("GET {path}"),
        &format!("Host: {host}\r\n"),
        b"",
    )
    .read();
    (
        response.head.lines().next().unwrap().to_owned(),
        response.text(),
    )
}

#[test]
fn a_node_answers_probes_and_shows_its_status() {
    let scratch = Scratch::new("health");
    let test_dir = ["--name", "n1", "--listen", "127.0.0.1:0"];
    let http = ["--http", "0", "--http-host", "n1.example"];
    let mut node = scratch.node(&[&test_dir[..], &http].concat());
    let addr = node.address("serves_health");
    assert!(addr.starts_with("127.0.0.1:"), "a port alone is private");
    node.operational();
    for path in ["/livez", "/readyz", "/settledz"] {
        let (status, _) = get(&addr, "n1.example", path);
        assert_eq!(status, "HTTP/1.1 200 OK", "{path}");
    }
    let (status, body) = get(&addr, &addr, "/status");
    assert_eq!(status, "HTTP/1.1 200 OK");
    let shown: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(shown["node"], "n1");
    assert_eq!(shown["state"], "operational");
    let scraped = |line: &str| {
        let (status, text) = get(&addr, &addr, "/metrics");
        assert_eq!(status, "HTTP/1.1 200 OK");
        match text.lines().any(|found| found == line) {
            true => Ok(()),
            false => Err(text),
        }
    };
    let connect = node.addr.to_string();
    let calls = ["call", "--connect", &connect, "--increment", "apples"];
    scratch.funk(&calls).succeeds();
    // The state is looked up once a second.
    for line in [
        "funk_state{node=\"n1\",state=\"operational\"} 1",
        "funk_shards_owned{node=\"n1\"} 1024",
        "funk_requests_total{node=\"n1\",outcome=\"done\"} 1",
    ] {
        until(|| scraped(line), Result::is_ok).unwrap();
    }
    let (status, _) = get(&addr, "elsewhere.example", "/status");
    assert_eq!(status, "HTTP/1.1 421 Misdirected Request");
}
