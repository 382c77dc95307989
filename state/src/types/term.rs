//! [`Term`]: a value as bytes that sort like it. "Encoding of terms" in `docs/internals/indexes.md` specifies them for all languages.

use bytes::Bytes;
use serde::Serialize;
use serde_json::{Map, Value};

use crate::types::error::Error;

/// What an index has for an entity, and what a query asks for. Terms are ordered by their bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Term(pub(crate) Bytes);

impl Term {
    /// A term of exactly these bytes.
    pub fn bytes(bytes: impl Into<Bytes>) -> Self {
        Self(bytes.into())
    }

    /// Its bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// A [`Term`], or a value that serde writes as one: text, an enum without data, a `bool`, a number, a `SystemTime`, a `Duration`, or a
/// tuple of these.
///
/// Numbers of all types sort together. Times count in whole milliseconds. A tuple sorts by its first item, then by its second.
pub trait ToTerm {
    /// Encodes the value.
    ///
    /// # Errors
    ///
    /// If it is a struct, a map, `None`, or a number that is not finite.
    fn to_term(&self) -> Result<Term, Error>;

    /// Encodes the value as a bound that includes it. That of a tuple also includes all tuples that start with its items.
    ///
    /// # Errors
    ///
    /// As for [`to_term`](Self::to_term).
    fn to_upper_bound(&self) -> Result<Term, Error> {
        self.to_term()
    }
}

impl ToTerm for Term {
    fn to_term(&self) -> Result<Term, Error> {
        Ok(self.clone())
    }
}

impl<T: Serialize + ?Sized> ToTerm for T {
    fn to_upper_bound(&self) -> Result<Term, Error> {
        let term = self.to_term()?;
        if !matches!(serde_json::to_value(self), Ok(Value::Array(_))) {
            return Ok(term);
        }
        // A longer tuple has the byte 0 here, and a longer last item is greater than this.
        Ok(Term::bytes(match term.0.split_last() {
            Some((_, items)) => [items, &[1]].concat(),
            None => vec![u8::MAX; super::limits::MAX_TERM_BYTES],
        }))
    }

    fn to_term(&self) -> Result<Term, Error> {
        let term = serde_json::to_value(self).ok().and_then(encode);
        term.map(Term::bytes).ok_or_else(|| {
            Error::invalid(format!(
                "this {} is no term; use text, an enum without data, a finite number, a time, or a tuple of these",
                std::any::type_name::<T>()
            ))
        })
    }
}

fn encode(value: Value) -> Option<Vec<u8>> {
    Some(match value {
        Value::Null => return None,
        Value::Bool(value) => value.to_string().into(),
        Value::String(text) => text.into(),
        Value::Number(number) => match number.as_i128() {
            Some(number) => integer(number).into(),
            None => float(number.as_f64()?).into(),
        },
        Value::Object(fields) => integer(milliseconds(&fields)?.into()).into(),
        Value::Array(items) => {
            let mut tuple = Vec::new();
            for item in items {
                for byte in encode(item)? {
                    match byte {
                        0 | 1 => tuple.extend([1, byte + 1]),
                        _ => tuple.push(byte),
                    }
                }
                tuple.push(0);
            }
            tuple
        }
    })
}

fn float(number: f64) -> String {
    // The addition turns -0 into 0.
    let bits = (number + 0.0).to_bits();
    let ordered = if bits >> 63 == 0 {
        bits | 1 << 63
    } else {
        !bits
    };
    format!("{ordered:016x}")
}

/// Beyond 53 bits, the distance from the next lower float follows that float.
fn integer(number: i128) -> String {
    let nearest = number as f64;
    let floor = match nearest as i128 > number {
        true => nearest.next_down(),
        false => nearest,
    };
    match number - floor as i128 {
        0 => float(floor),
        rest => format!("{}{rest:03x}", float(floor)),
    }
}

/// Reads what serde writes for a `SystemTime` or a `Duration`.
fn milliseconds(fields: &Map<String, Value>) -> Option<u64> {
    let field = |names: [&str; 2]| names.iter().find_map(|name| fields.get(*name)?.as_u64());
    let seconds = field(["secs_since_epoch", "secs"]).filter(|_| fields.len() == 2)?;
    let nanos = field(["nanos_since_epoch", "nanos"])?;
    Some(
        seconds
            .saturating_mul(1_000)
            .saturating_add(nanos / 1_000_000),
    )
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use proptest::prelude::*;

    use super::*;

    fn term(value: impl ToTerm) -> Bytes {
        value.to_term().unwrap().0
    }

    /// The examples of the manual.
    #[test]
    fn the_upper_bound_of_a_tuple_includes_only_the_tuples_that_start_with_it() {
        let bound = ("a",).to_upper_bound().unwrap();
        assert!(
            ("a", "\u{10ffff}").to_term().unwrap() < bound && bound < ("a\0",).to_term().unwrap()
        );
        assert_eq!("a\0".to_upper_bound(), "a\0".to_term());
    }

    #[test]
    fn golden_bytes() {
        for (found, golden) in [
            (term("unpaid"), "unpaid"),
            (term(true), "true"),
            (term(0), "8000000000000000"),
            (term(-0.0), "8000000000000000"),
            (term(1), "bff0000000000000"),
            (term(1.0), "bff0000000000000"),
            (term(-2.5), "3ffbffffffffffff"),
            (term((1_u64 << 53) + 1), "c340000000000000001"),
            (term(u64::MAX), "c3efffffffffffff7ff"),
            (
                term(UNIX_EPOCH + Duration::from_micros(1_000_900)),
                "c08f400000000000",
            ),
            (term(Duration::from_secs(1)), "c08f400000000000"),
            (term(("a", 1)), "a\0bff0000000000000\0"),
            (term(("\0\x01",)), "\x01\x01\x01\x02\0"),
        ] {
            assert_eq!(found, golden);
        }
        let others = [f64::NAN.to_term(), None::<u8>.to_term(), (0..1).to_term()];
        assert!(others.iter().all(Result::is_err));
    }

    proptest! {
        #[test]
        fn terms_sort_like_their_values(
            a in ("[\\x00-\\x02]{0,3}", any::<i64>()),
            b in ("[\\x00-\\x02]{0,3}", any::<i64>()),
            step in -2_000_i64..2_000,
            (x, y) in (-1e9..1e9_f64, any::<i32>()),
        ) {
            let near = (a.0.clone(), a.1.saturating_add(step));
            prop_assert_eq!(term(&a).cmp(&term(&b)), a.cmp(&b));
            prop_assert_eq!(term(&a).cmp(&term(&near)), a.cmp(&near));
            prop_assert_eq!(term(&a).starts_with(&term((&b.0,))), a.0 == b.0);
            prop_assert_eq!(Some(term(x).cmp(&term(y))), x.partial_cmp(&f64::from(y)));
        }
    }
}
