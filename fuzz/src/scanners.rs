//! The scanners that find the boundaries in WebSockets, gRPC streams and event streams.

use funk_http::internal::Scanner;

use crate::allocation::Bound;

/// The size of a piece, then a stream. Each scanner ends in the same state however the stream is split, and skips no boundary.
pub fn boundaries(bytes: &[u8]) {
    let Some((&size, stream)) = bytes.split_first() else {
        return;
    };
    let mut past_head = Scanner::websocket();
    past_head.advance(b"\r\n\r\n");
    for scanner in [
        Scanner::websocket(),
        past_head,
        Scanner::grpc(),
        Scanner::events(),
    ] {
        Bound::linear(0, 0).hold(stream.len(), || {
            check(scanner, stream, usize::from(size) + 1)
        });
    }
}

fn check(start: Scanner, stream: &[u8], size: usize) {
    let (mut whole, mut in_pieces, mut bytewise) = (start, start, start);
    whole.advance(stream);
    for piece in stream.chunks(size) {
        let mut ahead = in_pieces;
        let (before, after) = piece.split_at(ahead.advance_to_boundary(piece));
        for byte in before.chunks(1) {
            assert!(!bytewise.is_at_boundary());
            bytewise.advance(byte);
        }
        assert_eq!(bytewise, ahead);
        assert!(after.is_empty() || ahead.is_at_boundary());
        bytewise.advance(after);
        in_pieces.advance(piece);
    }
    assert_eq!((in_pieces, bytewise), (whole, whole));
}
