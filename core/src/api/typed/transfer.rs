//! The encoding of transferred and replicated state: MessagePack with names, which the sender decodes again to check it.

use std::any::type_name;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

use serde::de::{DeserializeOwned, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

/// Writes a state into an empty buffer. Fails if the next owner would read another state, or none.
///
/// A field that `Serialize` does not show, as with `#[serde(skip)]`, cannot be checked.
pub(super) fn encode_checked<T: Serialize + DeserializeOwned>(
    state: &T,
    bytes: &mut Vec<u8>,
) -> Result<(), String> {
    encode(state, bytes)?;
    let copy = reencoded::<T>(bytes)?;
    if are_alike(bytes, &copy) {
        return Ok(());
    }
    // A difference proves nothing if requests change the state, or if it is encoded relative to the clock.
    let mut again = Vec::new();
    encode(state, &mut again)?;
    if !are_alike(bytes, &again) || !are_alike(&copy, &reencoded::<T>(&copy)?) {
        return Ok(());
    }
    Err(format!(
        "`{}` would arrive with other values; replace `skip_deserializing` with `skip`, let `skip_serializing_if` omit only the \
         default, avoid `untagged` variants that overlap, and make `rename`, `with`, `into` and `from` agree in both directions",
        type_name::<T>()
    ))
}

fn encode<T: Serialize>(state: &T, bytes: &mut Vec<u8>) -> Result<(), String> {
    rmp_serde::encode::write_named(bytes, state).map_err(|error| {
        format!(
            "`{}` cannot be serialized ({error}); a variant with `skip` or `skip_serializing` cannot be transferred, so remove that \
             attribute or correct the `Serialize`",
            type_name::<T>()
        )
    })
}

fn reencoded<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let state: T = rmp_serde::from_slice(bytes).map_err(|error| {
        format!(
            "`{}` cannot be decoded again ({error}); replace `skip_serializing` and `skip_deserializing` with `skip`, add `default` to \
             `skip_serializing_if`, and make `rename`, `with`, `into` and `from` agree in both directions",
            type_name::<T>()
        )
    })?;
    let mut copy = Vec::with_capacity(bytes.len());
    encode(&state, &mut copy).map(|()| copy)
}

pub(super) fn are_alike(one: &[u8], other: &[u8]) -> bool {
    let digest = |bytes| {
        rmp_serde::from_slice(bytes)
            .ok()
            .map(|Digest(digest)| digest)
    };
    one == other || digest(one) == digest(other)
}

/// A hash of any value. The order within collections does not count: that of a hash table differs with each instance.
struct Digest(u64);

impl Digest {
    fn of(value: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        Self(hasher.finish())
    }
}

impl<'de> Deserialize<'de> for Digest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(DigestVisitor)
    }
}

struct DigestVisitor;

macro_rules! scalars {
    ($($method:ident $type:ty,)*) => {$(
        fn $method<E>(self, value: $type) -> Result<Digest, E> {
            Ok(Digest::of(value))
        }
    )*};
}

impl<'de> Visitor<'de> for DigestVisitor {
    type Value = Digest;

    scalars! { visit_bool bool, visit_u64 u64, visit_i64 i64, visit_str &str, visit_bytes &[u8], }

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_f64<E>(self, value: f64) -> Result<Digest, E> {
        Ok(Digest::of(value.to_bits()))
    }

    fn visit_unit<E>(self) -> Result<Digest, E> {
        Ok(Digest::of(()))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, content: D) -> Result<Digest, D::Error> {
        Digest::deserialize(content)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Digest, A::Error> {
        let mut sum = 0_u64;
        while let Some(Digest(element)) = elements.next_element()? {
            sum = sum.wrapping_add(element);
        }
        Ok(Digest::of(("seq", sum)))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Digest, A::Error> {
        let mut sum = 0_u64;
        while let Some((Digest(key), Digest(value))) = entries.next_entry()? {
            sum = sum.wrapping_add(Digest::of((key, value)).0);
        }
        Ok(Digest::of(("map", sum)))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use serde::Serializer;

    use super::*;

    macro_rules! types {
        ($($item:item)*) => {$(
            #[derive(Serialize, Deserialize, PartialEq, Debug)]
            $item
        )*};
    }

    #[track_caller]
    fn arrives<T: Serialize + DeserializeOwned + PartialEq + fmt::Debug>(state: T) {
        let mut bytes = Vec::new();
        encode_checked(&state, &mut bytes).unwrap();
        assert_eq!(rmp_serde::from_slice::<T>(&bytes).unwrap(), state);
    }

    #[track_caller]
    fn fails<T: Serialize + DeserializeOwned>(state: T, attribute: &str) {
        let error = encode_checked(&state, &mut Vec::new()).unwrap_err();
        assert!(
            error.contains(type_name::<T>()) && error.contains(&format!("`{attribute}`")),
            "{error}"
        );
    }

    #[test]
    fn what_needs_names_is_transferred() {
        types! {
            enum Command { #[serde(skip)] _Local, Suspend, Wipe }
            struct Omitted { #[serde(skip_serializing_if = "Option::is_none")] a: Option<u8>, b: u8 }
            struct Flat { #[serde(flatten)] inner: Omitted }
            #[serde(tag = "type")] enum Internal { A { a: u8 } }
            #[serde(tag = "type", content = "content")] enum Adjacent { A(u8) }
            #[serde(untagged)] enum Untagged { A(u8), B(String) }
        }
        arrives(Command::Suspend);
        arrives(Flat {
            inner: Omitted { a: None, b: 1 },
        });
        arrives((
            Internal::A { a: 1 },
            Adjacent::A(1),
            Untagged::B("b".into()),
        ));
    }

    #[test]
    fn a_state_that_would_change_or_be_unreadable_is_refused() {
        types! {
            enum Command { #[serde(skip)] Local, #[serde(skip_deserializing)] Old, #[serde(other)] Other }
            struct Unread { #[serde(skip_deserializing)] a: u8 }
            struct Unwritten { #[serde(skip_serializing)] a: u8 }
            struct Omitted { #[serde(skip_serializing_if = "Vec::is_empty")] a: Vec<u8> }
            struct NotDefault { #[serde(skip_serializing_if = "Option::is_some")] a: Option<u8> }
            struct Renamed { #[serde(rename(serialize = "b"))] a: Option<u8> }
            #[serde(untagged)] enum Overlapping { A { a: u8 }, B { a: u8, b: u8 } }
        }
        fails(Command::Local, "skip");
        fails(Command::Old, "skip_deserializing");
        fails(Unread { a: 1 }, "skip_deserializing");
        fails(Unwritten { a: 1 }, "skip_serializing");
        fails(Omitted { a: Vec::new() }, "skip_serializing_if");
        fails(NotDefault { a: Some(1) }, "skip_serializing_if");
        fails(Renamed { a: Some(1) }, "rename");
        fails(Overlapping::B { a: 1, b: 2 }, "untagged");
    }

    #[test]
    fn the_order_of_a_hash_table_does_not_count() {
        #[expect(clippy::disallowed_types, reason = "its order is the subject")]
        type Table = std::collections::HashMap<u8, std::collections::HashSet<u8>>;
        let table: Table = (0..50).map(|key| (key, (0..key).collect())).collect();
        let [one, other] = [table.clone(), table.clone().into_iter().collect()]
            .map(|table| rmp_serde::to_vec(&table).unwrap());
        assert!(one != other && are_alike(&one, &other));
        types! {
            struct Unread { table: Table, #[serde(skip_deserializing)] a: u8 }
        }
        fails(Unread { table, a: 1 }, "skip_deserializing");
    }

    #[test]
    fn a_state_that_is_encoded_relative_to_the_clock_is_transferred() {
        thread_local!(static NOW: Cell<u64> = const { Cell::new(0) });
        fn remaining<S: Serializer>(deadline: &u64, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.serialize_u64(deadline - NOW.replace(NOW.get() + 1))
        }
        types! {
            struct Lease(#[serde(serialize_with = "remaining")] u64);
        }
        assert_eq!(encode_checked(&Lease(100), &mut Vec::new()), Ok(()));
    }
}
