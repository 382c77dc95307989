//! The one address, and the state behind it.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, ErrorKind, Read};

use funk_harness::Signal;
use funk_harness::http::send_raw;
use http_body_util::BodyExt;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio_tungstenite::tungstenite::{self, Message};

use super::{Project, SERVER, ask, exits};
use crate::common::heavy;

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn state_survives_every_kind_of_stop() {
    let _alone = heavy();
    let Some(project) = Project::new("dev-state") else {
        return;
    };
    let dev = project.start(&[], SERVER);
    assert_eq!(dev.increment(), 1);
    for node in ["n1", "n2", "n3"] {
        dev.process.logs(&[&format!("{node} | listening")]);
    }
    exits(
        project.spawn(&[], SERVER),
        6,
        &["another `funk dev`", "--data-dir"],
    );
    dev.act("all", "kill");
    dev.act("all", "restart");
    assert_eq!(dev.increment(), 2);
    dev.act("all", "restart");
    assert_eq!(dev.increment(), 3);
    dev.process.signal(Signal::INT);
    exits(dev.process, 0, &[]);

    exits(
        project.spawn(&["--nodes", "1"], SERVER),
        6,
        &["created with --nodes 3"],
    );
    let dev = project.start(&[], SERVER);
    assert_eq!(dev.increment(), 4);
    dev.process.kill();
    assert_eq!(project.start(&[], SERVER).increment(), 5);
    assert_eq!(
        std::fs::read(project.path(".funk-dev/.gitignore")).unwrap(),
        b"*\n"
    );
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn the_address_avoids_paused_and_killed_nodes() {
    let _alone = heavy();
    let Some(project) = Project::new("dev-avoids") else {
        return;
    };
    let dev = project.start(&[], SERVER);
    let reached = || {
        let names: BTreeSet<_> = (0..3).map(|_| ask(&dev.address, "GET /node").1).collect();
        Vec::from_iter(names)
    };
    assert_eq!(reached(), ["n1", "n2", "n3"]);
    let mut pooled = BufReader::new(send_raw(
        &dev.address,
        "GET /node HTTP/1.1\r\nhost: a\r\n\r\n",
    ));
    let mut name = [0; 2];
    (&mut pooled)
        .lines()
        .map(Result::unwrap)
        .find(String::is_empty)
        .unwrap();
    pooled.read_exact(&mut name).unwrap();
    assert_eq!(&name, b"n1");

    dev.act("n1", "pause");
    assert_eq!(
        pooled.read_exact(&mut name).unwrap_err().kind(),
        ErrorKind::ConnectionReset
    );
    assert_eq!(reached(), ["n2", "n3"]);
    assert_eq!(dev.increment(), 1);
    dev.act("n1", "resume");
    dev.act("n2", "kill");
    assert_eq!(reached(), ["n1", "n3"]);
    assert_eq!(dev.increment(), 2);
    for (path, status) in [
        ("n2/pause", 409),
        ("n2/kill", 204),
        ("n4/kill", 404),
        ("n1/melt", 404),
    ] {
        assert_eq!(dev.ask(&format!("POST /nodes/{path}")).0, status, "{path}");
    }
    dev.act("n2", "restart");
    assert_eq!(reached(), ["n1", "n2", "n3"]);
    assert_eq!(dev.read("/status")["faults"], 2);
}

#[test]
fn the_address_carries_http2_events_and_websockets() {
    let Some(project) = Project::new("dev-protocols") else {
        return;
    };
    let dev = project.start(&["--nodes", "1", "--access-log", "-"], SERVER);
    // A stream of an empty key would end with the first entry.
    dev.post(
        "/batch/ann",
        r#"[{"method": "POST", "path": "/logs/events", "text": "first"}]"#,
    );
    let events = send_raw(&dev.address, "GET /follow/ann HTTP/1.1\r\nhost: a\r\n\r\n");
    let mut events = BufReader::new(events).lines().map(Result::unwrap);
    assert_eq!(events.next().unwrap(), "HTTP/1.1 200 OK");
    dev.post(
        "/batch/ann",
        r#"[{"method": "POST", "path": "/logs/events", "text": "hello"}]"#,
    );
    assert!(events.any(|line| line == "data: hello"));
    dev.process.logs(&[r#""path":"/batch/ann""#]);

    let (mut socket, _) =
        tungstenite::client("ws://localhost/socket/ann", send_raw(&dev.address, "")).unwrap();
    socket.send(Message::text("echo")).unwrap();
    assert_eq!(socket.read().unwrap(), Message::text("echo"));

    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let socket = TokioIo::new(tokio::net::TcpStream::connect(&dev.address).await.unwrap());
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), socket)
                .await
                .unwrap();
        tokio::spawn(connection);
        let request = http::Request::post("http://localhost/durable/ann").body(String::new());
        let response = sender.send_request(request.unwrap()).await.unwrap();
        assert_eq!(response.collect().await.unwrap().to_bytes(), "1");
    });
    let log = dev.process.stderr.text();
    for noise in ["at_ms", "FUNK_PROGRAM", "not ready until"] {
        assert!(!log.contains(noise), "{log}");
    }
}

#[test]
fn the_file_of_a_deployment_can_be_used() {
    let Some(project) = Project::new("dev-file") else {
        return;
    };
    project.write(
        "funk.toml",
        "name = 'shop-0'\njoin = ['127.0.0.1:1']\ntls = 'missing'\ndata-dir = 'production'\nupstream = 'unix:shop.sock'\n\
         upstream-ca = 'missing'\nstate = 'log'\n\
         cluster = 'shop'\nshards = 5\nshutdown-timeout = 7.5\ntag = ['zone=a']\nroute = ['/durable key=path:1', '/node key=none']",
    );
    let dev = project.start(&["--nodes", "1", "--http", "0", "--data-dir", "."], SERVER);
    dev.process
        .logs(&["ignoring data-dir (funk.toml), join (funk.toml)"]);
    assert_eq!(dev.increment(), 1);
    let status = dev.read("/status");
    assert_eq!(status["cluster"], "shop");
    assert_eq!(status["nodes"][0]["shards"], 5);
    assert!(!project.path("production").exists() && !project.path(".gitignore").exists());
}
