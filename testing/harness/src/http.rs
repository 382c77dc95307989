//! Plain HTTP/1, for clients and for programs that a test plays itself.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};

use crate::program::HANG;

/// One side of a connection.
pub struct Peer(BufReader<TcpStream>);

#[derive(Debug)]
pub struct Message {
    pub head: String,
    pub body: Vec<u8>,
}

impl Message {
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
        stream.set_read_timeout(Some(HANG)).unwrap();
        Self(BufReader::new(stream))
    }

    /// `request` is a method and a path, and each of `headers` ends with CRLF.
    pub fn request(&mut self, request: &str, headers: &str, body: &[u8]) -> Option<()> {
        let length = body.len();
        let head = format!(
            "{request} HTTP/1.1\r\nHost: test\r\n{headers}Content-Length: {length}\r\n\r\n"
        );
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
        let mut text = String::new();
        while !text.ends_with(end) {
            self.0.read_line(&mut text).ok().filter(|read| *read > 0)?;
        }
        Some(text)
    }

    /// A head, with the body if that has a length.
    pub fn try_read(&mut self) -> Option<Message> {
        let head = self.read_to("\r\n\r\n")?;
        let mut message = Message {
            head,
            body: Vec::new(),
        };
        let length = message.header("content-length").unwrap_or("0");
        message.body = vec![0; length.parse().unwrap()];
        self.0.read_exact(&mut message.body).ok()?;
        Some(message)
    }

    #[track_caller]
    pub fn read(&mut self) -> Message {
        self.try_read().expect("no response")
    }
}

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
