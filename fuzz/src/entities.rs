//! What entities read: from stores, from other nodes, from programs, from exports and from settings.

use funk_state::internal::fuzzing;

use crate::allocation::Bound;

/// The worst cases are a timer of three bytes in a node of a map, and an empty header in a `HeaderMap`.
const DECODER: Bound = Bound::linear(16 << 10, 256);
/// With gzip's buffers, and one frame of the largest size.
const BACKUP: Bound = Bound::linear(4 << 20, 512);

/// The first byte selects the decoder: `r` for a record, `c` for a call, `h` for a recorded HTTP response, `e` for a line of an
/// export, `b` for a backup, `a` for an object of an archive, `p` for a password or service file, and `u` for what follows the password in the URL of a store.
///
/// For collections: `v` for a row's value, `m` for a durable message, `k` for a key in a store, and `i` for the id of an event.
/// For the feed: `f` for a frame, and `o` for a position.
///
/// For periods of receipts: `D` for a directory, `S` for a summary, and `R` for a receipt.
pub fn decoders(bytes: &[u8]) {
    accepts(bytes);
}

/// What a program sends to its state URL: see [`funk_proxy::parse_state_request`].
pub fn state_request(bytes: &[u8]) {
    DECODER.hold(bytes.len(), || funk_proxy::parse_state_request(bytes));
}

fn accepts(bytes: &[u8]) -> bool {
    match bytes {
        [b'r', rest @ ..] => round_trip(fuzzing::reencode_record, rest).is_some(),
        [b'v', rest @ ..] => round_trip(fuzzing::reencode_row, rest).is_some(),
        [b'm', rest @ ..] => round_trip(fuzzing::reencode_message, rest).is_some(),
        [b'j', rest @ ..] => round_trip(fuzzing::reencode_progress, rest).is_some(),
        [b'k', rest @ ..] => round_trip(fuzzing::reencode_key, rest).is_some(),
        [b't', rest @ ..] => round_trip(fuzzing::reencode_term, rest).is_some(),
        [b'x', rest @ ..] => round_trip(fuzzing::reencode_catalog, rest).is_some(),
        [b'D', rest @ ..] => round_trip(fuzzing::reencode_directory, rest).is_some(),
        [b'S', rest @ ..] => round_trip(fuzzing::reencode_summary, rest).is_some(),
        [b'R', rest @ ..] => round_trip(fuzzing::reencode_receipt, rest).is_some(),
        [b'i', rest @ ..] => round_trip(fuzzing::reencode_position, rest).is_some(),
        [b'f', rest @ ..] => round_trip(fuzzing::reencode_feed_frame, rest).is_some(),
        [b'o', rest @ ..] => round_trip(fuzzing::reencode_feed_position, rest).is_some(),
        [b'c', rest @ ..] => round_trip(fuzzing::reencode_call, rest).is_some(),
        [b'h', rest @ ..] => round_trip(fuzzing::reencode_response, rest).is_some(),
        [b'e', rest @ ..] => round_trip(fuzzing::reexport, rest)
            .inspect(|line| assert!(!line.contains(&b'\n'), "an entity takes one line"))
            .is_some(),
        [b'b', rest @ ..] => BACKUP
            .hold(rest.len(), || fuzzing::reencode_backup(rest))
            .inspect(|again| assert_eq!(fuzzing::reencode_backup(again).as_ref(), Some(again)))
            .is_some(),
        [b'a', rest @ ..] => BACKUP
            .hold(rest.len(), || fuzzing::reencode_archived(rest))
            .inspect(|again| assert_eq!(fuzzing::reencode_archived(again).as_ref(), Some(again)))
            .is_some(),
        [b'p', rest @ ..] => DECODER.hold(rest.len(), || fuzzing::parse_libpq_file(rest)),
        [b'u', rest @ ..] => url(&String::from_utf8_lossy(rest)),
        _ => false,
    }
}

fn round_trip(reencode: fn(&[u8]) -> Option<Vec<u8>>, bytes: &[u8]) -> Option<Vec<u8>> {
    let again = DECODER.hold(bytes.len(), || reencode(bytes))?;
    assert_eq!(reencode(&again).as_ref(), Some(&again));
    Some(again)
}

fn url(rest: &str) -> bool {
    const PASSWORD: &str = "s3cret";
    let url = format!("postgres://user:{PASSWORD}{rest}");
    let parsed = DECODER.hold(url.len(), || fuzzing::parse_url(&url));
    // An unknown parameter is named, whatever it is called.
    let is_secret = !rest.contains(PASSWORD);
    parsed
        .inspect_err(|error| {
            assert!(
                !(is_secret && error.to_string().contains(PASSWORD)),
                "{error}"
            )
        })
        .is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_seed_is_valid_and_may_be_cut_or_changed_anywhere() {
        vary("entities", accepts);
        vary("state_protocol", funk_proxy::parse_state_request);
    }

    fn vary(target: &str, accepts: fn(&[u8]) -> bool) {
        let folder = format!("{}/corpus/{target}", env!("CARGO_MANIFEST_DIR"));
        for entry in std::fs::read_dir(folder).expect("it has seeds") {
            let path = entry.expect("a readable folder").path();
            let seed = std::fs::read(&path).expect("a readable file");
            assert!(accepts(&seed), "{}", path.display());
            for at in 1..seed.len() {
                accepts(&seed[..at]);
                for byte in *b"\x00\x01\x7f\xff\n\"%&,/0:=?@[\\" {
                    accepts(&[&seed[..at], &[byte], &seed[at + 1..]].concat());
                }
            }
        }
    }
}
