//! Each of serde's attributes either works, or is named in the sender's error.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Form, Unreadable, decode_checked, encode_checked};

trait Value: Serialize + DeserializeOwned + PartialEq + Debug + 'static {}

impl<T: Serialize + DeserializeOwned + PartialEq + Debug + 'static> Value for T {}

macro_rules! types {
    ($($item:item)*) => {$(
        #[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
        $item
    )*};
}

/// The second round finds what the first has cached.
#[track_caller]
fn arrives<T: Value>(value: T) {
    for _ in 0..2 {
        let bytes = encode_checked(&value, vec![7]).unwrap();
        assert_eq!(bytes, postcard::to_extend(&value, vec![7]).unwrap());
        let received = decode_checked::<T>(&bytes[1..], Some(Form::of(&value)));
        assert_eq!(received.unwrap(), value);
    }
}

#[track_caller]
fn fails<T: Value>(value: T, path: &str, attribute: &str) {
    for _ in 0..2 {
        let error = encode_checked(&value, Vec::new()).unwrap_err().to_string();
        let start = format!("`{path}` of `{}` ", std::any::type_name::<T>());
        assert!(
            error.starts_with(&start) && error.contains(&format!("`{attribute}`")),
            "{error}"
        );
    }
}

#[test]
fn plain_types_have_the_bytes_of_postcard() {
    types! {
        struct Unit;
        struct Pair(u8, Unit);
        enum Tree { Leaf, One(Box<Tree>), Two(Pair, char), Many { trees: Vec<Tree> } }
    }
    arrives((u8::MAX, u16::MAX, u32::MAX, u64::MAX, u128::MAX, usize::MAX));
    arrives((
        i8::MIN,
        i16::MIN,
        i32::MIN,
        i64::MIN,
        i128::MIN,
        0.5_f32,
        -0.5_f64,
    ));
    arrives((
        true,
        'é',
        "text".to_owned(),
        Bytes::from("bytes"),
        [(); 3],
        vec![(); 200],
    ));
    arrives(vec![None, Some(None), Some(Some(1_u8))]);
    arrives(BTreeMap::from([((1, 2), Ok(3)), ((4, 5), Err(Unit))]));
    arrives((
        Duration::from_millis(1_500),
        1..2,
        SocketAddr::from(([10, 0, 0, 1], 80)),
    ));
    let trees = vec![Tree::One(Tree::Leaf.into()), Tree::Two(Pair(1, Unit), 'x')];
    arrives(Tree::Many { trees });
}

#[test]
fn a_variant_after_a_skipped_one_is_refused() {
    types! {
        enum Command { Ping, #[serde(skip)] Local, Suspend, Wipe }
        enum Unread { Ping, #[serde(skip_deserializing)] Local, Suspend(u8), Wipe(String) }
        enum Unwritten { #[serde(skip_serializing)] Old, New }
        enum Last { Ping, #[serde(skip)] Local }
        struct Batch { commands: Vec<Option<Command>> }
    }
    arrives(Command::Ping);
    fails(Command::Local, "$", "skip");
    fails(Command::Suspend, "$.Suspend", "skip");
    fails(Command::Wipe, "$.Wipe", "skip");
    arrives(Unread::Ping);
    fails(Unread::Local, "$.Local", "skip_deserializing");
    fails(Unread::Suspend(0), "$.Suspend", "skip_deserializing");
    arrives(Unwritten::New);
    fails(Unwritten::Old, "$", "skip_serializing");
    arrives(Last::Ping);
    fails(Last::Local, "$", "skip");

    let mut commands = vec![Some(Command::Ping), None];
    arrives(Batch {
        commands: commands.clone(),
    });
    commands.insert(1, Some(Command::Suspend));
    fails(Batch { commands }, "$.commands[].Suspend", "skip");
    arrives(BTreeMap::from([(1, Command::Ping)]));
    fails(
        BTreeMap::from([(1, Command::Suspend)]),
        "$[].Suspend",
        "skip",
    );
}

#[test]
fn neither_alias_nor_other_hides_a_skipped_variant() {
    types! {
        enum Aliased { #[serde(alias = "Pong")] Ping, #[serde(skip)] _Local, Suspend, Wipe }
        enum Open { Ping, #[serde(skip_deserializing)] Local, #[serde(other)] Other }
    }
    arrives(Aliased::Ping);
    fails(Aliased::Suspend, "$.Suspend", "skip");
    fails(Open::Local, "$.Local", "skip_deserializing");
    arrives(Open::Other);
}

#[test]
fn the_content_of_an_option_is_not_mistaken_for_the_value_after_it() {
    types! {
        enum Change<T> { Clear, Set(T) }
        struct Text(#[serde(deserialize_with = "from_text")] u32);
    }
    arrives((Some(Change::<Text>::Clear), Change::Set(1_u32)));
    fails(
        (Some(Change::Set(Text(1))), Change::Set(1_u32)),
        "$.Set",
        "deserialize_with",
    );
}

#[test]
fn a_field_that_only_one_side_skips_is_refused() {
    types! {
        struct Unwritten { #[serde(skip_serializing, default)] a: u8, b: u8 }
        struct Shifted { #[serde(skip_serializing, default)] a: u8, b: Vec<u8> }
        struct Unread { a: u8, #[serde(skip_deserializing)] b: u8 }
        struct Omitted { #[serde(skip_serializing_if = "Option::is_none", default)] a: Option<u8> }
        struct OmittedInTuple(u8, #[serde(skip_serializing_if = "Option::is_none")] Option<u8>);
        enum UnwrittenInVariant { A(#[serde(skip_serializing)] u8) }
        struct Swapped { #[serde(skip_serializing)] a: u8, #[serde(skip_deserializing)] b: u8 }
    }
    fails(Unwritten { a: 0, b: 1 }, "$", "skip_serializing");
    fails(Shifted { a: 0, b: vec![0] }, "$.b", "skip_serializing");
    fails(Unread { a: 0, b: 0 }, "$.b", "skip_deserializing");
    arrives(Omitted { a: Some(1) });
    fails(Omitted { a: None }, "$.a", "skip_serializing_if");
    arrives(OmittedInTuple(1, Some(1)));
    fails(OmittedInTuple(1, None), "$", "skip_serializing_if");
    fails(UnwrittenInVariant::A(1), "$.A", "skip_serializing");
    // That one value survives does not make the shape safe.
    arrives(Swapped { a: 0, b: 0 });
    fails(Swapped { a: 0, b: 5 }, "$.b", "skip_deserializing");
}

#[test]
fn representations_that_need_names_are_refused() {
    types! {
        struct Inner { a: u8 }
        struct Flat { #[serde(flatten)] inner: Inner }
        #[serde(tag = "type")] enum Internal { A { a: u8 } }
        #[serde(tag = "type")] struct Tagged { a: u8 }
        #[serde(tag = "type", content = "content")] enum Adjacent { Unit, Fields { a: u8 } }
        #[serde(untagged)] enum Untagged { A(u8) }
        enum PartlyUntagged { A, #[serde(untagged)] B(u8) }
    }
    fails(
        Flat {
            inner: Inner { a: 1 },
        },
        "$",
        "flatten",
    );
    fails(Internal::A { a: 1 }, "$", "tag");
    fails(Tagged { a: 1 }, "$.type", "tag");
    fails(Adjacent::Unit, "$.type", "content");
    fails(Adjacent::Fields { a: 1 }, "$.type", "content");
    fails(Untagged::A(1), "$", "untagged");
    fails(PartlyUntagged::A, "$", "untagged");
    fails(PartlyUntagged::B(1), "$", "untagged");
}

#[test]
fn names_and_defaults_do_not_matter() {
    types! {
        #[serde(rename = "Other", rename_all = "UPPERCASE", deny_unknown_fields)]
        struct Renamed { #[serde(alias = "z", alias = "A0")] a: u8, #[serde(rename = "c", default)] b: u8 }
        #[serde(rename_all(serialize = "UPPERCASE"), rename_all_fields(deserialize = "UPPERCASE"))]
        enum OneWay { #[serde(alias = "Z")] First, Second { a: u8 } }
        #[serde(transparent)] struct Transparent { a: u8 }
        struct Skipped { a: u8, #[serde(skip)] cache: u8, b: u8 }
    }
    arrives(Renamed { a: 1, b: 2 });
    arrives(OneWay::First);
    arrives(OneWay::Second { a: 1 });
    arrives(Transparent { a: 1 });
    arrives(Skipped {
        a: 1,
        cache: 0,
        b: 2,
    });
}

/// Such a value is compared with its decoded copy, whose elements may have another order.
#[test]
fn a_hash_table_beside_a_name_for_one_direction_is_sent() {
    #[expect(clippy::disallowed_types, reason = "its order is the subject")]
    type Table = std::collections::HashMap<u8, std::collections::HashSet<u8>>;
    types! {
        struct Tables { #[serde(rename(serialize = "other"))] table: Table }
    }
    let table = (0..50).map(|key| (key, (0..key).collect())).collect();
    arrives(Tables { table });
}

fn as_text<S: Serializer>(number: &u32, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(number)
}

fn from_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    let text = String::deserialize(deserializer)?;
    text.parse().map_err(serde::de::Error::custom)
}

fn as_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

#[test]
fn conversions_work_if_both_directions_agree() {
    types! {
        struct Both(#[serde(serialize_with = "as_text", deserialize_with = "from_text")] u32);
        struct Written { #[serde(serialize_with = "as_text")] a: u32 }
        struct Read { #[serde(deserialize_with = "from_text")] a: u32 }
        struct SameBytes(#[serde(serialize_with = "as_bytes")] Vec<u8>);
        #[serde(into = "i8")] struct Signed(u32);
    }
    impl From<Signed> for i8 {
        fn from(Signed(number): Signed) -> Self {
            -(number as Self)
        }
    }
    arrives(Both(12));
    fails(Written { a: 12 }, "$.a", "serialize_with");
    fails(Read { a: 12 }, "$.a", "deserialize_with");
    arrives(SameBytes(vec![1, 200]));
    fails(Signed(1), "$", "into");
}

#[test]
fn a_value_that_its_type_rejects_is_left_to_the_receiver_whatever_is_cached() {
    types! {
        #[serde(try_from = "u8")] struct Even(u8);
    }
    impl TryFrom<u8> for Even {
        type Error = &'static str;

        fn try_from(number: u8) -> Result<Self, Self::Error> {
            number
                .is_multiple_of(2)
                .then_some(Self(number))
                .ok_or("odd")
        }
    }
    assert_eq!(encode_checked(&Even(1), Vec::new()).unwrap(), [1]);
    arrives(Even(2));
    assert_eq!(encode_checked(&Even(1), Vec::new()).unwrap(), [1]);
}

#[test]
fn a_value_is_decoded_only_if_it_has_a_new_part() {
    static DECODED: AtomicUsize = AtomicUsize::new(0);
    fn counted<'de, D: Deserializer<'de>>(deserializer: D) -> Result<(), D::Error> {
        DECODED.fetch_add(1, Relaxed);
        <()>::deserialize(deserializer)
    }
    types! {
        struct Counted(#[serde(deserialize_with = "counted")] (), [Option<u8>; 8], BTreeSet<u8>);
    }
    let is_decoded = |mask: u8| {
        let options = std::array::from_fn(|bit| (mask & (1 << bit) != 0).then_some(mask));
        encode_checked(&Counted((), options, (0..mask).collect()), Vec::new()).unwrap();
        DECODED.swap(0, Relaxed) > 0
    };
    let decoded: Vec<u8> = (0..=255).filter(|mask| is_decoded(*mask)).collect();
    assert_eq!(decoded, [0, 1, 2, 4, 8, 16, 32, 64, 128]);
}

/// What a release with the type `R` makes of a value.
fn received<R: Value>(sent: &impl Value) -> Result<R, Unreadable> {
    let mut bytes = encode_checked(sent, Vec::new()).unwrap();
    bytes.extend(Form::of(sent).trailer());
    let (bytes, form) = Form::split(&bytes);
    decode_checked(bytes, form)
}

#[test]
fn j7_another_release_reads_the_same_value_or_none() {
    types! {
        enum Old { Ping, Suspend, Wipe }
        enum Inserted { Ping, Reboot, Suspend, Wipe }
        enum Swapped { Suspend, Ping }
        enum Renamed { #[serde(rename = "Ping")] Hello }
        struct Pay { from: u32, to: u32 }
        struct Reversed { to: u32, from: u32 }
        struct Wider { from: u64, to: u128 }
        struct Signed { from: i32, to: u32 }
        struct Longer { from: u32, to: u32, tail: [u8; Form::TRAILER_BYTES] }
    }
    let (pay, refused) = (Pay { from: 1, to: 2 }, Some(Unreadable::OtherForm));
    assert_eq!(received(&Inserted::Ping), Ok(Old::Ping));
    assert_eq!(received(&Renamed::Hello), Ok(Old::Ping));
    assert_eq!(received(&pay), Ok(Wider { from: 1, to: 2 }));
    assert_eq!(received::<Old>(&Inserted::Suspend).err(), refused);
    assert_eq!(received::<Inserted>(&Old::Wipe).err(), refused);
    let both = vec![Some(Old::Ping), Some(Old::Suspend)];
    assert_eq!(received::<Vec<Option<Swapped>>>(&both).err(), refused);
    let keys = BTreeMap::from([(7_u32, pay.clone())]);
    assert_eq!(received::<BTreeMap<u32, Reversed>>(&keys).err(), refused);
    assert_eq!(received::<Signed>(&pay).err(), refused);
    assert_eq!(received::<Longer>(&pay), Err(Unreadable::Undecodable));
}

#[test]
fn j7_the_form_ignores_the_order_of_a_collection_and_never_changes() {
    types! {
        enum Event { Seen, Moved(u8, i8), Named { by: Option<String> }, Sized(u64) }
    }
    let by = Some("ann".to_owned());
    let mut events = vec![
        Event::Seen,
        Event::Moved(1, 2),
        Event::Named { by },
        Event::Sized(3),
    ];
    let form = Form::of(&events);
    events.reverse();
    assert_eq!(Form::of(&events), form);
    let others = (
        true,
        -1_i64,
        0.5_f32,
        0.5_f64,
        Bytes::new(),
        None::<u8>,
        BTreeMap::from([('a', ())]),
    );
    assert_eq!(
        Form::of(&(events, others)).trailer(),
        [0xc5, 0x2, 0x6e, 0x26, 0xf5, 0x9c, 0xc1, 0xfe]
    );
}
