//! Encodes messages and replies with postcard, and refuses those that would not arrive as they are.
//!
//! Postcard writes neither names nor types. It relies on `Deserialize` to ask for exactly what `Serialize` wrote, which several of
//! serde's attributes break. Decoding every message again would find that, but is too slow. So a value takes up to three steps:
//!
//! 1. The `encoder` writes it, and hashes its `shape` on the way. If that shape is known to be safe, the value is sent.
//! 2. Its `trace` is `replay`ed to `Deserialize`. If the two agree on every name and type, the shape is safe for all values.
//! 3. Otherwise the value is decoded and compared, each time that it is sent.
//!
//! Step 2 rejects no value of a safe shape, so the cache of step 1 never changes a result.
//!
//! These steps know only the sender's program. A receiver of another release compares the value's `form`.

mod encoder;
mod form;
mod form_hasher;
mod problem;
mod replay;
mod shape;
mod show;
#[cfg(test)]
mod tests;
mod token;
mod trace;

use std::any::type_name;

use serde::Serialize;
use serde::de::DeserializeOwned;

use encoder::Encoder;
pub use form::{Form, Unreadable, decode_checked};
pub use problem::Unsendable;
use problem::{Problem, Reason};
use shape::{Lookup, Shape};
pub(crate) use show::show;
use trace::Trace;

/// Appends the postcard encoding of a message or a reply to `bytes`.
///
/// # Errors
///
/// If the receiver would read another value, or could read no value of this shape.
pub fn encode_checked<T>(value: &T, bytes: Vec<u8>) -> Result<Vec<u8>, Unsendable>
where
    T: Serialize + DeserializeOwned + 'static,
{
    let start = bytes.len();
    let mut encoder = Encoder {
        bytes,
        observer: Lookup::default(),
    };
    let is_encoded = encoder.encode(value).is_ok();
    let Encoder {
        mut bytes,
        observer,
    } = encoder;
    if is_encoded && observer.unknown.is_empty() {
        return Ok(bytes);
    }
    let unsendable = |problem| Unsendable::new(type_name::<T>(), problem);
    let trace = Trace::record(value).map_err(unsendable)?;
    // A value with a lock or an atomic may have changed since its shapes were taken.
    if check::<T>(&trace).map_err(unsendable)? == Safe::Shape && trace.bytes == bytes[start..] {
        observer
            .unknown
            .into_iter()
            .for_each(Shape::remember_as_safe);
    }
    bytes.truncate(start);
    bytes.extend(trace.bytes);
    Ok(bytes)
}

/// What a check has shown to be safe to send.
#[derive(PartialEq, Eq)]
enum Safe {
    Shape,
    OnlyThisValue,
}

#[cold]
fn check<T: Serialize + DeserializeOwned + 'static>(trace: &Trace) -> Result<Safe, Problem> {
    let Err(problem) = replay::check::<T>(trace) else {
        return Ok(Safe::Shape);
    };
    let is_safe = match postcard::take_from_bytes::<T>(&trace.bytes) {
        Ok((read, [])) => Trace::record(&read).is_ok_and(|read| read.digest() == trace.digest()),
        Ok(_) => false,
        // The type validates its content. The receiver reports that, as it does once the shape is cached.
        Err(_) => problem.reason == Reason::Invalid,
    };
    is_safe.then_some(Safe::OnlyThisValue).ok_or(problem)
}
