//! Lets a transport keep the buffer behind the slice that it is asked to write. `AsyncWrite` has no way to pass it.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;

use bytes::Bytes;

thread_local! {
    static LENT: RefCell<Bytes> = const { RefCell::new(Bytes::new()) };
}

/// Runs a write of some part of `buffer`.
pub(crate) async fn lend<T>(buffer: &Bytes, write: impl Future<Output = T>) -> T {
    let mut write = pin!(write);
    poll_fn(|cx| {
        LENT.set(buffer.clone());
        let polled = write.as_mut().poll(cx);
        LENT.take();
        polled
    })
    .await
}

/// In `poll_write`: the same bytes without a copy, if the writer lends their buffer.
pub fn borrow(slice: &[u8]) -> Option<Bytes> {
    LENT.with_borrow(|buffer| {
        let (all, part) = (buffer.as_ptr_range(), slice.as_ptr_range());
        (all.contains(&part.start) && part.end <= all.end).then(|| buffer.slice_ref(slice))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_parts_of_the_buffer_are_lent_and_only_during_the_write() {
        let whole = Bytes::from(vec![7; 10]);
        let buffer = whole.slice(..8);
        let write = async { [&buffer[2..], &whole[2..], &[7; 6]].map(borrow) };
        let lent = lend(&buffer, write).await.map(|lent| Some(lent?.as_ptr()));
        assert_eq!(lent, [Some(buffer[2..].as_ptr()), None, None]);
        assert_eq!(borrow(&buffer), None);
    }
}
