//! Reads a request's body before its entity is locked, so that a slow upload does not hold the lock.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use funk::internal::lock;
use funk::runtime::Environment;
use funk_http::internal::identity::{boxed, is_grpc};
use funk_http::{Body, BoxError};
use http::Version;
use http::header::{CONTENT_LENGTH, UPGRADE};
use http::request::Parts;
use http_body::{Body as _, Frame, SizeHint};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::types::limits::{
    MAX_READ_AHEAD_BYTES, MAX_READ_AHEAD_NODE_BYTES, READ_AHEAD_IDLE_TIMEOUT,
};

type Next = Option<Result<Frame<Bytes>, BoxError>>;

/// The memory that all bodies of one node share while they are read ahead.
#[derive(Clone)]
pub struct Uploads(Arc<Semaphore>);

impl Default for Uploads {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_READ_AHEAD_NODE_BYTES)))
    }
}

impl Uploads {
    /// Replaces `body` by an equal one that can be read ahead. `None` for the forms that two-way streams have: their clients may
    /// wait for the response before they send more.
    pub fn watch(&self, head: &Parts, body: &mut Body) -> Option<Upload> {
        let has_length = head.headers.contains_key(CONTENT_LENGTH);
        let may_be_two_way = is_grpc(&head.headers)
            || head.headers.contains_key(UPGRADE)
            || (head.version >= Version::HTTP_2 && !has_length);
        if may_be_two_way || body.is_end_stream() {
            return None;
        }
        let permit = self.0.clone().try_acquire_many_owned(0).ok()?;
        let shared = Arc::new(Mutex::new(Buffer {
            data: Vec::new(),
            last: None,
            rest: std::mem::take(body),
            permit,
            is_finished: false,
            is_filling: false,
            reader: None,
        }));
        let buffer = Arc::downgrade(&shared);
        *body = boxed(Reader(shared));
        Some(Upload { buffer, has_length })
    }
}

/// A request body that may still be arriving. This does not keep it alive.
#[derive(Clone)]
pub struct Upload {
    buffer: Weak<Mutex<Buffer>>,
    has_length: bool,
}

impl Upload {
    /// Whether it has a `Content-Length`. Otherwise it may still be a two-way stream.
    pub fn has_length(&self) -> bool {
        self.has_length
    }

    /// Applies `inspect` to what is buffered, if the body has been read ahead to its end.
    pub(crate) fn if_complete<T>(&self, inspect: impl FnOnce(&[u8]) -> T) -> Option<T> {
        let shared = self.buffer.upgrade()?;
        let buffer = lock(&shared);
        let is_end = |last: &Next| {
            last.as_ref()
                .is_none_or(|frame| frame.as_ref().is_ok_and(Frame::is_trailers))
        };
        buffer
            .last
            .as_ref()
            .is_some_and(is_end)
            .then(|| inspect(&buffer.data))
    }

    /// Waits until the body has arrived, has failed, or has reached a limit. Its reader waits meanwhile. Cancel safe.
    pub async fn read_ahead(&self) {
        let Some(filling) = self.buffer.upgrade().map(Filling) else {
            return;
        };
        lock(&filling.0).is_filling = true;
        let environment = Environment::current();
        while !lock(&filling.0).is_finished {
            let frame = poll_fn(|cx| lock(&filling.0).poll_ahead(cx));
            let wants_more = match self.has_length {
                true => frame.await,
                false => environment.timeout(READ_AHEAD_IDLE_TIMEOUT, frame).await == Some(true),
            };
            lock(&filling.0).is_finished = !wants_more;
        }
    }
}

/// The body is `data`, then `last`, then `rest`.
struct Buffer {
    /// Copied, because a small frame can keep a large allocation alive.
    data: Vec<u8>,
    /// What has ended the reading ahead.
    last: Option<Next>,
    rest: Body,
    /// For all bytes that were read ahead.
    permit: OwnedSemaphorePermit,
    /// Nothing more is read ahead.
    is_finished: bool,
    /// `rest` wakes only the task that polled it last, so the reader must leave it alone.
    is_filling: bool,
    reader: Option<Waker>,
}

impl Buffer {
    /// Reads one frame, and returns whether to read another.
    fn poll_ahead(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let next = ready!(Pin::new(&mut self.rest).poll_frame(cx));
        let budget = self.permit.semaphore().clone();
        if let Some(Ok(frame)) = &next
            && let Some(data) = frame.data_ref()
            && self.permit.num_permits() + data.len() <= MAX_READ_AHEAD_BYTES
            && let Ok(permit) = budget.try_acquire_many_owned(data.len() as u32)
        {
            self.permit.merge(permit);
            self.data.extend_from_slice(data);
        } else {
            self.last = Some(next);
        }
        Poll::Ready(self.last.is_none())
    }
}

/// Returns the body to its reader when dropped.
struct Filling(Arc<Mutex<Buffer>>);

impl Drop for Filling {
    fn drop(&mut self) {
        let mut buffer = lock(&self.0);
        buffer.is_filling = false;
        let reader = buffer.reader.take();
        drop(buffer);
        reader.into_iter().for_each(Waker::wake);
    }
}

struct Reader(Arc<Mutex<Buffer>>);

impl http_body::Body for Reader {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Next> {
        let mut buffer = lock(&self.0);
        buffer.reader = Some(cx.waker().clone());
        if buffer.is_filling {
            return Poll::Pending;
        }
        let next = if !buffer.data.is_empty() {
            Some(Ok(Frame::data(std::mem::take(&mut buffer.data).into())))
        } else if let Some(last) = buffer.last.take() {
            last
        } else {
            ready!(Pin::new(&mut buffer.rest).poll_frame(cx))
        };
        buffer.is_finished |= !matches!(&next, Some(Ok(frame)) if frame.is_data());
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        let buffer = lock(&self.0);
        let last = buffer.last.as_ref();
        buffer.data.is_empty() && last.map_or(buffer.rest.is_end_stream(), Option::is_none)
    }

    fn size_hint(&self) -> SizeHint {
        let buffer = lock(&self.0);
        let last = match &buffer.last {
            Some(Some(Ok(frame))) => frame.data_ref().map_or(0, Bytes::len),
            _ => 0,
        };
        let buffered = (buffer.data.len() + last) as u64;
        let rest = buffer.rest.size_hint().exact();
        rest.map_or_else(SizeHint::new, |rest| SizeHint::with_exact(rest + buffered))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, StreamExt, stream};
    use http::{HeaderMap, Request};
    use http_body_util::{BodyExt, StreamBody};

    use super::*;

    /// A body that stalls after these frames.
    fn stalling(uploads: &Uploads, frames: Vec<Result<Frame<Bytes>, BoxError>>) -> (Upload, Body) {
        let body = boxed(StreamBody::new(
            stream::iter(frames).chain(stream::pending()),
        ));
        let (head, mut body) = Request::new(body).into_parts();
        (uploads.watch(&head, &mut body).unwrap(), body)
    }

    fn data(bytes: usize) -> Result<Frame<Bytes>, BoxError> {
        Ok(Frame::data(vec![0; bytes].into()))
    }

    #[tokio::test]
    async fn limits_and_cancellation_lose_no_data() {
        let max = MAX_READ_AHEAD_BYTES;
        for (budget, sizes, stops) in [
            (2 * max, [max - 1, 1], false),
            (2 * max, [max, 1], true),
            (10, [6, 5], true),
        ] {
            let uploads = Uploads(Arc::new(Semaphore::new(budget)));
            let (upload, mut body) = stalling(&uploads, sizes.map(data).into());
            assert_eq!(upload.read_ahead().now_or_never().is_some(), stops);
            let frames = std::iter::from_fn(move || body.frame().now_or_never()?);
            let read = frames.map(|frame| frame.unwrap().into_data().unwrap().len());
            assert_eq!(read.sum::<usize>(), sizes[0] + sizes[1]);
            assert_eq!(uploads.0.available_permits(), budget);
        }
    }

    #[tokio::test]
    async fn trailers_and_errors_follow_the_data() {
        for last in [Ok(Frame::trailers(HeaderMap::new())), Err("broken".into())] {
            let expected = format!("{last:?}");
            let (upload, mut body) = stalling(&Uploads::default(), vec![data(3), last]);
            upload.read_ahead().now_or_never().unwrap();
            assert!(body.frame().await.unwrap().unwrap().is_data());
            assert_eq!(format!("{:?}", body.frame().await.unwrap()), expected);
        }
    }
}
