//! [`Chunks`]: an ordered map whose copies share their memory.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

const MAX_CHUNK_ROWS: usize = 512;

/// After a clone, a change copies one chunk. Copying the whole map after each snapshot would stall the log.
///
/// Each chunk has the least key that it may hold. Invariant: that of the first is empty, and no chunk is.
#[derive(Clone, Default)]
pub(super) struct Chunks<V>(Vec<(Bytes, Arc<BTreeMap<Bytes, V>>)>);

impl<V: Clone> Chunks<V> {
    fn position(&self, key: &[u8]) -> usize {
        let following = self.0.partition_point(|(least, _)| least[..] <= *key);
        following.saturating_sub(1)
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&V> {
        self.0.get(self.position(key))?.1.get(key)
    }

    pub(super) fn insert(&mut self, key: Bytes, value: V) -> Option<V> {
        if self.0.is_empty() {
            self.0.push(Default::default());
        }
        let at = self.position(&key);
        let chunk = Arc::make_mut(&mut self.0[at].1);
        let old = chunk.insert(key, value);
        if chunk.len() > MAX_CHUNK_ROWS
            && let Some(middle) = chunk.keys().nth(MAX_CHUNK_ROWS / 2).cloned()
        {
            let upper = chunk.split_off(&middle);
            self.0.insert(at + 1, (middle, Arc::new(upper)));
        }
        old
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<V> {
        let at = self.position(key);
        let chunk = Arc::make_mut(&mut self.0.get_mut(at)?.1);
        let old = chunk.remove(key);
        if chunk.is_empty() {
            self.0.remove(at);
            if let Some((least, _)) = self.0.first_mut() {
                least.clear();
            }
        }
        old
    }

    /// A clone that has at least the keys from `start` to `end`.
    pub(super) fn slice(&self, start: &[u8], end: &[u8]) -> Self {
        let chunks = self.0.get(self.position(start)..=self.position(end));
        let mut chunks = chunks.unwrap_or_default().to_vec();
        if let Some((least, _)) = chunks.first_mut() {
            least.clear();
        }
        Self(chunks)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Bytes, &V)> {
        self.0.iter().flat_map(|(_, chunk)| chunk.iter())
    }

    pub(super) fn range<'a>(
        &'a self,
        start: Bound<&'a [u8]>,
        end: Bound<&'a [u8]>,
    ) -> impl DoubleEndedIterator<Item = (&'a Bytes, &'a V)> {
        let position = |bound: Bound<&[u8]>| match bound {
            Bound::Included(key) | Bound::Excluded(key) => Some(self.position(key)),
            Bound::Unbounded => None,
        };
        let (first, last) = (position(start), position(end));
        let positions = first.unwrap_or(0)..last.map_or(self.0.len(), |last| last + 1);
        let chunks = self.0.get(positions).unwrap_or_default().iter();
        chunks.flat_map(move |(_, chunk)| chunk.range::<[u8], _>((start, end)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u32) -> Bytes {
        (number * 7_919 % 3_001).to_be_bytes().to_vec().into()
    }

    #[test]
    fn it_behaves_like_a_map_and_a_change_copies_one_chunk() {
        let (mut chunks, mut model) = (Chunks::default(), BTreeMap::new());
        for round in 0..3 {
            for n in 0..3_001 {
                assert_eq!(chunks.insert(key(n), round), model.insert(key(n), round));
            }
            let copy = chunks.clone();
            chunks.insert(key(1), round);
            let pairs = chunks.0.iter().zip(&copy.0);
            assert_eq!(pairs.filter(|(a, b)| !Arc::ptr_eq(&a.1, &b.1)).count(), 1);
            assert!(copy.0.len() > 5);
            for key in (0..3_001).map(key).filter(|key| key[2] < 4 || key[3] < 9) {
                assert_eq!(chunks.remove(&key), model.remove(&key));
            }
            for n in 0..50 {
                let (low, high) = (key(n).min(key(n + 1)), key(n).max(key(n + 1)));
                let found = chunks.range(Bound::Included(&low), Bound::Excluded(&high));
                assert!(found.rev().eq(model.range(low.clone()..high.clone()).rev()));
                let slice = chunks.slice(&low, &high);
                let found = slice.range(Bound::Included(&low), Bound::Excluded(&high));
                assert!(found.eq(model.range(low.clone()..high.clone())));
                assert_eq!(chunks.get(&low), model.get(&low));
            }
            assert!(chunks.iter().eq(&model));
        }
    }
}
