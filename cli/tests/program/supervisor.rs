//! What systemd hears of a node: when it serves, and how long it takes to leave.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use funk_harness::Signal;

use crate::common::Scratch;

/// Ends what would hang; no test measures time.
const HANG: Duration = Duration::from_secs(60);

/// The next message that has this line.
fn told(socket: &UnixDatagram, line: &str) -> String {
    let mut buffer = [0; 4_096];
    loop {
        let length = socket.recv(&mut buffer).unwrap();
        let message = str::from_utf8(&buffer[..length]).unwrap();
        if message.lines().any(|said| said == line) {
            return message.to_owned();
        }
    }
}

#[test]
fn the_service_manager_hears_when_a_node_serves_and_when_it_leaves() {
    let scratch = Scratch::new("notify");
    let path = scratch.join("socket");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(HANG)).unwrap();
    let variable = format!("NOTIFY_SOCKET={path}");
    let mut node = scratch.node_by(
        &["env", &variable],
        &["--name", "n1", "--listen", "127.0.0.1:0"],
    );
    assert!(told(&socket, "READY=1").contains("STATUS=operational"));
    node.signal(Signal::TERM);
    // Ten seconds to leave, and ten more.
    assert!(told(&socket, "STOPPING=1").contains("EXTEND_TIMEOUT_USEC=20000000"));
    assert_eq!(node.wait().code(), Some(0));
}
