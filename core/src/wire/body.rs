//! The postcard encoding of a frame's body. Decoding must consume the whole frame.

use std::cell::RefCell;

use bytes::Bytes;
use postcard::ser_flavors::Size;
use serde::{Deserialize, Deserializer, Serialize};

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

    #[derive(PartialEq, Debug, Serialize, Deserialize)]
    struct Message(String, #[serde(deserialize_with = "shared")] Bytes);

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
