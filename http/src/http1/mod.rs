//! The framing of HTTP/1.1 as a client needs it (RFC 9112), without I/O. `funk proxy` talks to its program with it.
//!
//! Hyper's client passes each request and each frame through channels, and consumes the request, which must then be copied in case
//! of a retry. With it the proxy is a tenth slower. The syntax of heads and chunk sizes is left to httparse.
//!
//! Hidden: it may change in any release.

mod request;
mod response;
#[cfg(test)]
mod tests;

pub use request::{Encoder, Output, WrongLength};
pub use response::{Decoder, Head, Malformed};

/// Largest head of a request or response, in either HTTP version. Common servers accept 8 to 64 KiB.
pub const MAX_HEAD_BYTES: u32 = 400 << 10;
/// Most header lines in an HTTP/1 message.
pub const MAX_HEADER_LINES: usize = 1_000;

/// The value of a `Content-Length`, which may repeat its number in a list (RFC 9110, 8.6).
fn content_length(value: &[u8]) -> Option<u64> {
    let number = |digits: &[u8]| {
        let digits = Some(digits.trim_ascii()).filter(|digits| !digits.is_empty())?;
        digits.iter().try_fold(0_u64, |number, &digit| {
            let digit = char::from(digit).to_digit(10)?;
            number.checked_mul(10)?.checked_add(digit.into())
        })
    };
    let mut numbers = value.split(|&byte| byte == b',').map(number);
    let first = numbers.next()??;
    numbers.all(|other| other == Some(first)).then_some(first)
}

/// The elements of a comma-separated header value.
fn elements(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.split(|&byte| byte == b',').map(<[u8]>::trim_ascii)
}
