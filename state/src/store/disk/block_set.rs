//! [`BlockSet`]: a set of block numbers, with one bit for each.

use std::ops::Range;

#[derive(Default)]
pub(super) struct BlockSet(Vec<u64>);

impl std::fmt::Debug for BlockSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} blocks", self.len())
    }
}

/// The positions of the bits that are set.
pub(super) fn ones(mut word: u64) -> impl Iterator<Item = u64> {
    std::iter::from_fn(move || {
        let position = word.trailing_zeros();
        word &= word.checked_sub(1)?;
        Some(position.into())
    })
}

impl BlockSet {
    /// Passes each word that a range touches to `change`, with the range's bits in that word.
    fn change(&mut self, mut blocks: Range<u64>, change: impl Fn(&mut u64, u64)) {
        self.0
            .resize(self.0.len().max(blocks.end.div_ceil(64) as usize), 0);
        while !blocks.is_empty() {
            let count = (64 - blocks.start % 64).min(blocks.end - blocks.start);
            change(
                &mut self.0[(blocks.start / 64) as usize],
                u64::MAX >> (64 - count) << (blocks.start % 64),
            );
            blocks.start += count;
        }
    }

    pub(super) fn insert(&mut self, blocks: Range<u64>) {
        self.change(blocks, |word, bits| *word |= bits);
    }

    pub(super) fn remove(&mut self, blocks: Range<u64>) {
        self.change(blocks, |word, bits| *word &= !bits);
    }

    pub(super) fn subtract(&mut self, other: &Self) {
        for (word, other) in self.0.iter_mut().zip(&other.0) {
            *word &= !other;
        }
    }

    pub(super) fn contains(&self, block: u64) -> bool {
        self.0
            .get((block / 64) as usize)
            .is_some_and(|word| word >> (block % 64) & 1 == 1)
    }

    pub(super) fn len(&self) -> u64 {
        self.0.iter().map(|word| u64::from(word.count_ones())).sum()
    }

    /// The consecutive blocks, split at each multiple of `step`.
    pub(super) fn ranges(&self, step: u64) -> Vec<Range<u64>> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for (word, first) in self.0.iter().zip((0_u64..).step_by(64)) {
            for block in ones(*word).map(|position| position + first) {
                match ranges.last_mut() {
                    Some(last) if last.end == block && !block.is_multiple_of(step) => last.end += 1,
                    _ => ranges.push(block..block + 1),
                }
            }
        }
        ranges
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_cross_words_and_end_at_steps() {
        let mut set = BlockSet::default();
        set.insert(3..300);
        set.remove(63..129);
        assert_eq!(set.ranges(200), [3..63, 129..200, 200..300]);
        assert!(set.contains(62) && !set.contains(63) && !set.contains(999));
        assert_eq!(set.len(), 231);
    }
}
