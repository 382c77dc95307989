//! `App::run`: the README's program as real processes.
#![cfg(unix)]

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::process::Command;

use funk_harness::Signal;
use funk_harness::examples::Nodes;
use funk_harness::ports::FixedPorts;
use funk_harness::process::{PATIENCE, Process, built};
use funk_harness::program::{free, until};
use funk_harness::test_dir::TestDir;

/// Repeats a request until it gets 200 and its response contains `expected`.
#[track_caller]
fn expect(address: &str, request: &str, body: &str, expected: &str) {
    let send = || {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let headers = format!("Idempotency-Key: k{body}\r\nContent-Length: {}", body.len());
        write!(
            stream,
            "{request} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}\r\n\r\n{body}"
        )?;
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response)
    };
    let holds = |text: &String| text.starts_with("HTTP/1.1 200") && text.contains(expected);
    until(|| send().unwrap_or_else(|error| error.to_string()), holds);
}

fn shop(dir: &TestDir, variables: &[(&str, &str)]) -> Process {
    let mut command = Command::new(built("examples/shop"));
    command
        .current_dir(dir.folder())
        .envs(variables.iter().copied());
    Process::spawn(command, dir, "shop")
}

#[test]
fn local_nodes_keep_a_cart_through_a_crash_and_a_departure() {
    let mut nodes = Nodes::new("shop", |n| {
        let mut command = Command::new(built("examples/shop"));
        command.envs((n > 1).then(|| ("FUNK_LOCAL_NODE", n.to_string())));
        command
    });
    nodes.start(1);
    expect(
        "127.0.0.1:8081",
        "POST /carts/ann",
        "figs",
        "funk-owner: n1",
    );
    nodes.kill(&[1]);
    nodes.start(1);
    nodes.start(2);
    expect(
        "127.0.0.1:9082",
        "GET /metrics",
        "",
        r#"funk_voters{node="n2"} 2"#,
    );
    expect("127.0.0.1:9082", "GET /settledz", "", "ok");
    nodes.terminate(1);
    expect(
        "127.0.0.1:8082",
        "POST /carts/ann",
        "tea",
        r#"["figs","tea"]"#,
    );
}

#[test]
fn a_deployed_node_reads_its_file_and_notifies_systemd() {
    let dir = TestDir::new("app");
    let [listen, http, probes] = free();
    let file = format!("listen = '{listen}'\nhttp = '{http}'\nnode-http = '{probes}'");
    std::fs::write(dir.folder().join("shop.toml"), file).unwrap();
    // The test's own folder may be too long a path for a socket.
    let socket = std::env::temp_dir().join(format!("funk-app-{}", std::process::id()));
    let systemd = UnixDatagram::bind(&socket).unwrap();
    systemd.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut node = shop(
        &dir,
        &[
            ("FUNK_CONFIG", "shop.toml"),
            ("NOTIFY_SOCKET", socket.to_str().unwrap()),
        ],
    );
    let notification = || {
        let mut buffer = [0; 1_024];
        let length = systemd.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };
    until(notification, |text| text.contains("READY=1"));
    std::fs::remove_file(socket).unwrap();
    expect(&probes, "GET /readyz", "", "ok");
    // Not `n1`, which every machine with this file would be.
    expect(&http, "POST /carts/ann", "figs", "funk-owner: node-");
    assert!(dir.folder().join("data/node/identity").exists());
    node.signal(Signal::TERM);
    assert!(node.wait().success(), "{}", node.describe());
}

#[test]
fn a_bad_setting_is_named_and_has_its_exit_status() {
    let _ports = FixedPorts::Defaults.claim();
    let dir = TestDir::new("app-settings");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = listener.local_addr().unwrap().to_string();
    for (variable, value, status, message) in [
        (
            "FUNK_LOCAL_NODE",
            "two",
            2,
            "(FUNK_LOCAL_NODE): expected a number",
        ),
        ("FUNK_LOCAL_NODE", "65535", 2, "from 1 to 64"),
        (
            "FUNK_NODE_HTTP",
            "nowhere",
            2,
            "(FUNK_NODE_HTTP): expected an address",
        ),
        ("FUNK_FEED", "1G", 2, "expected a number of MiB"),
        ("FUNK_AWAIT_RESTORE", "maybe", 2, "expected true or false"),
        ("FUNK_SHARDS", "many", 2, "FUNK_SHARDS"),
        (
            "FUNK_STATE",
            "mysql://ann:secret@localhost",
            2,
            "FUNK_STATE: ",
        ),
        ("FUNK_HTTP", &taken, 4, "FUNK_HTTP: cannot listen"),
    ] {
        let mut node = shop(&dir, &[(variable, value)]);
        assert_eq!(node.wait().code(), Some(status), "{}", node.describe());
        assert!(node.stderr.wait_closed(PATIENCE));
        let printed = node.stderr.text();
        assert!(
            printed.contains(message) && !printed.contains("secret"),
            "{printed}"
        );
    }
}

#[test]
fn a_node_can_await_a_restore() {
    let dir = TestDir::new("app-restore");
    let [listen, http, probes] = free();
    let _node = shop(
        &dir,
        &[
            ("FUNK_LISTEN", &listen),
            ("FUNK_HTTP", &http),
            ("FUNK_NODE_HTTP", &probes),
            ("FUNK_AWAIT_RESTORE", "true"),
        ],
    );
    expect(&probes, "GET /status", "", "funk state restore");
}
