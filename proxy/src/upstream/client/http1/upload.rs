//! Writes a request to the program.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Buf;
use funk_http::http1::Encoder;
use funk_http::{Body, BoxError};
use http::HeaderMap;
use http::request::Parts;
use hyper::body::Body as _;
use tokio::io::AsyncWrite;

/// How the writing of a request has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Sent,
    /// The connection failed. The program may still have responded, for example to reject a large body.
    Refused,
    /// The request's own body failed.
    Broken,
}

/// The sending side of a connection.
pub(super) struct Upload {
    encoder: Encoder,
    body: Body,
    /// `None` while a request is being written.
    pub(super) outcome: Option<Outcome>,
}

impl Upload {
    pub(super) fn idle(outcome: Outcome) -> Self {
        Self {
            encoder: Encoder::default(),
            body: Body::default(),
            outcome: Some(outcome),
        }
    }

    pub(super) fn begin(&mut self, head: &Parts, body: Body, host: &str, added: &[(&str, &str)]) {
        let length = match body.is_end_stream() {
            true => Some(0),
            false => body.size_hint().exact(),
        };
        self.encoder.begin(head, length, host, added);
        (self.body, self.outcome) = (body, None);
    }

    pub(super) fn poll(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<Outcome> {
        if let Some(outcome) = self.outcome {
            return Poll::Ready(outcome);
        }
        let outcome = ready!(self.poll_write(Pin::new(stream), cx)).unwrap_or(Outcome::Refused);
        // The body may hold a shard or a client's stream.
        (self.body, self.outcome) = (Body::default(), Some(outcome));
        Poll::Ready(outcome)
    }

    fn poll_write(
        &mut self,
        mut stream: Pin<&mut impl AsyncWrite>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<Outcome>> {
        loop {
            if self.encode(cx).is_err() {
                return Poll::Ready(Ok(Outcome::Broken));
            }
            let mut slices = [IoSlice::new(&[]); 3];
            let written = match self.encoder.output().chunks_vectored(&mut slices) {
                0 => break,
                1 => stream.as_mut().poll_write(cx, &slices[0]),
                count => stream.as_mut().poll_write_vectored(cx, &slices[..count]),
            };
            match ready!(written)? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.encoder.output().advance(written),
            }
        }
        ready!(stream.poll_flush(cx))?;
        match self.encoder.is_complete() {
            true => Poll::Ready(Ok(Outcome::Sent)),
            false => Poll::Pending,
        }
    }

    /// Encodes the next part of the body, if that has arrived and the previous one is written.
    fn encode(&mut self, cx: &mut Context<'_>) -> Result<(), BoxError> {
        while self.encoder.is_ready() && !self.encoder.is_complete() {
            let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
                break;
            };
            match frame.transpose()?.map(|frame| frame.into_data()) {
                Some(Ok(data)) => self.encoder.data(data)?,
                Some(Err(frame)) => self
                    .encoder
                    .end(&frame.into_trailers().unwrap_or_default())?,
                None => self.encoder.end(&HeaderMap::new())?,
            }
        }
        Ok(())
    }
}
