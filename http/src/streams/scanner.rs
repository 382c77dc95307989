//! Finds the boundaries between WebSocket frames, gRPC messages and server-sent events in bytes that pass by.
//!
//! A scanner buffers nothing and rejects nothing: whether the bytes are valid is for their receiver to decide.
//!
//! Hidden: it may change in any release.

/// Ends the head of an HTTP/1 message.
const END_OF_HEAD: &[u8] = b"\r\n\r\n";
/// A WebSocket header with a 64-bit length and a mask (RFC 6455, section 5.2).
const MAX_HEADER_BYTES: usize = 14;
/// A flag and a 32-bit length.
const GRPC_HEADER_BYTES: usize = 5;
const CLOSE_OPCODE: u8 = 8;

/// A position in a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scanner {
    format: Format,
    frames: u64,
    has_closed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Format {
    /// The HTTP head before the frames of a WebSocket, and how much of its end has passed.
    Head(usize),
    WebSocket(Prefixed),
    Grpc(Prefixed),
    Events(Lines),
}

/// A position among frames whose header contains the length of their payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Prefixed {
    header: [u8; MAX_HEADER_BYTES],
    header_bytes: usize,
    payload_left: u64,
}

/// A position in an event stream, whose lines end with CR, LF or both.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Lines {
    is_in_line: bool,
    /// A field has passed since the last empty line. Comments do not count.
    is_in_event: bool,
    is_after_cr: bool,
    /// The stream has used CRLF, so an LF is to be expected after a CR.
    uses_crlf: bool,
}

impl Prefixed {
    fn is_at_boundary(&self) -> bool {
        self.header_bytes == 0 && self.payload_left == 0
    }

    /// Consumes payload or one byte of a header. `length` reads a header, and returns `None` while it is incomplete.
    fn step(&mut self, bytes: &[u8], length: impl FnOnce(&[u8]) -> Option<u64>) -> usize {
        if self.payload_left > 0 {
            let skipped = self.payload_left.min(bytes.len() as u64);
            self.payload_left -= skipped;
            return skipped as usize;
        }
        self.header[self.header_bytes] = bytes[0];
        self.header_bytes += 1;
        if let Some(length) = length(&self.header[..self.header_bytes]) {
            (self.header_bytes, self.payload_left) = (0, length);
        }
        1
    }
}

fn big_endian(bytes: &[u8]) -> u64 {
    let append = |number, &byte| (number << 8) | u64::from(byte);
    bytes.iter().fold(0, append)
}

fn grpc_length(header: &[u8]) -> Option<u64> {
    (header.len() == GRPC_HEADER_BYTES).then(|| big_endian(&header[1..]))
}

fn websocket_length(header: &[u8]) -> Option<u64> {
    let (&second, rest) = header.get(1..)?.split_first()?;
    let mask_bytes = if second & 0x80 == 0 { 0 } else { 4 };
    let length = &rest[..rest.len().checked_sub(mask_bytes)?];
    match (second & 0x7f, length.len()) {
        (short @ ..=125, 0) => Some(short.into()),
        (126, 2) | (127, 8) => Some(big_endian(length)),
        _ => None,
    }
}

impl Lines {
    fn is_at_boundary(&self) -> bool {
        !(self.is_in_line || self.is_in_event || (self.is_after_cr && self.uses_crlf))
    }

    /// Consumes one byte of a line's end, or its text.
    fn step(&mut self, bytes: &[u8]) -> usize {
        let is_line_end = |byte: &u8| matches!(byte, b'\r' | b'\n');
        let was_after_cr = std::mem::replace(&mut self.is_after_cr, bytes[0] == b'\r');
        if !is_line_end(&bytes[0]) {
            self.is_in_event |= !self.is_in_line && bytes[0] != b':';
            self.is_in_line = true;
            return bytes.iter().position(is_line_end).unwrap_or(bytes.len());
        }
        if was_after_cr && bytes[0] == b'\n' {
            self.uses_crlf = true;
        } else {
            self.is_in_event &= self.is_in_line;
            self.is_in_line = false;
        }
        1
    }
}

impl Scanner {
    fn new(format: Format) -> Self {
        Self {
            format,
            frames: 0,
            has_closed: false,
        }
    }

    /// For one direction of a WebSocket, from the head of its HTTP/1 request or response on.
    pub fn websocket() -> Self {
        Self::new(Format::Head(0))
    }

    /// For one direction of a WebSocket, from its first frame on.
    pub(crate) fn frames_of_websocket() -> Self {
        Self::new(Format::WebSocket(Prefixed::default()))
    }

    /// For the body of a gRPC request or response.
    pub fn grpc() -> Self {
        Self::new(Format::Grpc(Prefixed::default()))
    }

    /// For a body of type `text/event-stream`.
    pub fn events() -> Self {
        Self::new(Format::Events(Lines::default()))
    }

    /// Whether no frame, message or event is incomplete.
    pub fn is_at_boundary(&self) -> bool {
        match &self.format {
            Format::Head(_) => false,
            Format::WebSocket(frames) | Format::Grpc(frames) => frames.is_at_boundary(),
            Format::Events(lines) => lines.is_at_boundary(),
        }
    }

    /// The number of WebSocket frames or gRPC messages that have begun.
    pub(super) fn frames(&self) -> u64 {
        self.frames
    }

    pub(super) fn is_past_head(&self) -> bool {
        !matches!(self.format, Format::Head(_))
    }

    /// Whether a WebSocket's close frame has begun.
    pub(super) fn has_closed(&self) -> bool {
        self.has_closed
    }

    /// Passes over all of the bytes.
    pub fn advance(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            bytes = &bytes[self.step(bytes)..];
        }
    }

    /// Passes over the bytes up to the first boundary, if there is one. Returns how many those are.
    pub fn advance_to_boundary(&mut self, bytes: &[u8]) -> usize {
        let mut passed = 0;
        while passed < bytes.len() && !self.is_at_boundary() {
            passed += self.step(&bytes[passed..]);
        }
        passed
    }

    /// Consumes at least one byte, and none beyond a boundary.
    fn step(&mut self, bytes: &[u8]) -> usize {
        let begins = self.is_at_boundary();
        match &mut self.format {
            Format::Head(matched) => {
                *matched = match bytes[0] == END_OF_HEAD[*matched] {
                    true => *matched + 1,
                    false => usize::from(bytes[0] == END_OF_HEAD[0]),
                };
                if *matched == END_OF_HEAD.len() {
                    self.format = Format::WebSocket(Prefixed::default());
                }
                1
            }
            Format::WebSocket(frames) => {
                self.frames += u64::from(begins);
                self.has_closed |= begins && bytes[0] & 0x0f == CLOSE_OPCODE;
                frames.step(bytes, websocket_length)
            }
            Format::Grpc(messages) => {
                self.frames += u64::from(begins);
                messages.step(bytes, grpc_length)
            }
            Format::Events(lines) => lines.step(bytes),
        }
    }
}
