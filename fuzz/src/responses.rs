//! The decoder of the program's HTTP/1 responses.

use bytes::BytesMut;
use funk_http::http1::{Decoder, Malformed};
use http::{HeaderMap, StatusCode};

use crate::allocation::Bound;

/// The status, headers, body and trailers of each response.
type Responses = Vec<(StatusCode, HeaderMap, Vec<u8>, Option<HeaderMap>)>;

/// The size of a piece, then responses on one connection. The result is the same however they are split.
pub fn decode(bytes: &[u8]) {
    let Some((&size, stream)) = bytes.split_first() else {
        return;
    };
    let (mut whole, mut in_pieces) = (Vec::new(), Vec::new());
    // A header line of three bytes takes a slot in a map.
    let ends =
        Bound::linear(4_096, 200).hold(stream.len(), || read(stream, usize::MAX, &mut whole));
    assert_eq!(read(stream, usize::from(size) + 1, &mut in_pieces), ends);
    assert_eq!(in_pieces, whole);
}

/// Returns whether the last response is complete.
fn read(stream: &[u8], size: usize, responses: &mut Responses) -> Result<bool, Malformed> {
    let (mut decoder, mut input) = (Decoder::default(), BytesMut::new());
    for piece in stream.chunks(size) {
        input.extend_from_slice(piece);
        loop {
            if decoder.is_complete() {
                let Some(head) = decoder.head(&mut input, false)? else {
                    break;
                };
                let (head, ()) = head.response.into_parts();
                responses.push((head.status, head.headers, Vec::new(), None));
            } else if let Some(frame) = decoder.frame(&mut input)? {
                let (_, _, body, trailers) = responses.last_mut().expect("a body follows a head");
                match frame.into_data() {
                    Ok(data) => body.extend(data),
                    Err(frame) => *trailers = frame.into_trailers().ok(),
                }
            } else if !decoder.is_complete() {
                break;
            }
        }
    }
    Ok(decoder.is_complete())
}
