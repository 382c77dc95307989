//! Encodes requests.

use std::collections::BTreeSet;
use std::fmt::{self, Write};

use bytes::buf::Chain;
use bytes::{Buf, Bytes, BytesMut};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method};

use super::{content_length, elements};

/// Fields that decide framing, routing or access, and so must not be trailers (RFC 9110, 6.5.1).
const NO_TRAILERS: [&str; 12] = [
    "authorization",
    "cache-control",
    "content-encoding",
    "content-length",
    "content-range",
    "content-type",
    "host",
    "max-forwards",
    "set-cookie",
    "te",
    "trailer",
    "transfer-encoding",
];

/// A body is longer or shorter than its request has announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WrongLength;

impl fmt::Display for WrongLength {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the body does not have its announced length")
    }
}

impl std::error::Error for WrongLength {}

/// What waits to be written: a head or chunk size, data that is not copied, and the end of its chunk.
pub type Output = Chain<Chain<BytesMut, Bytes>, &'static [u8]>;

enum Framing {
    /// This many bytes remain.
    Length(u64),
    /// With the trailers that were announced. Some servers merge trailers into the headers, so no others are sent.
    Chunked(BTreeSet<String>),
}

/// Encodes the requests of one connection, one after the other.
pub struct Encoder {
    output: Output,
    framing: Framing,
}

impl Default for Encoder {
    fn default() -> Self {
        Self {
            output: BytesMut::new().chain(Bytes::new()).chain(b""),
            framing: Framing::Length(0),
        }
    }
}

impl Encoder {
    /// Encodes the head of a request of any version, whose target is a path. `length` is that of the body, if known, and `host` is
    /// for a request that names none. The framing and `Connection` are decided here, whatever the headers say. `added` are further
    /// headers, which the caller must know to be valid.
    pub fn begin(&mut self, head: &Parts, length: Option<u64>, host: &str, added: &[(&str, &str)]) {
        let out = self.output.first_mut().first_mut();
        let target = head.uri.path_and_query().map_or("/", |path| path.as_str());
        out.reserve(target.len() + 64 * (head.headers.len() + added.len() + 2));
        for part in [head.method.as_str(), " ", target, " HTTP/1.1\r\n"] {
            out.extend_from_slice(part.as_bytes());
        }
        let (mut has_host, mut is_upgrade, mut te) = (false, false, None);
        let (mut announced, mut trailers) = (None, BTreeSet::new());
        for (name, value) in &head.headers {
            match name.as_str() {
                "connection" | "transfer-encoding" => continue,
                "content-length" => {
                    announced = announced.or(content_length(value.as_bytes()));
                    continue;
                }
                "te" => {
                    te = Some(value);
                    continue;
                }
                "host" => has_host = true,
                "upgrade" => is_upgrade = true,
                "trailer" => trailers.extend(allowed_trailers(value)),
                _ => {}
            }
            put_field(out, name.as_str(), value.as_bytes());
        }
        for (name, value) in added {
            put_field(out, name, value.as_bytes());
        }
        if !has_host {
            put_field(out, "host", host.as_bytes());
        }
        // With an upgrade `TE` is left out, because some servers compare all of `Connection` with "upgrade".
        if is_upgrade {
            put_field(out, "connection", b"Upgrade");
        } else if let Some(te) = te {
            put_field(out, "te", te.as_bytes());
            put_field(out, "connection", b"TE");
        }
        let expects_body = matches!(head.method, Method::POST | Method::PUT | Method::PATCH);
        self.framing = match announced.or(length) {
            Some(0) if announced.is_none() && !expects_body => Framing::Length(0),
            Some(length) => {
                let _ = write!(out, "content-length: {length}\r\n");
                Framing::Length(length)
            }
            None => {
                put_field(out, "transfer-encoding", b"chunked");
                Framing::Chunked(trailers)
            }
        };
        out.extend_from_slice(b"\r\n");
    }

    /// Whether the whole request has been encoded.
    pub fn is_complete(&self) -> bool {
        matches!(self.framing, Framing::Length(0))
    }

    /// Whether the previous data has been taken from the output, so that [`data`](Self::data) or [`end`](Self::end) may be called.
    pub fn is_ready(&self) -> bool {
        self.output.first_ref().last_ref().is_empty() && self.output.last_ref().is_empty()
    }

    /// Encodes a part of the body.
    pub fn data(&mut self, data: Bytes) -> Result<(), WrongLength> {
        assert!(self.is_ready());
        match &mut self.framing {
            Framing::Length(left) => {
                *left = left.checked_sub(data.len() as u64).ok_or(WrongLength)?
            }
            // An empty chunk would end the body.
            Framing::Chunked(_) if data.is_empty() => {}
            Framing::Chunked(_) => {
                let _ = write!(self.output.first_mut().first_mut(), "{:X}\r\n", data.len());
                *self.output.last_mut() = b"\r\n";
            }
        }
        *self.output.first_mut().last_mut() = data;
        Ok(())
    }

    /// Encodes the end of the body.
    pub fn end(&mut self, trailers: &HeaderMap) -> Result<(), WrongLength> {
        assert!(self.is_ready());
        let announced = match &self.framing {
            Framing::Length(0) => return Ok(()),
            Framing::Length(_) => return Err(WrongLength),
            Framing::Chunked(announced) => announced,
        };
        let out = self.output.first_mut().first_mut();
        out.extend_from_slice(b"0\r\n");
        for (name, value) in trailers {
            if announced.contains(name.as_str()) {
                put_field(out, name.as_str(), value.as_bytes());
            }
        }
        out.extend_from_slice(b"\r\n");
        self.framing = Framing::Length(0);
        Ok(())
    }

    /// The bytes to be written. The caller advances past those that it has written.
    pub fn output(&mut self) -> &mut Output {
        &mut self.output
    }
}

/// The names in a `Trailer` header that may be trailers.
fn allowed_trailers(value: &HeaderValue) -> impl Iterator<Item = String> {
    let names = elements(value.as_bytes());
    let names = names.map(|name| String::from_utf8_lossy(name).to_ascii_lowercase());
    names.filter(|name| !NO_TRAILERS.contains(&name.as_str()))
}

fn put_field(out: &mut BytesMut, name: &str, value: &[u8]) {
    for part in [name.as_bytes(), b": ", value, b"\r\n"] {
        out.extend_from_slice(part);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes "METHOD|name: value|...", and returns what follows the request line, with `|` for line ends.
    fn encoded(request: &str, length: Option<u64>, body: &[&'static str]) -> Option<String> {
        let mut lines = request.split('|');
        let mut request = http::Request::builder().method(lines.next().unwrap());
        for (name, value) in lines.map(|line| line.split_once(": ").unwrap()) {
            request = request.header(name, value);
        }
        let (mut encoder, mut bytes) = (Encoder::default(), Vec::new());
        encoder.begin(&request.body(()).unwrap().into_parts().0, length, "h", &[]);
        for data in body {
            encoder.data(Bytes::from(*data)).ok()?;
            bytes::BufMut::put(&mut bytes, encoder.output());
        }
        let trailers = ["sum", "other", "host"].map(http::HeaderName::from_static);
        let trailers = trailers.into_iter().map(|name| (name, 1.into()));
        encoder.end(&trailers.collect()).ok()?;
        assert!(encoder.is_complete());
        bytes::BufMut::put(&mut bytes, encoder.output());
        let text = String::from_utf8(bytes).unwrap().replace("\r\n", "|");
        Some(text.split_once(" / HTTP/1.1|").unwrap().1.to_owned())
    }

    #[test]
    fn a_request_has_exactly_one_framing() {
        let chunked = "host: h|transfer-encoding: chunked||A|0123456789|1|c|0||";
        for (request, length, body, expected) in [
            ("GET", Some(0), &[][..], "host: h||"),
            ("POST|host: a", Some(0), &[], "host: a|content-length: 0||"),
            ("GET", None, &["0123456789", "", "c"], chunked),
            (
                "PUT|content-length: 2, 2|content-length: 3|transfer-encoding: chunked",
                None,
                &["a", "b"],
                "host: h|content-length: 2||ab",
            ),
            (
                "PUT|trailer: Sum, host",
                None,
                &[],
                "trailer: Sum, host|host: h|transfer-encoding: chunked||0|sum: 1||",
            ),
            (
                "GET|te: trailers|connection: close",
                Some(0),
                &[],
                "host: h|te: trailers|connection: TE||",
            ),
            (
                "GET|te: trailers|upgrade: websocket",
                Some(0),
                &[],
                "upgrade: websocket|host: h|connection: Upgrade||",
            ),
        ] {
            assert_eq!(encoded(request, length, body).unwrap(), expected);
        }
    }

    #[test]
    fn a_body_of_another_length_than_announced_is_rejected() {
        for body in [&[][..], &["a"], &["a", "bc"]] {
            assert_eq!(encoded("PUT|content-length: 2", None, body), None);
        }
    }
}
