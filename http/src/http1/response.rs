//! Decodes responses.

use std::fmt;
use std::mem::MaybeUninit;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use http::header::CONTENT_LENGTH;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, Version};
use http_body::Frame;
use httparse::{Header, ParserConfig, Status};
use hyper::ext::ReasonPhrase;

use super::{MAX_HEAD_BYTES, MAX_HEADER_LINES, content_length, elements};
use crate::wire::head::SIGNED;

/// Longest line that begins a chunk, with its extensions.
const MAX_CHUNK_LINE_BYTES: usize = 16 << 10;
/// A head with more lines is parsed on the heap. Space for the most would take eight pages of the stack, each touched at every poll.
const USUAL_HEADER_LINES: usize = 32;

/// What is wrong with a response. Its connection cannot be used any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed(&'static str);

const NOT_HTTP1: Malformed = Malformed("is not HTTP/1");
const TOO_LARGE: Malformed = Malformed("has too large or too many headers");
const BAD_HEADER: Malformed = Malformed("has an invalid header");
const BAD_CHUNK: Malformed = Malformed("has an invalid chunk");

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "its response {}", self.0)
    }
}

impl std::error::Error for Malformed {}

impl From<httparse::Error> for Malformed {
    fn from(error: httparse::Error) -> Self {
        match error {
            httparse::Error::TooManyHeaders => TOO_LARGE,
            httparse::Error::Status | httparse::Error::Version => NOT_HTTP1,
            _ => BAD_HEADER,
        }
    }
}

/// The head of a response, final or interim.
#[derive(Debug)]
#[non_exhaustive]
pub struct Head {
    /// It has no `Transfer-Encoding` or `Keep-Alive`, and at most one `Content-Length`, which is valid.
    pub response: Response<()>,
    /// Whether another request may follow on the connection.
    pub stays_open: bool,
    /// The timeout in `Keep-Alive: timeout=5, max=100`.
    pub keep_alive: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// Between two responses.
    #[default]
    Complete,
    /// This many bytes remain, at least one.
    Length(u64),
    UntilClose,
    ChunkSize,
    /// This many bytes of a chunk remain, at least one.
    Chunk(u64),
    ChunkEnd,
    Trailers,
}

/// Decodes the responses of one connection. Each method takes from `input` what it has used, and returns `None` if it needs more.
#[derive(Debug, Default)]
pub struct Decoder {
    state: State,
    /// How much of the input is known not to contain the delimiter that is awaited, so that slow input takes linear time.
    scanned: usize,
}

impl Decoder {
    /// Decodes the next head. `is_head`: the request's method was `HEAD`.
    pub fn head(&mut self, input: &mut BytesMut, is_head: bool) -> Result<Option<Head>, Malformed> {
        while let [b'\r' | b'\n', ..] = input[..] {
            input.advance(1);
        }
        // A server of another protocol may never send an empty line.
        if input
            .iter()
            .zip(b"HTTP/1.")
            .any(|(found, due)| found != due)
        {
            return Err(NOT_HTTP1);
        }
        let Some(block) = self.take_fields(input)? else {
            return Ok(None);
        };
        let (mut few, mut many) = ([MaybeUninit::uninit(); USUAL_HEADER_LINES], None);
        let fields: &mut [_] = match memchr::memchr_iter(b'\n', &block).count() {
            ..=USUAL_HEADER_LINES => &mut few,
            lines => many.insert(Box::new_uninit_slice(lines.min(MAX_HEADER_LINES))),
        };
        let mut parsed = httparse::Response::new(&mut []);
        let status = ParserConfig::default()
            // A gateway repairs these (RFC 9112, 5.1 and 5.2).
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .parse_response_with_uninit_headers(&mut parsed, &block, fields)?;
        if status != Status::Complete(block.len()) {
            return Err(BAD_HEADER);
        }
        let (head, state) = interpret(&parsed, &block, is_head)?;
        self.state = state;
        Ok(Some(head))
    }

    /// Decodes the next data or the trailers of the body. `None` too once it [is complete](Self::is_complete).
    pub fn frame(&mut self, input: &mut BytesMut) -> Result<Option<Frame<Bytes>>, Malformed> {
        while !input.is_empty() {
            let (left, more, after): (_, fn(u64) -> State, _) = match self.state {
                State::Complete => break,
                State::UntilClose => return Ok(Some(Frame::data(input.split().freeze()))),
                State::Length(left) => (left, State::Length, State::Complete),
                State::Chunk(left) => (left, State::Chunk, State::ChunkEnd),
                State::ChunkSize => {
                    self.state = match self.chunk_size(input)? {
                        Some(0) => State::Trailers,
                        Some(size) => State::Chunk(size),
                        None => break,
                    };
                    continue;
                }
                State::ChunkEnd => {
                    match input[..] {
                        [b'\r', b'\n', ..] => input.advance(2),
                        [b'\r'] => break,
                        _ => return Err(BAD_CHUNK),
                    }
                    self.state = State::ChunkSize;
                    continue;
                }
                State::Trailers => return Ok(self.trailers(input)?.map(Frame::trailers)),
            };
            let length = left.min(input.len() as u64);
            self.state = match left - length {
                0 => after,
                left => more(left),
            };
            return Ok(Some(Frame::data(input.split_to(length as usize).freeze())));
        }
        Ok(None)
    }

    /// Notes that the connection has closed, which is the regular end of some bodies.
    pub fn close(&mut self) {
        if self.state == State::UntilClose {
            self.state = State::Complete;
        }
    }

    /// Whether the body has ended.
    pub fn is_complete(&self) -> bool {
        self.state == State::Complete
    }

    /// How many bytes of the body remain, if that is known.
    pub fn remaining(&self) -> Option<u64> {
        match self.state {
            State::Complete => Some(0),
            State::Length(left) => Some(left),
            _ => None,
        }
    }

    /// Takes the lines up to and including the first empty one.
    fn take_fields(&mut self, input: &mut BytesMut) -> Result<Option<Bytes>, Malformed> {
        let is_end =
            |before: &[u8]| matches!(before, [] | [b'\r'] | [.., b'\n'] | [.., b'\n', b'\r']);
        self.take_line(input, MAX_HEAD_BYTES as usize, is_end)
            .ok_or(TOO_LARGE)
    }

    /// Takes the input up to and including the first line feed for whose preceding bytes `is_end` holds. The outer `None`: that is
    /// more than `limit` bytes.
    fn take_line(
        &mut self,
        input: &mut BytesMut,
        limit: usize,
        is_end: impl Fn(&[u8]) -> bool,
    ) -> Option<Option<Bytes>> {
        let (window, from) = (&input[..input.len().min(limit)], self.scanned);
        let feeds = memchr::memchr_iter(b'\n', &window[from..]);
        let Some(end) = feeds.map(|at| from + at).find(|&at| is_end(&window[..at])) else {
            self.scanned = window.len();
            return (window.len() < limit).then_some(None);
        };
        self.scanned = 0;
        Some(Some(input.split_to(end + 1).freeze()))
    }

    fn chunk_size(&mut self, input: &mut BytesMut) -> Result<Option<u64>, Malformed> {
        let line = self.take_line(input, MAX_CHUNK_LINE_BYTES, |_| true);
        let Some(line) = line.ok_or(BAD_CHUNK)? else {
            return Ok(None);
        };
        match httparse::parse_chunk_size(&line) {
            // Httparse reads a line without digits as 0.
            Ok(Status::Complete((_, size))) if line[0].is_ascii_hexdigit() => Ok(Some(size)),
            _ => Err(BAD_CHUNK),
        }
    }

    /// `None` too if there are none.
    fn trailers(&mut self, input: &mut BytesMut) -> Result<Option<HeaderMap>, Malformed> {
        let Some(block) = self.take_fields(input)? else {
            return Ok(None);
        };
        let lines = memchr::memchr_iter(b'\n', &block).count() - 1;
        let mut fields = vec![httparse::EMPTY_HEADER; lines.min(MAX_HEADER_LINES)];
        let Status::Complete((_, fields)) = httparse::parse_headers(&block, &mut fields)? else {
            return Err(BAD_HEADER);
        };
        let mut trailers = HeaderMap::new();
        for field in fields {
            let (name, value) = convert(field, &block)?;
            trailers.append(name, value);
        }
        self.state = State::Complete;
        Ok((!trailers.is_empty()).then_some(trailers))
    }
}

/// The head, and how its body is framed (RFC 9112, 6.3).
fn interpret(
    parsed: &httparse::Response<'_, '_>,
    block: &Bytes,
    is_head: bool,
) -> Result<(Head, State), Malformed> {
    let status = parsed.code.and_then(|code| StatusCode::from_u16(code).ok());
    let (status, is_old) = (status.ok_or(NOT_HTTP1)?, parsed.version == Some(0));
    let mut headers = HeaderMap::with_capacity(parsed.headers.len() + SIGNED);
    let (mut closes, mut persists, mut keep_alive) = (false, !is_old, None);
    // `Some(None)`: the length is invalid.
    let (mut is_chunked, mut length) = (false, None);
    for field in &*parsed.headers {
        let (name, value) = convert(field, block)?;
        let bytes = value.as_bytes();
        match name.as_str() {
            "connection" if bytes.eq_ignore_ascii_case(b"keep-alive") => {
                persists = true;
                continue;
            }
            "connection" => {
                let has = |option| elements(bytes).any(|found| found.eq_ignore_ascii_case(option));
                closes |= has(b"close");
                persists |= has(b"keep-alive");
            }
            "keep-alive" => {
                keep_alive = keep_alive.or_else(|| keep_alive_timeout(&value));
                continue;
            }
            "transfer-encoding" if is_chunked || !bytes.eq_ignore_ascii_case(b"chunked") => {
                return Err(Malformed("has a transfer coding besides chunked"));
            }
            "transfer-encoding" => {
                is_chunked = true;
                continue;
            }
            "content-length" => {
                let (found, is_first) = (content_length(bytes), length.is_none());
                length = Some(found.filter(|_| is_first || length == Some(found)));
                if let Some(Some(length)) = length.filter(|_| is_first) {
                    let is_list = bytes.contains(&b',');
                    headers.append(name, if is_list { length.into() } else { value });
                }
                continue;
            }
            _ => {}
        }
        headers.append(name, value);
    }
    if is_chunked || length == Some(None) {
        headers.remove(CONTENT_LENGTH);
    }
    let has_no_body = is_head || matches!(status.as_u16(), 100..200 | 204 | 304);
    let state = match (is_chunked, length) {
        _ if has_no_body => State::Complete,
        (true, _) if is_old => return Err(Malformed("is chunked, but of HTTP/1.0")),
        (true, _) => State::ChunkSize,
        (false, Some(Some(0))) => State::Complete,
        (false, Some(Some(length))) => State::Length(length),
        (false, Some(None)) => return Err(Malformed("has an invalid Content-Length")),
        (false, None) => State::UntilClose,
    };
    // With two framings, the server may disagree about where the next response begins.
    closes |= state == State::UntilClose || (is_chunked && length.is_some());
    let mut response = Response::new(());
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    if is_old {
        *response.version_mut() = Version::HTTP_10;
    }
    if parsed.reason != status.canonical_reason()
        && let Some(Ok(reason)) = parsed
            .reason
            .map(|reason| ReasonPhrase::try_from(reason.as_bytes()))
    {
        response.extensions_mut().insert(reason);
    }
    let head = Head {
        response,
        stays_open: persists && !closes && status != StatusCode::SWITCHING_PROTOCOLS,
        keep_alive,
    };
    Ok((head, state))
}

/// A field of `block`, on one line.
fn convert(field: &Header<'_>, block: &Bytes) -> Result<(HeaderName, HeaderValue), Malformed> {
    let value = HeaderValue::from_maybe_shared(block.slice_ref(field.value)).or_else(|_| {
        let lines = field.value.split(|&byte| byte == b'\n');
        let lines: Vec<_> = lines.map(<[u8]>::trim_ascii).collect();
        HeaderValue::from_bytes(lines.join(&b' ').trim_ascii())
    });
    let name = HeaderName::from_bytes(field.name.as_bytes());
    name.ok().zip(value.ok()).ok_or(BAD_HEADER)
}

fn keep_alive_timeout(value: &HeaderValue) -> Option<Duration> {
    value.to_str().ok()?.split(',').find_map(|parameter| {
        let (name, seconds) = parameter.split_once('=')?;
        let seconds = seconds.trim().trim_matches('"').parse().ok()?;
        let is_timeout = name.trim().eq_ignore_ascii_case("timeout");
        is_timeout.then(|| Duration::from_secs(seconds))
    })
}
