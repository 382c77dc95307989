//! The postcard encoding of a frame's body. Decoding must consume the whole frame.

use std::cell::RefCell;

use bytes::Bytes;
use postcard::ser_flavors::{Flavor, Size};
use serde::{Deserialize, Deserializer, Serialize};

use super::frame::Content;
use super::pool::LARGE_MESSAGE_BYTES;

thread_local! {
    /// The frame that [`decode_shared`] is reading: serde has no way to pass it to a field.
    static FRAME: RefCell<Bytes> = const { RefCell::new(Bytes::new()) };
}

pub(crate) fn encode<T: Serialize>(message: &T) -> Bytes {
    // Sized in advance, because a growing buffer would copy a large body repeatedly.
    let size = postcard::serialize_with_flavor(message, Size::default());
    let bytes = Vec::with_capacity(size.expect("plain data has a size"));
    let bytes = postcard::to_io(message, bytes);
    bytes.expect("plain data always encodes").into()
}

/// An encoded message whose large body, if it has one, has not been copied.
pub(crate) struct Encoded {
    rest: Bytes,
    /// The body, and its position in the rest.
    body: Option<(usize, Bytes)>,
}

impl From<Bytes> for Encoded {
    fn from(rest: Bytes) -> Self {
        Self { rest, body: None }
    }
}

impl Encoded {
    /// Encodes a message that contains `body`.
    pub(crate) fn around<T: Serialize>(message: &T, body: Option<&Bytes>) -> Self {
        let Some(body) = body.filter(|body| body.len() > LARGE_MESSAGE_BYTES) else {
            return encode(message).into();
        };
        let (rest, at) = (Vec::new(), None);
        let encoded = postcard::serialize_with_flavor(message, Around { body, rest, at });
        encoded.expect("plain data always encodes")
    }

    pub(crate) fn content(&self) -> Content<'_> {
        match &self.body {
            None => Content::Plain(&self.rest),
            Some((at, body)) => Content::Around(&self.rest[..*at], body, &self.rest[*at..]),
        }
    }
}

/// Collects an encoding, except for the body, which it recognises by its address.
struct Around<'a> {
    body: &'a Bytes,
    rest: Vec<u8>,
    at: Option<usize>,
}

impl Flavor for Around<'_> {
    type Output = Encoded;

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        match self.at.is_none() && std::ptr::eq(bytes, &self.body[..]) {
            true => self.at = Some(self.rest.len()),
            false => self.rest.extend_from_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> postcard::Result<Encoded> {
        Ok(Encoded {
            rest: self.rest.into(),
            body: self.at.map(|at| (at, self.body.clone())),
        })
    }
}

/// Returns `None` if the bytes are malformed or some are left over.
pub(crate) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    let (message, rest) = postcard::take_from_bytes(bytes).ok()?;
    rest.is_empty().then_some(message)
}

/// As [`decode`], without copying the fields that are read by [`shared`].
pub(crate) fn decode_shared<'a, T: Deserialize<'a>>(frame: &'a Bytes) -> Option<T> {
    FRAME.set(frame.clone());
    let message = decode(frame);
    FRAME.take();
    message
}

/// Deserialises a body as a slice of its frame. A body smaller than half the frame is copied, so that it does not pin the rest.
pub(crate) fn shared<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Bytes, D::Error> {
    let body = <&[u8]>::deserialize(deserializer)?;
    Ok(FRAME.with_borrow(|frame| {
        match frame.as_ptr_range().contains(&body.as_ptr()) && body.len() >= frame.len() / 2 {
            true => frame.slice_ref(body),
            false => Bytes::copy_from_slice(body),
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::frame::{read_frame, write_frame_after};

    #[derive(PartialEq, Debug, Serialize, Deserialize)]
    struct Message(String, #[serde(deserialize_with = "shared")] Bytes);

    #[tokio::test]
    async fn a_large_body_is_framed_like_any_other_without_a_copy() {
        let body = Bytes::from_iter((0..=LARGE_MESSAGE_BYTES).map(|at| at as u8));
        let message = ("head", &body, "tail", &body);
        let encoded = Encoded::around(&message, Some(&body));
        let is_same = |sent: &Bytes| sent.as_ptr() == body.as_ptr();
        assert!(matches!(encoded.content(), Content::Around(_, sent, _) if is_same(sent)));
        // A stream that takes less than the head at a time, and one that takes everything.
        for capacity in [3, 1 << 20] {
            let (mut send, mut recv) = tokio::io::duplex(capacity);
            let (written, read) = tokio::join!(
                write_frame_after(&mut send, &[], encoded.content()),
                read_frame(&mut recv, usize::MAX)
            );
            assert!(written.is_ok() && read.unwrap() == encode(&message));
        }
    }

    #[test]
    fn a_body_is_copied_only_if_it_is_a_small_part_of_its_frame() {
        for (head, body, is_shared) in [(10, 1_000, true), (1_000, 10, false), (0, 0, false)] {
            let message = Message("h".repeat(head), vec![7; body].into());
            let frame = encode(&message);
            let read: Message = decode_shared(&frame).unwrap();
            assert_eq!(read, message);
            assert_eq!(frame.as_ptr_range().contains(&read.1.as_ptr()), is_shared);
            assert_eq!(decode(&frame), Some(message));
        }
    }
}
