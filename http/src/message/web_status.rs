//! Finds the status of a gRPC-Web response, which is in the last frame of its body.

use base64::prelude::{BASE64_STANDARD, Engine};
use http::HeaderMap;
use http::header::CONTENT_TYPE;

use crate::message::grpc::Flavor;

/// A frame begins with its flags, and its length in four bytes.
const PREFIX_BYTES: usize = 5;
/// The flags of trailers that are not compressed.
const TRAILERS: u8 = 0x80;
/// Longer trailers are cut off. Servers put the status before any details.
const MAX_TRAILER_BYTES: usize = 64 << 10;

/// Reads a body in pieces of any size, and keeps none of its messages.
#[derive(Debug, Default)]
pub struct WebStatus {
    /// For `grpc-web-text`: the characters that are not decoded yet.
    text: Option<Vec<u8>>,
    prefix: Vec<u8>,
    /// What is left of the frame whose prefix is complete.
    remaining: usize,
    trailers: Vec<u8>,
}

impl WebStatus {
    /// `None` unless these are the headers of a gRPC-Web response.
    pub fn of(headers: &HeaderMap) -> Option<Self> {
        let content_type = headers.get(CONTENT_TYPE)?.as_bytes();
        let is_text = content_type.starts_with(b"application/grpc-web-text");
        (Flavor::of(headers) == Flavor::Web).then(|| Self {
            text: is_text.then(Vec::new),
            ..Self::default()
        })
    }

    /// Takes the next piece. If that completes the trailers, returns whether the call has succeeded.
    pub fn read(&mut self, piece: &[u8]) -> Option<bool> {
        let Some(text) = &mut self.text else {
            return self.read_frames(piece);
        };
        text.extend(piece.iter().filter(|byte| !byte.is_ascii_whitespace()));
        let mut decoded = Vec::new();
        // Each frame may be padded, so the text is no single Base64 string.
        let (groups, rest) = text.as_chunks::<4>();
        for group in groups {
            BASE64_STANDARD.decode_vec(group, &mut decoded).ok()?;
        }
        *text = rest.to_vec();
        self.read_frames(&decoded)
    }

    fn read_frames(&mut self, mut bytes: &[u8]) -> Option<bool> {
        while !bytes.is_empty() {
            if self.prefix.len() < PREFIX_BYTES {
                self.prefix.push(*bytes.split_off_first()?);
                let [_, a, b, c, d] = self.prefix[..] else {
                    continue;
                };
                self.remaining = u32::from_be_bytes([a, b, c, d]) as usize;
            }
            let content = bytes.split_off(..self.remaining.min(bytes.len()))?;
            self.remaining -= content.len();
            let is_trailers = self.prefix[0] == TRAILERS;
            if is_trailers {
                let room = MAX_TRAILER_BYTES - self.trailers.len();
                self.trailers.extend(content.iter().take(room));
            }
            if self.remaining == 0 {
                self.prefix.clear();
                if is_trailers {
                    return Some(is_success(&self.trailers));
                }
            }
        }
        None
    }
}

/// Clients take a missing status for a failure.
fn is_success(trailers: &[u8]) -> bool {
    let trailers = String::from_utf8_lossy(trailers);
    let mut fields = trailers.lines().filter_map(|line| line.split_once(':'));
    let status = fields.find(|(name, _)| name.trim().eq_ignore_ascii_case("grpc-status"));
    status.is_some_and(|(_, value)| value.trim() == "0")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(flags: u8, content: &[u8]) -> Vec<u8> {
        [&[flags][..], &(content.len() as u32).to_be_bytes(), content].concat()
    }

    #[test]
    fn the_status_is_found_in_pieces_of_any_size_and_never_within_a_message() {
        let decoy = frame(0, &frame(TRAILERS, b"grpc-status:2\r\n"));
        for (trailers, expected) in [
            ("grpc-status:0\r\n", true),
            ("Grpc-Message: grpc-status:0\r\nGrpc-Status: 10\r\n", false),
            ("", false),
        ] {
            let frames = [
                decoy.clone(),
                frame(0, b""),
                frame(TRAILERS, trailers.as_bytes()),
            ];
            let text = frames.iter().map(|frame| BASE64_STANDARD.encode(frame));
            for (content_type, body) in [
                ("application/grpc-web+proto", frames.concat()),
                ("application/grpc-web-text", String::from_iter(text).into()),
            ] {
                let headers = HeaderMap::from_iter([(CONTENT_TYPE, content_type.parse().unwrap())]);
                for size in 1..=body.len() {
                    let mut status = WebStatus::of(&headers).unwrap();
                    let found = body.chunks(size).filter_map(|piece| status.read(piece));
                    assert_eq!(Vec::from_iter(found), [expected], "{content_type}, {size}");
                }
            }
        }
    }
}
