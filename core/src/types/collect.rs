//! [`CollectMap`]: builds a `BTreeMap` without instantiating a sort.

use std::collections::BTreeMap;

/// `collect()` into a `BTreeMap` sorts the pairs first, and every call site gets its own 9 kB copy of the sort. Use this for small maps,
/// such as those with an entry for each node. `collect()` is faster for maps with an entry for each shard.
pub(crate) trait CollectMap<K: Ord, V>: Iterator<Item = (K, V)> + Sized {
    /// As with `collect()`, the last value of a key wins.
    fn collect_map(self) -> BTreeMap<K, V> {
        let mut map = BTreeMap::new();
        map.extend(self);
        map
    }
}

impl<K: Ord, V, I: Iterator<Item = (K, V)>> CollectMap<K, V> for I {}
