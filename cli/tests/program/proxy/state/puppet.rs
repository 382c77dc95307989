//! A program whose every step the test takes itself.

use std::net::TcpListener;
use std::sync::mpsc;

pub(super) use funk_harness::http::{Message, Peer, send, send_to};

use crate::common::{HANG, Node, Scratch};

pub(super) const ALONE: &str = "--name n1 --listen 127.0.0.1:0 --shards 2";

/// A request that has reached the program.
pub(super) struct Handler {
    pub(super) request: Message,
    pub(super) peer: Peer,
}

impl Handler {
    /// Sends a request to the state URL, with `below` appended.
    pub(super) fn begin(&self, method: &str, below: &str, body: &[u8]) -> Peer {
        send_to(method, &self.url(below), "", body)
    }

    pub(super) fn url(&self, below: &str) -> String {
        self.request.header("funk-state").unwrap().to_owned() + below
    }

    pub(super) fn state(&self, method: &str, below: &str) -> Message {
        self.begin(method, below, b"").read()
    }

    pub(super) fn put(&self, value: impl AsRef<[u8]>) -> Message {
        self.begin("PUT", "", value.as_ref()).read()
    }

    pub(super) fn respond(&mut self, status: u16, body: &str) {
        let length = body.len();
        let head =
            format!("HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
        // Apart, as most servers send them.
        self.peer.write(&head);
        self.peer.write(body);
    }
}

/// A proxy and its program.
pub(super) struct Puppet {
    pub(super) node: Node,
    pub(super) http: String,
    pub(super) requests: mpsc::Receiver<Handler>,
}

impl Puppet {
    pub(super) fn start(scratch: &Scratch, arguments: &str) -> Self {
        Self::start_by(scratch, &[], arguments)
    }

    /// Starts the proxy of another release.
    pub(super) fn start_program(scratch: &Scratch, program: &str, arguments: &str) -> Self {
        let in_place_of_funk = ["sh", "-c", r#"shift; exec "$0" "$@""#, program];
        Self::start_by(scratch, &in_place_of_funk, arguments)
    }

    /// Starts the proxy by way of a program that ends as `funk`.
    pub(super) fn start_by(scratch: &Scratch, way: &[&str], arguments: &str) -> Self {
        Self::launch(scratch, way, arguments, None)
    }

    /// A cluster of one node, whose program declares these handlers of changes.
    pub(super) fn with_readers(scratch: &Scratch, arguments: &str, readers: &'static str) -> Self {
        Self::launch(scratch, &[], &format!("{ALONE} {arguments}"), Some(readers))
    }

    fn launch(
        scratch: &Scratch,
        way: &[&str],
        arguments: &str,
        readers: Option<&'static str>,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let upstream = listener.local_addr().unwrap();
        let (sender, requests) = mpsc::channel();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let (sender, mut peer) = (sender.clone(), Peer::new(stream.unwrap()));
                std::thread::spawn(move || {
                    // The proxy probes a program that keeps a request waiting.
                    let request = peer
                        .try_read()
                        .filter(|request| !request.head.starts_with("OPTIONS / "))?;
                    let mut handler = Handler { request, peer };
                    // With a feed, the proxy asks for handlers of changes.
                    if handler.request.header("funk-caller") == Some("readers") {
                        handler.respond(readers.map_or(404, |_| 200), readers.unwrap_or_default());
                        return None;
                    }
                    sender.send(handler).ok()
                });
            }
        });
        let flags = format!("--upstream http://{upstream} --key path:1 {arguments}");
        let (node, http) = scratch.proxy_by(way, &flags);
        Self {
            node,
            http,
            requests,
        }
    }

    /// A cluster of one node.
    pub(super) fn alone(scratch: &Scratch, arguments: &str) -> Self {
        Self::start(scratch, &format!("{ALONE} {arguments}"))
    }

    /// The next request that reaches the program, which must begin with `request`.
    #[track_caller]
    pub(super) fn next(&self, request: &str) -> Handler {
        let handler = self.requests.recv_timeout(HANG).unwrap();
        assert!(
            handler.request.head.starts_with(request),
            "{:?}",
            handler.request
        );
        handler
    }

    /// Sends a request, and returns its client and its handler.
    #[track_caller]
    pub(super) fn call(&self, request: &str, headers: &str) -> (Peer, Handler) {
        (send(&self.http, request, headers, b""), self.next(request))
    }

    /// `timer` is a name and a query.
    #[track_caller]
    pub(super) fn set_timer(&self, key: &str, timer: &str) {
        let (mut client, mut handler) = self.call(&format!("POST /c/{key}"), "");
        handler
            .state("PUT", &format!("/timers/{timer}"))
            .is(204, "");
        handler.respond(200, "");
        client.read().is(200, "");
    }

    /// The committed value of a key.
    #[track_caller]
    pub(super) fn value(&self, key: &str) -> Message {
        let (mut client, mut handler) = self.call(&format!("GET /c/{key}"), "");
        let value = handler.state("GET", "");
        handler.respond(200, "");
        client.read().is(200, "");
        value
    }

    #[track_caller]
    pub(super) fn store(&self, key: &str, value: impl AsRef<[u8]>) {
        let (mut client, mut handler) = self.call(&format!("POST /c/{key}"), "");
        handler.put(value).is(204, "");
        handler.respond(200, "");
        client.read().is(200, "");
    }
}
