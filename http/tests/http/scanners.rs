//! The scanners find exactly the boundaries that an encoder made, however the bytes are split.

use funk_http::internal::Scanner;
use proptest::collection::vec;
use proptest::prelude::*;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;

/// Feeds the units in pieces of `size`. From every piece's start, the next boundary must be the end of the unit that it is in.
fn check(mut scanner: Scanner, units: &[Vec<u8>], size: usize) {
    let bytes = units.concat();
    let mut ends = if scanner.is_at_boundary() {
        vec![0]
    } else {
        Vec::new()
    };
    for unit in units {
        ends.push(ends.last().unwrap_or(&0) + unit.len());
    }
    for (n, piece) in bytes.chunks(size).enumerate() {
        let (at, mut ahead) = (n * size, scanner);
        let next = ends.iter().find(|&&end| end >= at).unwrap();
        assert_eq!(at + ahead.advance_to_boundary(&bytes[at..]), *next);
        assert_eq!(scanner.is_at_boundary(), at == *next);
        scanner.advance(piece);
    }
    assert!(scanner.is_at_boundary());
}

fn length() -> impl Strategy<Value = usize> {
    prop_oneof![8 => 0..10usize, 4 => 124..129usize, 1 => 65_534..65_538usize]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn websocket_frames(frames in vec((length(), any::<Option<[u8; 4]>>(), any::<u8>()), 0..6), size in 1..40usize) {
        let mut units = vec![b"GET /\r HTTP/1.1\r\nUpgrade: websocket\r\r\n\r\n".to_vec()];
        for (length, mask, byte) in frames {
            let mut frame = Vec::new();
            FrameHeader { mask, ..FrameHeader::default() }.format(length as u64, &mut frame).unwrap();
            frame.resize(frame.len() + length, byte);
            units.push(frame);
        }
        check(Scanner::websocket(), &units, size);
    }

    #[test]
    fn grpc_messages(messages in vec((length(), any::<u8>()), 0..6), size in 1..40usize) {
        let encode = |(length, byte): (usize, u8)| [&[byte & 1][..], &(length as u32).to_be_bytes(), &vec![byte; length]].concat();
        check(Scanner::grpc(), &Vec::from_iter(messages.into_iter().map(encode)), size);
    }

    #[test]
    fn events(
        events in vec(("[a-z][a-z: ]{0,9}", vec("[a-z: ]{1,9}", 0..3)), 0..6),
        end in prop_oneof![Just("\n"), Just("\r"), Just("\r\n")],
        size in 1..40usize,
    ) {
        let mut units = Vec::new();
        for (field, lines) in events {
            let lines: String = lines.iter().map(|line| format!("{line}{end}")).collect();
            units.push(format!("{field}{end}{lines}{end}").into_bytes());
            units.push(format!(": keep-alive{end}").into_bytes());
        }
        check(Scanner::events(), &units, size);
    }
}
