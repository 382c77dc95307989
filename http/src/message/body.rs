//! HTTP bodies: small ones are buffered.

use std::any::Any;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use futures_util::stream::iter;
use http::HeaderMap;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};

/// An error of any kind.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The body of requests that the application gets, and of responses.
pub type Body = UnsyncBoxBody<Bytes, BoxError>;

/// The largest body that is buffered: 64 KiB. A buffered body travels between nodes together with its request or response, so the
/// request can be retried. Larger bodies are streamed.
#[doc(alias = "MAX_BUFFERED_BYTES")]
pub const WHOLE_BYTES: usize = 64 << 10;

/// Boxes any body, unless it is a [`Body`] already.
pub fn boxed<B>(body: B) -> Body
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    let mut body = Some(body);
    // Each layer of a proxy would add another box.
    let as_is = (&mut body as &mut dyn Any).downcast_mut::<Option<Body>>();
    let as_is = as_is.and_then(Option::take);
    as_is
        .or_else(|| Some(body?.map_err(Into::into).boxed_unsync()))
        .unwrap_or_default()
}

pub(crate) fn empty() -> Body {
    boxed(http_body_util::Empty::new())
}

/// A completely buffered body.
#[derive(Clone, Debug, Default)]
pub struct Buffered {
    /// The data.
    pub bytes: Bytes,
    /// The trailers, if any.
    pub trailers: Option<HeaderMap>,
}

impl From<Buffered> for Body {
    fn from(whole: Buffered) -> Self {
        let Some(trailers) = whole.trailers else {
            return match whole.bytes.is_empty() {
                // It needs no allocation.
                true => empty(),
                false => boxed(Full::new(whole.bytes)),
            };
        };
        // No length is set: HTTP/1 can carry trailers only with chunked encoding.
        let data = Some(whole.bytes).filter(|bytes| !bytes.is_empty());
        let frames = data.map(Frame::data).into_iter();
        let frames = frames.chain([Frame::trailers(trailers)]);
        boxed(StreamBody::new(iter(frames.map(Ok::<_, BoxError>))))
    }
}

/// Buffers a body up to a limit. Nothing is lost if the future of [`fill`](Self::fill) is dropped.
pub struct Buffering {
    taken: VecDeque<Frame<Bytes>>,
    bytes: usize,
    rest: Rest,
}

enum Rest {
    Body(Body),
    Error(BoxError),
    End,
}

impl Buffering {
    /// Reads nothing yet.
    pub fn new(body: Body) -> Self {
        Self {
            taken: VecDeque::new(),
            bytes: 0,
            rest: Rest::Body(body),
        }
    }

    /// Waits until the body is complete, or too large to buffer.
    pub async fn fill(&mut self) {
        while let Rest::Body(body) = &mut self.rest
            && self.bytes <= WHOLE_BYTES
        {
            let frame = body.frame().await;
            self.push(frame);
        }
    }

    fn push(&mut self, frame: Option<Result<Frame<Bytes>, BoxError>>) {
        match frame {
            Some(Ok(frame)) => {
                self.bytes += frame.data_ref().map_or(0, Bytes::len);
                self.taken.push_back(frame);
            }
            Some(Err(error)) => self.rest = Rest::Error(error),
            None => self.rest = Rest::End,
        }
    }

    /// Whether the body has ended with an error.
    pub fn has_failed(&self) -> bool {
        matches!(self.rest, Rest::Error(_))
    }

    /// The buffered body if it is complete; otherwise a body equal to the original.
    pub fn end(self) -> Result<Buffered, Body> {
        if !matches!(self.rest, Rest::End) || self.bytes > WHOLE_BYTES {
            return Err(boxed(self));
        }
        let (mut whole, mut joined) = (Buffered::default(), BytesMut::new());
        for frame in self.taken {
            match frame.into_data() {
                Ok(data) if data.len() == self.bytes => whole.bytes = data,
                Ok(data) if data.is_empty() => {}
                Ok(data) => {
                    joined.reserve(self.bytes - joined.len());
                    joined.extend_from_slice(&data);
                }
                Err(frame) => whole.trailers = frame.into_trailers().ok(),
            }
        }
        if !joined.is_empty() {
            whole.bytes = joined.freeze();
        }
        Ok(whole)
    }
}

/// Yields the buffered part, then the rest.
impl http_body::Body for Buffering {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Some(frame) = self.taken.pop_front() {
            return Poll::Ready(Some(Ok(frame)));
        }
        match &mut self.rest {
            Rest::Body(body) => Pin::new(body).poll_frame(cx),
            rest => match std::mem::replace(rest, Rest::End) {
                Rest::Error(error) => Poll::Ready(Some(Err(error))),
                _ => Poll::Ready(None),
            },
        }
    }

    fn is_end_stream(&self) -> bool {
        let is_over = match &self.rest {
            Rest::Body(body) => body.is_end_stream(),
            Rest::Error(_) => false,
            Rest::End => true,
        };
        is_over && self.taken.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = match &self.rest {
            Rest::Body(body) => body.size_hint(),
            Rest::Error(_) => SizeHint::default(),
            Rest::End => SizeHint::with_exact(0),
        };
        let taken = self.taken.iter().filter_map(Frame::data_ref);
        let taken: u64 = taken.map(|data| data.len() as u64).sum();
        let mut hint = SizeHint::new();
        hint.set_lower(taken + rest.lower());
        if let Some(upper) = rest.upper() {
            hint.set_upper(taken + upper);
        }
        hint
    }
}

/// Buffers the body if it is small and has already arrived; otherwise returns it unchanged.
pub fn at_once(mut body: Body) -> Result<Buffered, Body> {
    if body.is_end_stream() {
        return Ok(Buffered::default());
    }
    let first = Pin::new(&mut body).poll_frame(&mut Context::from_waker(Waker::noop()));
    let is_small = |data: &Bytes| data.len() <= WHOLE_BYTES;
    let first = match first {
        Poll::Pending => return Err(body),
        // Most small bodies are one frame, and need no queue.
        Poll::Ready(Some(Ok(frame)))
            if frame.data_ref().is_some_and(is_small) && body.is_end_stream() =>
        {
            let (bytes, trailers) = (frame.into_data().unwrap_or_default(), None);
            return Ok(Buffered { bytes, trailers });
        }
        Poll::Ready(first) => first,
    };
    let mut buffering = Buffering::new(body);
    buffering.push(first);
    buffering.fill().now_or_never();
    buffering.end()
}

/// The body, whether it was buffered or not.
pub fn either(body: Result<Buffered, Body>) -> Body {
    body.map_or_else(|rest| rest, Body::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_parts(sizes: &[usize]) -> Body {
        let frames = sizes.iter().map(|&size| vec![b'x'; size]);
        let frames: Vec<_> = frames
            .map(|part| Ok::<_, BoxError>(Frame::data(part.into())))
            .collect();
        boxed(StreamBody::new(iter(frames)))
    }

    async fn size(body: Body) -> usize {
        body.collect().await.unwrap().to_bytes().len()
    }

    #[tokio::test]
    async fn small_bodies_are_gathered_and_large_ones_left_as_they_are() {
        assert_eq!(at_once(empty()).unwrap().bytes.len(), 0);
        assert_eq!(at_once(in_parts(&[3, 4])).unwrap().bytes.len(), 7);
        let limit = at_once(in_parts(&[1, WHOLE_BYTES - 1])).unwrap();
        assert_eq!(limit.bytes.len(), WHOLE_BYTES);
        let large = at_once(in_parts(&[WHOLE_BYTES, 1, 5])).unwrap_err();
        assert_eq!(size(large).await, WHOLE_BYTES + 6);
    }

    #[tokio::test]
    async fn trailers_stay_with_the_body() {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", 0.into());
        let whole = Buffered {
            bytes: "answer".into(),
            trailers: Some(trailers.clone()),
        };
        let gathered = at_once(whole.into()).unwrap();
        assert_eq!(gathered.bytes, "answer");
        assert_eq!(gathered.trailers, Some(trailers));
    }

    #[tokio::test]
    async fn a_body_that_breaks_off_still_does_after_it_was_looked_at() {
        let broken = iter([
            Ok(Frame::data(Bytes::from("begin"))),
            Err(BoxError::from("broken")),
        ]);
        let mut body = at_once(boxed(StreamBody::new(broken))).unwrap_err();
        let first = body.frame().await.unwrap().unwrap();
        assert_eq!(first.into_data().unwrap(), "begin");
        assert_eq!(
            body.frame().await.unwrap().unwrap_err().to_string(),
            "broken"
        );
        assert!(body.frame().await.is_none());
        assert_eq!(size(boxed(Full::new(Bytes::from("next")))).await, 4);
    }
}
