//! WebSockets through proxies: how they end, and how many there can be.
#![cfg(unix)]

use funk_harness::Signal;
use futures_util::{SinkExt, StreamExt};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{WebSocketStream, client_async_with_config};

use super::world::{World, post};

type Socket = WebSocketStream<TcpStream>;

/// A path whose key this node owns.
fn path_of(world: &World, owner: &str) -> String {
    let is_there = |path: &String| {
        let response = world.ask(&world.http[0], post(path, "text/plain", ""));
        response.headers()["funk-owner"] == owner
    };
    let mut paths = (0..200).map(|n| format!("/rooms/{n}"));
    paths.find(is_there).expect("it owns a shard")
}

/// Tries again after 502: if the machine stalls for longer than a lease, handshakes in flight fail.
async fn connect(http: &str, path: &str) -> Socket {
    let small = WebSocketConfig::default().read_buffer_size(256);
    for _ in 0..3 {
        let stream = TcpStream::connect(http).await.unwrap();
        match client_async_with_config(format!("ws://shop{path}"), stream, Some(small)).await {
            Err(Error::Http(response)) if response.status() == 502 => {}
            connected => return connected.unwrap().0,
        }
    }
    panic!("each handshake got 502");
}

async fn echoes(socket: &mut Socket) {
    socket.send(Message::text("hello")).await.unwrap();
    assert_eq!(
        socket.next().await.unwrap().unwrap(),
        Message::text("hello")
    );
}

/// Opens a WebSocket through the first proxy and one through the owner itself.
fn connect_both(world: &World, owner: usize, path: &str) -> [Socket; 2] {
    [0, owner].map(|origin| {
        let mut socket = world.wait(connect(&world.http[origin], path));
        world.wait(echoes(&mut socket));
        socket
    })
}

fn close_code(world: &World, mut socket: Socket) -> u16 {
    match world.wait(socket.next()) {
        Some(Ok(Message::Close(Some(close)))) => close.code.into(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn websockets_get_1012_when_their_owner_stalls_for_too_long_or_leaves() {
    let mut world = World::start::<3>("proxy-streams");
    let of_stalled = path_of(&world, "n2");

    let [forwarded, direct] = connect_both(&world, 1, &of_stalled);
    world.nodes[1].signal(Signal::STOP);
    // This waits for the next owner.
    let mut request = post(&of_stalled, "text/plain", "");
    *request.method_mut() = http::Method::GET;
    assert_ne!(
        world.ask(&world.http[0], request).headers()["funk-owner"],
        "n2"
    );
    // Rule C7a: this one does not wait for its owner.
    assert_eq!(close_code(&world, forwarded), 1012);
    world.nodes[1].signal(Signal::CONT);
    assert_eq!(close_code(&world, direct), 1012);
    let warning = ["WARN", "lease expired", "connections=2", "--failover"];
    world.nodes[1].logs(&warning);
    assert_eq!(world.nodes[1].log().matches("were cut").count(), 1);

    // When the stalled node has a shard again, the others have one each.
    world.nodes[1].event("shards_gained");
    let sockets = connect_both(&world, 2, &path_of(&world, "n3"));
    world.nodes[2].signal(Signal::TERM);
    assert_eq!(sockets.map(|socket| close_code(&world, socket)), [1012; 2]);
    world.nodes[2].succeeds();
    let log = world.nodes[2].log();
    assert!(!log.contains("delay the hand-over"), "{log}");
}

#[cfg(target_os = "linux")]
mod many {
    use std::io::{BufRead, BufReader, Write};
    use std::process::{Command, Stdio};
    use std::time::Duration;

    use futures_util::stream::iter;
    use rustix::process::{Resource, getrlimit, setrlimit};

    use super::*;
    use crate::common::Node;

    const SOCKETS: usize = 10_000;
    /// Set in the process of the clients, to the proxy's address and the path. One process cannot count on files for both ends.
    const TARGET: &str = "FUNK_TEST_WEBSOCKETS";

    fn resident_kib(node: &Node) -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
        let line = status.lines().find(|line| line.starts_with("VmRSS:"));
        line.unwrap()
            .split_whitespace()
            .nth(1)
            .unwrap()
            .parse()
            .unwrap()
    }

    /// The processor time that it has used, in hundredths of a second.
    fn ticks(node: &Node) -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", node.pid())).unwrap();
        let user_and_system = stat.split_whitespace().skip(13).take(2);
        user_and_system
            .map(|ticks| ticks.parse::<u64>().unwrap())
            .sum()
    }

    /// Opens the sockets and prints a line. After a line of input, expects the owner to leave.
    async fn clients(http: &str, path: &str) {
        let connecting = iter(0..SOCKETS).map(|_| connect(http, path));
        let mut sockets: Vec<_> = connecting.buffer_unordered(64).collect().await;
        iter(&mut sockets).for_each_concurrent(64, echoes).await;
        println!("all open");
        std::io::stdin().read_line(&mut String::new()).unwrap();
        let closes = async |mut socket: Socket| match socket.next().await {
            Some(Ok(Message::Close(Some(close)))) => assert_eq!(u16::from(close.code), 1012),
            other => panic!("{other:?}"),
        };
        iter(sockets).for_each_concurrent(None, closes).await;
    }

    #[test]
    #[ignore = "opens 10,000 WebSockets; .ci/full proxy runs it on the optimised program"]
    fn long_ten_thousand_websockets_from_one_peer_leave_room_and_close_cleanly() {
        let mut files = getrlimit(Resource::Nofile);
        files.current = files.maximum;
        setrlimit(Resource::Nofile, files).unwrap();
        if let Ok(target) = std::env::var(TARGET) {
            let (http, path) = target.split_once(' ').unwrap();
            let runtime = tokio::runtime::Runtime::new().unwrap();
            return runtime.block_on(clients(http, path));
        }
        let mut world = World::start::<2>("proxy-many-sockets");
        let path = path_of(&world, "n2");
        let before: Vec<_> = world.nodes.iter().map(resident_kib).collect();
        let mut clients = Command::new(std::env::current_exe().unwrap())
            .args(["--ignored", "--nocapture", "long_ten_thousand_websockets"])
            .env(TARGET, format!("{} {path}", world.http[0]))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(clients.stdout.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().ends_with("all open")));
        for (at, role) in ["origin", "owner"].into_iter().enumerate() {
            let kib = resident_kib(&world.nodes[at]).saturating_sub(before[at]) / SOCKETS;
            let ticks_before = ticks(&world.nodes[at]);
            std::thread::sleep(Duration::from_secs(2));
            let percent = (ticks(&world.nodes[at]) - ticks_before) / 2;
            println!("{role}: {kib} KiB for each WebSocket; idle, {percent} % of a core");
            assert!(kib < 128);
        }
        let upload = post(&path, "text/plain", "x".repeat(1 << 20));
        let echoed = world.ask(&world.http[0], upload).into_body();
        let echoed = world.wait(http_body_util::BodyExt::collect(echoed));
        assert_eq!(echoed.unwrap().to_bytes().len(), 1 << 20);
        writeln!(clients.stdin.as_ref().unwrap()).unwrap();
        world.nodes[1].signal(Signal::TERM);
        assert!(clients.wait().unwrap().success());
        world.nodes[1].succeeds();
    }
}
