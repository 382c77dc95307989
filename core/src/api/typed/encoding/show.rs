//! Shows a value in the timeline of a simulation. Messages need not implement `Debug`, so this uses their tokens.

use std::fmt::Debug;
use std::iter::from_fn;
use std::slice::Iter;

use serde::{Deserialize, Serialize};

use super::token::{Scalar, Token};
use super::trace::Trace;

/// As `Debug` would show it, without the names of structs. `None` if it cannot be serialized.
pub(crate) fn show<T: Serialize + 'static>(value: &T) -> Option<String> {
    let trace = Trace::record(value).ok()?;
    trace.show_next(&mut trace.tokens.iter())
}

impl Trace {
    /// Returns `None` at the end of the enclosing value.
    fn show_next(&self, tokens: &mut Iter<'_, Token>) -> Option<String> {
        let token = *tokens.next()?;
        let mut next = || self.show_next(tokens);
        let list = |parts: &mut dyn Iterator<Item = String>| Vec::from_iter(parts).join(", ");
        Some(match token {
            Token::End => return None,
            Token::Scalar(scalar, start, end) => show_scalar(scalar, &self.bytes[start..end]),
            Token::None => "None".to_owned(),
            Token::Some => format!("Some({})", next()?),
            Token::Field(name) => format!("{name}: {}", next()?),
            Token::Variant(_, name) => match list(&mut from_fn(next)) {
                content if content.is_empty() || content == "()" => name.to_owned(),
                content => format!("{name}({content})"),
            },
            Token::Seq(_) => format!("[{}]", list(&mut from_fn(next))),
            Token::Tuple => format!("({})", list(&mut from_fn(next))),
            Token::Struct => format!("{{ {} }}", list(&mut from_fn(next))),
            Token::Map(_) => {
                let mut entries = from_fn(|| Some(format!("{}: {}", next()?, next()?)));
                format!("{{{}}}", list(&mut entries))
            }
        })
    }
}

fn show_scalar(scalar: Scalar, bytes: &[u8]) -> String {
    fn read<'a, T: Deserialize<'a> + Debug>(bytes: &'a [u8]) -> String {
        postcard::from_bytes::<T>(bytes).map_or_else(|_| "?".to_owned(), |it| format!("{it:?}"))
    }
    match scalar {
        Scalar::Unit => "()".to_owned(),
        Scalar::Bool => read::<bool>(bytes),
        Scalar::U8 => read::<u8>(bytes),
        Scalar::I8 => read::<i8>(bytes),
        // Postcard writes all wider integers as varints.
        Scalar::U16 | Scalar::U32 | Scalar::U64 | Scalar::U128 => read::<u128>(bytes),
        Scalar::I16 | Scalar::I32 | Scalar::I64 | Scalar::I128 => read::<i128>(bytes),
        Scalar::F32 => read::<f32>(bytes),
        Scalar::F64 => read::<f64>(bytes),
        Scalar::Char => read::<char>(bytes),
        Scalar::Str => read::<&str>(bytes),
        Scalar::Bytes => read::<bytes::Bytes>(bytes),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[derive(Serialize)]
    enum Order {
        Close,
        Add { items: Vec<i16>, note: Option<char> },
    }

    #[test]
    fn a_value_is_shown_with_its_names() {
        let add = Order::Add {
            items: vec![-300, 2],
            note: Some('é'),
        };
        let value = (
            Ok::<_, ()>(1.5),
            BTreeMap::from([("a", add), ("b", Order::Close)]),
        );
        assert_eq!(
            show(&value).unwrap(),
            r#"(Ok(1.5), {"a": Add({ items: [-300, 2], note: Some('é') }), "b": Close})"#
        );
    }
}
