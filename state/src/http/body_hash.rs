//! Hashes a request's body while it streams past, because a long one is never in memory as a whole (rule E13).

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use funk::internal::lock;
use funk_http::internal::identity::boxed;
use funk_http::{Body, BoxError, WHOLE_BYTES};
use http_body::{Body as _, Frame, SizeHint};
use xxhash_rust::xxh3::Xxh3Default;

/// What is known of a body. Part of the stored format.
#[derive(Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) enum Hashed {
    /// The request's fingerprint covers it.
    Short,
    Long([u8; 16]),
    /// It has not been read to its end.
    Unknown,
}

/// Keeps the body alive, so that it can be read on after its handler has dropped it.
#[derive(Clone)]
pub struct BodyHash(Arc<Mutex<Hashing>>);

struct Hashing {
    rest: Body,
    hasher: Xxh3Default,
    bytes: usize,
    length: Option<usize>,
    has_ended: bool,
    has_failed: bool,
}

impl BodyHash {
    /// Replaces `body` by an equal one. Its reader may stop at its `length`, without waiting for its end.
    pub(super) fn watch(body: &mut Body, length: Option<usize>) -> Self {
        let hash = Self(Arc::new(Mutex::new(Hashing {
            has_ended: body.is_end_stream(),
            rest: std::mem::take(body),
            hasher: Xxh3Default::new(),
            bytes: 0,
            length,
            has_failed: false,
        })));
        *body = boxed(hash.clone());
        hash
    }

    pub(super) fn hashed(&self) -> Hashed {
        let state = lock(&self.0);
        match state.bytes {
            _ if !state.has_ended || state.has_failed => Hashed::Unknown,
            0..=WHOLE_BYTES => Hashed::Short,
            _ => Hashed::Long(state.hasher.digest128().to_be_bytes()),
        }
    }

    /// Reads and discards the rest of the body.
    pub(super) async fn drain(&self) {
        while !lock(&self.0).has_ended {
            poll_fn(|cx| lock(&self.0).poll(cx)).await;
        }
    }
}

impl Hashing {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let next = ready!(Pin::new(&mut self.rest).poll_frame(cx));
        match next
            .as_ref()
            .map(|frame| frame.as_ref().map(Frame::data_ref))
        {
            Some(Ok(Some(data))) => {
                self.hasher.update(data);
                self.bytes += data.len();
                self.has_ended = self.length == Some(self.bytes) || self.rest.is_end_stream();
            }
            Some(Err(_)) => (self.has_ended, self.has_failed) = (true, true),
            Some(Ok(None)) | None => self.has_ended = true,
        }
        Poll::Ready(next)
    }
}

impl http_body::Body for BodyHash {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        lock(&self.0).poll(cx)
    }

    fn is_end_stream(&self) -> bool {
        lock(&self.0).rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        lock(&self.0).rest.size_hint()
    }
}
