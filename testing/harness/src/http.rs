//! Plain HTTP/1, for clients and for programs that a test plays itself.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use crate::process::PATIENCE;

/// One side of a connection.
pub struct Peer(BufReader<TcpStream>);

/// A request or a response. Its head includes the empty line.
#[derive(Debug)]
pub struct Message {
    pub head: String,
    pub body: Vec<u8>,
}

impl Message {
    /// Reads a head, and the body if that has a length. `None`: the connection has ended first.
    pub fn read_from(source: &mut impl BufRead) -> Option<Self> {
        let mut message = Self {
            head: read_to(source, "\r\n\r\n")?,
            body: Vec::new(),
        };
        let length = message.header("content-length").unwrap_or("0");
        message.body = vec![0; length.parse().unwrap()];
        source.read_exact(&mut message.body).ok()?;
        Some(message)
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        let mut fields = self.head.lines().filter_map(|line| line.split_once(": "));
        let field = fields.find(|field| field.0.eq_ignore_ascii_case(name));
        field.map(|field| field.1)
    }

    pub fn status(&self) -> u16 {
        self.head[9..12].parse().unwrap()
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    #[track_caller]
    pub fn is(&self, status: u16, part: &str) {
        let is_expected = self.status() == status && self.text().contains(part);
        assert!(is_expected, "{}{}", self.head, self.text());
    }
}

impl Peer {
    pub fn new(stream: TcpStream) -> Self {
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        Self(BufReader::new(stream))
    }

    /// `None`: the connection is refused.
    pub fn connect(address: &str) -> Option<Self> {
        TcpStream::connect(address).ok().map(Self::new)
    }

    /// Sets how long a read may wait, in place of [`PATIENCE`].
    pub fn with_timeout(self, timeout: Option<Duration>) -> Self {
        self.0.get_ref().set_read_timeout(timeout).unwrap();
        self
    }

    /// `request` is a method and a path, and each of `headers` ends with CRLF. The host is `test`, unless they begin with `Host`.
    pub fn request(&mut self, request: &str, headers: &str, body: &[u8]) -> Option<()> {
        let host = match headers.starts_with("Host:") {
            true => "",
            false => "Host: test\r\n",
        };
        let length = body.len();
        let head = format!("{request} HTTP/1.1\r\n{host}{headers}Content-Length: {length}\r\n\r\n");
        let bytes = [head.as_bytes(), body].concat();
        self.0.get_mut().write_all(&bytes).ok()
    }

    pub fn write(&mut self, text: &str) {
        self.0.get_mut().write_all(text.as_bytes()).unwrap();
    }

    pub fn close(&mut self) {
        self.0.get_ref().shutdown(Shutdown::Write).unwrap();
    }

    /// Waits until the other side has closed.
    pub fn closed(&mut self) {
        self.0.read_to_end(&mut Vec::new()).unwrap();
    }

    /// What arrives up to and including `end`, unless the connection ends first.
    pub fn read_to(&mut self, end: &str) -> Option<String> {
        read_to(&mut self.0, end)
    }

    pub fn try_read(&mut self) -> Option<Message> {
        Message::read_from(&mut self.0)
    }

    #[track_caller]
    pub fn read(&mut self) -> Message {
        self.try_read().expect("no response")
    }
}

fn read_to(source: &mut impl BufRead, end: &str) -> Option<String> {
    let mut bytes = Vec::new();
    while !bytes.ends_with(end.as_bytes()) {
        let read = source.read_until(b'\n', &mut bytes);
        read.ok().filter(|read| *read > 0)?;
    }
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Sends a request on a new connection, as [`Peer::request`] does.
pub fn send(address: &str, request: &str, headers: &str, body: &[u8]) -> Peer {
    let mut peer = Peer::new(TcpStream::connect(address).unwrap());
    peer.request(request, headers, body).unwrap();
    peer
}

/// Sends a request to a state URL.
pub fn send_to(method: &str, url: &str, headers: &str, body: &[u8]) -> Peer {
    let (address, path) = url["http://".len()..].split_once('/').unwrap();
    assert!(address.starts_with("127.0.0.1:"), "{url}");
    send(address, &format!("{method} /{path}"), headers, body)
}

/// The response to a GET, with a host that the ports for probes accept. `None`: nothing has responded.
pub fn get(address: &str, path: &str) -> Option<Message> {
    let mut peer = Peer::connect(address)?;
    peer.request(&format!("GET {path}"), "Host: localhost\r\n", b"")?;
    peer.try_read()
}

/// Opens a connection and sends exactly this text, for tests that depend on the bytes.
pub fn send_raw(address: &str, text: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(text.as_bytes()).unwrap();
    stream
}

/// Reads until the peer closes the connection.
#[track_caller]
pub fn rest(mut stream: impl Read) -> String {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).unwrap();
    String::from_utf8_lossy(&bytes).into_owned()
}
