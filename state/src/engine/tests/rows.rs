//! Reads through layers of changes, against one map.

use bytes::Bytes;
use funk::ShardId;
use proptest::collection::btree_map;
use proptest::prelude::*;

use crate::engine::rows::{Layer, Read, Row};
use crate::store::scan::Scan;

fn key() -> impl Strategy<Value = Bytes> {
    proptest::collection::vec(0..3_u8, 0..4).prop_map(Bytes::from)
}

fn layer() -> impl Strategy<Value = Layer> {
    btree_map(key(), proptest::option::of(key()), 0..20)
}

fn select(layer: &Layer, scan: &Scan) -> Vec<Row> {
    scan.select(
        layer
            .range(scan.range.clone())
            .filter_map(|(key, value)| Some((key.clone(), value.clone()?))),
    )
}

proptest! {
    #![proptest_config(super::seeded(300))]

    #[test]
    fn a_read_equals_that_of_the_merged_layers(
        layers in [layer(), layer(), layer()],
        start in key(),
        (limit, max_bytes) in (1..9_usize, 1..30_usize),
        is_reverse: bool,
    ) {
        let mut scan = Scan::new(ShardId(0), start..vec![2, 2, 3].into(), limit);
        scan.is_reverse = is_reverse;
        let expected = select(&layers.iter().flat_map(Layer::clone).collect(), &scan);
        scan.max_bytes = max_bytes;
        let mut found = Vec::new();
        while scan.limit > 0 && !scan.range.is_empty() {
            let mut read = Read::new(scan.clone());
            for layer in &layers[1..] {
                read.cover(layer.range(read.scan.range.clone()));
            }
            let stored = select(&layers[0], &read.scan);
            let (rows, rest) = read.merge(stored);
            prop_assert_ne!(&rest, &scan.range, "each step makes progress");
            (scan.range, scan.limit) = (rest, scan.limit - rows.len());
            found.extend(rows);
        }
        prop_assert_eq!(found, expected);
    }
}
