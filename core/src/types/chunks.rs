//! The difference between two versions of some bytes, computed from the new version and a small signature of the old one.
//!
//! Chunks are cut by content (FastCDC), so an insertion changes only the chunks around it.

use std::collections::BTreeMap;

use fastcdc::v2020::FastCDC;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::limits::MAX_EXPORT_BYTES;

/// Average size of a chunk, in bytes. The signature of the largest export still fits a mark.
const CHUNK_BYTES: usize = 8 << 10;

/// The length and hash of each chunk.
#[derive(Serialize, Deserialize)]
struct Signature {
    /// Random, so that users cannot choose data that collides.
    seed: u64,
    chunks: Vec<(usize, [u8; 16])>,
}

/// A piece of the new version.
#[derive(Serialize, Deserialize)]
enum Piece<'a> {
    Old { start: usize, length: usize },
    New(#[serde(serialize_with = "as_bytes")] &'a [u8]),
}

/// Serde would write a slice one byte at a time.
fn as_bytes<S: serde::Serializer>(bytes: &&[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

fn cut(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let chunks = FastCDC::new(bytes, CHUNK_BYTES / 4, CHUNK_BYTES, CHUNK_BYTES * 4);
    chunks.map(|chunk| &bytes[chunk.offset..][..chunk.length])
}

fn hash(chunk: &[u8], seed: u64) -> [u8; 16] {
    xxh3_128_with_seed(chunk, seed).to_le_bytes()
}

pub(crate) fn signature(old: &[u8], seed: u64) -> Vec<u8> {
    let chunks = cut(old).map(|chunk| (chunk.len(), hash(chunk, seed)));
    let chunks = chunks.collect();
    postcard::to_stdvec(&Signature { seed, chunks }).expect("plain data always encodes")
}

/// Returns `None` if the signature is malformed.
pub(crate) fn difference(signature: &[u8], mut new: &[u8]) -> Option<Vec<u8>> {
    let Signature { seed, chunks } = postcard::from_bytes(signature).ok()?;
    let (mut starts, mut by_hash, mut end) = (Vec::new(), BTreeMap::new(), 0_usize);
    for (at, &(length, hash)) in chunks.iter().enumerate() {
        starts.push(end);
        by_hash.entry(hash).or_insert(at);
        end = end.checked_add(length).filter(|_| length > 0)?;
    }
    let (mut pieces, mut next) = (Vec::new(), 0);
    while !new.is_empty() {
        // Hashing is ten times as fast as cutting, so try the old version's next chunk first.
        let expected = chunks.get(next).and_then(|&(length, expected)| {
            new.get(..length)
                .filter(|chunk| hash(chunk, seed) == expected)
        });
        let (chunk, old) = match expected {
            Some(chunk) => (chunk, Some(next)),
            None => {
                let chunk = cut(new).next()?;
                (chunk, by_hash.get(&hash(chunk, seed)).copied())
            }
        };
        pieces.push(old.map_or(Piece::New(chunk), |at| Piece::Old {
            start: starts[at],
            length: chunk.len(),
        }));
        next = old.unwrap_or(next) + 1;
        new = &new[chunk.len()..];
    }
    postcard::to_stdvec(&pieces).ok()
}

/// Rebuilds the new version in `new`. Returns `None` if the difference is malformed or does not fit `old`.
pub(crate) fn patch<'a>(old: &[u8], difference: &[u8], new: &'a mut Vec<u8>) -> Option<&'a [u8]> {
    let pieces: Vec<Piece<'_>> = postcard::from_bytes(difference).ok()?;
    let pieces = pieces.into_iter().map(|piece| match piece {
        Piece::Old { start, length } => old.get(start..)?.get(..length),
        Piece::New(bytes) => Some(bytes),
    });
    let pieces: Vec<&[u8]> = pieces.collect::<Option<_>>()?;
    let length: usize = pieces.iter().map(|piece| piece.len()).sum();
    if length > MAX_EXPORT_BYTES {
        return None;
    }
    new.clear();
    new.reserve(length);
    pieces.iter().for_each(|piece| new.extend_from_slice(piece));
    Some(new)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand_chacha::ChaCha8Rng;
    use rand_chacha::rand_core::{Rng, SeedableRng};

    use super::*;

    fn noise(length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        ChaCha8Rng::seed_from_u64(1).fill_bytes(&mut bytes);
        bytes
    }

    #[test]
    fn an_insertion_costs_only_the_chunks_around_it() {
        let old = noise(1 << 20);
        let new = [&old[..1_000], b"inserted", &old[1_000..]].concat();
        let difference = difference(&signature(&old, 7), &new).unwrap();
        assert!(difference.len() < 10 * CHUNK_BYTES, "{}", difference.len());
        assert!(patch(&old, &difference, &mut vec![1]).unwrap() == new);
        assert_eq!(patch(&old[..1 << 19], &difference, &mut vec![1]), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn any_edits_are_rebuilt(
            length in 0..100_000_usize,
            edits in prop::collection::vec((any::<prop::sample::Index>(), 0..20_000_usize, any::<u8>(), 0..20_000_usize), 0..4),
        ) {
            let old = noise(length);
            let mut new = old.clone();
            for (at, removed, byte, added) in edits {
                let at = at.index(new.len() + 1);
                new.splice(at..new.len().min(at + removed), vec![byte; added]);
            }
            let difference = difference(&signature(&old, 7), &new).unwrap();
            prop_assert!(patch(&old, &difference, &mut vec![1]).unwrap() == new);
        }

        #[test]
        fn malformed_input_does_not_panic(bytes in prop::collection::vec(prop_oneof![0..3_u8, any::<u8>()], 0..60)) {
            let old = noise(100);
            prop_assert!(patch(&old, &bytes, &mut vec![1]).is_none_or(|new| new.len() <= 100 * bytes.len()));
            prop_assert!(difference(&bytes, &old).is_none_or(|difference| !difference.is_empty()));
        }
    }
}
