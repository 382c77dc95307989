//! The rules J1 to J4 on generated values, with `PartialEq` as the judge. The types are recursive, so that serde's representations
//! nest in every order.

use std::collections::{HashMap, HashSet};

use proptest::collection::{hash_map, hash_set, vec};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use super::changed;
use crate::format::json::{Node, decode, encode, read};

/// Two releases of one program. The newer one has a further field in every struct and struct variant.
macro_rules! release {
    ($module:ident $($added:ident)?) => {
        mod $module {
            use super::*;

            states! {
                pub(super) enum Tree {
                    #[default] Empty,
                    Wide(u128),
                    Ratio(Option<f32>),
                    Maybe(Option<Option<u8>>),
                    List(Vec<Tree>),
                    Set(HashSet<Point>),
                    Map(HashMap<String, Tree>),
                    Numbered(HashMap<i8, Tree>),
                    Plain(Box<Record>),
                    Flat { #[serde(flatten)] record: Box<Record> },
                    Tagged(Box<Tagged>),
                    Untagged(Box<Untagged>),
                    Variant { inner: Box<Tree>, $(#[serde(default)] $added: u64)? },
                }
                pub(super) struct Record { pub(super) count: u32, pub(super) inner: Tree, $(#[serde(default)] pub(super) $added: u64)? }
                #[derive(Eq, Hash)]
                pub(super) struct Point { pub(super) x: u8, pub(super) y: u8, $(#[serde(default)] pub(super) $added: u64)? }
                #[serde(tag = "type")] pub(super) enum Tagged { #[default] None, Some(Record) }
                #[serde(untagged)] pub(super) enum Untagged { #[default] None, Short(u8), Long(u32), Some(Record) }
            }

            impl Tree {
                /// A handler that changes every record outside lists, and adds to and removes from collections.
                pub(super) fn change(&mut self) {
                    match self {
                        Self::List(list) => list.insert(0, Self::Empty),
                        Self::Set(set) => set.retain(|point| point.x != 0),
                        Self::Map(map) => {
                            map.remove("a");
                            map.values_mut().for_each(Self::change);
                        }
                        Self::Numbered(map) => map.values_mut().for_each(Self::change),
                        Self::Plain(record) | Self::Flat { record } => record.change(),
                        Self::Tagged(tagged) => if let Tagged::Some(record) = &mut **tagged { record.change() },
                        Self::Untagged(untagged) => if let Untagged::Some(record) = &mut **untagged { record.change() },
                        Self::Variant { inner, .. } => inner.change(),
                        _ => {}
                    }
                }
            }

            impl Record {
                fn change(&mut self) {
                    self.count += 1;
                    self.inner.change();
                }
            }
        }
    };
}

release!(older);
release!(newer added);
use newer::{Point, Record, Tagged, Tree, Untagged};

fn trees() -> impl Strategy<Value = Tree> {
    let point = (0..3_u8, 0..3_u8).prop_map(|(x, y)| Point {
        x,
        y,
        added: (3 * x + y).into(),
    });
    let leaves = prop_oneof![
        1 => any::<u128>().prop_map(Tree::Wide),
        3 => prop::option::of(prop::num::f32::ANY).prop_map(Tree::Ratio),
        1 => any::<Option<Option<u8>>>().prop_map(Tree::Maybe),
        1 => (0..600_u32).prop_map(|n| Tree::Untagged(Untagged::Long(n).into())),
        3 => hash_set(point, 0..5).prop_map(Tree::Set),
    ];
    leaves.prop_recursive(5, 40, 2, |inner| {
        let record =
            (any::<u16>(), inner.clone(), any::<u64>()).prop_map(|(count, inner, added)| Record {
                count: count.into(),
                inner,
                added,
            });
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Tree::List),
            hash_map("a|b|\"", inner.clone(), 0..3).prop_map(Tree::Map),
            hash_map(any::<i8>(), inner.clone(), 0..3).prop_map(Tree::Numbered),
            record.clone().prop_map(|record| Tree::Plain(record.into())),
            record.clone().prop_map(|record| Tree::Flat {
                record: record.into()
            }),
            record
                .clone()
                .prop_map(|record| Tree::Tagged(Tagged::Some(record).into())),
            record.prop_map(|record| Tree::Untagged(Untagged::Some(record).into())),
            (inner, any::<u64>()).prop_map(|(inner, added)| Tree::Variant {
                inner: inner.into(),
                added
            }),
        ]
    })
}

/// Replaces the value at a path of child indices.
fn corrupt(value: &mut Value, path: &[usize], by: Value) {
    let mut children: Vec<_> = match value {
        Value::Array(elements) => elements.iter_mut().collect(),
        Value::Object(fields) => fields.values_mut().collect(),
        _ => Vec::new(),
    };
    match (path, children.len()) {
        ([index, rest @ ..], len @ 1..) => corrupt(children.swap_remove(index % len), rest, by),
        _ => *value = by,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn j1_a_write_succeeds_exactly_if_it_reads_back(tree in trees()) {
        let json = serde_json::to_vec(&tree).unwrap();
        let reads_back = serde_json::from_slice(&json).is_ok_and(|reread: Tree| reread == tree);
        prop_assert_eq!(encode(&tree, None).ok(), reads_back.then_some((json, true)));
    }

    #[test]
    fn j2_the_reader_agrees_with_serde_json_and_hides_values(tree in trees(), path in vec(0..6_usize, 0..9), by in 0..6_usize) {
        let mut value = serde_json::to_string(&tree).unwrap().parse().unwrap();
        corrupt(&mut value, &path, json!([null, 1, "s3cret", [], {}, {"s3cret": 1}])[by].take());
        let json = serde_json::to_vec(&value).unwrap();
        let expected = serde_json::from_slice::<Tree>(&json).ok();
        prop_assert_eq!(read::<Tree>(&Node::parse(&json).unwrap()).is_ok(), expected.is_some());
        let decoded = decode::<Tree>(&json).map_err(|problem| problem.to_string());
        prop_assert!(!decoded.as_ref().is_err_and(|message| message.contains("s3cret")));
        prop_assert_eq!(decoded.ok(), expected);
    }

    #[test]
    fn j3_an_added_field_changes_no_other(inner in trees().prop_filter("storable", |tree| encode(tree, None).is_ok())) {
        let stored = format!(r#"{{"inner":{}}}"#, serde_json::to_string(&inner).unwrap());
        prop_assert_eq!(decode::<Record>(stored.as_bytes()).unwrap(), Record { inner, ..Record::default() });
    }

    #[test]
    fn j4_an_older_program_stores_what_the_newer_one_would(mut tree in trees().prop_filter("storable", |tree| encode(tree, None).is_ok())) {
        let by_older = changed(&serde_json::to_string(&tree).unwrap(), older::Tree::change).unwrap();
        tree.change();
        prop_assert_eq!(serde_json::from_str::<Tree>(&by_older).unwrap(), tree);
    }
}
