//! The owner's response to a call, and the codes by which a caller tells its errors apart.
//!
//! A response is an encoded `Result`. If the call ends with [`WITH_CODES`], an error is followed by one byte: its [`Code`], or 0.

use bytes::{Buf, Bytes};

use super::{Call, encode, version_8};
use crate::types::error::{Code, Context, Error, ErrorKind};

/// Follows a call whose sender reads codes. Since protocol version 9.
pub(crate) const WITH_CODES: u8 = 3;

pub(crate) fn is_unknown_call(error: &Error) -> bool {
    error.has_code(Code::UnknownCall)
}

/// Makes the error of a call that the owner does not know retryable.
pub(crate) fn await_upgrade(error: Error) -> Error {
    match is_unknown_call(&error) {
        true => Error::new(
            ErrorKind::Unavailable,
            "this is available once all nodes have been upgraded",
        ),
        false => error,
    }
}

/// Encodes the response to the encoded `call`.
pub(crate) fn encode_response(response: &Result<Bytes, Error>, call: &[u8]) -> Bytes {
    let reads_codes = || match postcard::take_from_bytes::<Call<'_>>(call) {
        Ok((_, rest)) => rest == [WITH_CODES],
        // Only a later release sends a call that this one cannot read.
        Err(_) => true,
    };
    match response {
        Err(error) if reads_codes() => match error.context {
            Context::Coded(code) => encode(&(response, code as u8)),
            _ => encode(&(response, 0_u8)),
        },
        _ => encode(response),
    }
}

pub(crate) fn decode_response(mut bytes: Bytes) -> Result<Bytes, Error> {
    let (mut error, code) = match postcard::take_from_bytes::<Result<&[u8], Error>>(&bytes) {
        Ok((Ok(reply), [])) => {
            let start = bytes.len() - reply.len();
            bytes.advance(start);
            return Ok(bytes);
        }
        Ok((Err(error), [byte])) => (
            error,
            Code::ALL.into_iter().find(|code| *code as u8 == *byte),
        ),
        Ok((Err(error), [])) => {
            let code = version_8::code_of(&error);
            (error, code)
        }
        _ => {
            let unreadable =
                "the owner's response cannot be read; do all nodes run the same release?";
            return Err(Error::new(ErrorKind::ReplyLost, unreadable));
        }
    };
    error.context = code.map_or(Context::None, Context::Coded);
    Err(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn respond(error: Error, call: &[u8]) -> Bytes {
        encode_response(&Err(error), call)
    }

    #[test]
    fn a_code_does_not_depend_on_the_text() {
        let call = encode(&(Call::Top, WITH_CODES));
        for (code, byte) in Code::ALL.into_iter().zip(1..) {
            let reworded = Error::coded(code).map_message(|_| "x".to_owned());
            let response = respond(reworded, &call);
            // `Err`, `ErrorKind::Invalid`, the text with its length, and the code.
            assert_eq!(response[..], [1, 10, 1, b'x', byte]);
            assert!(decode_response(response).unwrap_err().has_code(code));

            let alike = Error::invalid(Error::coded(code).to_string());
            let decoded = decode_response(respond(alike, &call)).unwrap_err();
            assert_eq!(decoded.context, Context::None);
        }
    }

    #[test]
    fn only_a_caller_that_reads_codes_gets_one() {
        let error = || Error::coded(Code::NoFeed);
        let plain = encode(&Err::<Bytes, _>(error()));
        assert_eq!(respond(error(), &Call::Top.encode()), plain);
        assert_eq!(respond(error(), &[127]).len(), plain.len() + 1);
    }

    #[test]
    fn the_code_of_a_later_release_leaves_its_error_readable() {
        let error = decode_response(vec![1, 10, 1, b'x', 200].into()).unwrap_err();
        assert_eq!(error, Error::invalid("x"));
    }
}
