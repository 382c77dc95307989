//! What connections to clients and to the program have in common.

use std::any::Any;
use std::io::{self, IoSlice, Write};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use funk::transport::TransportError;
use funk_http::Body;
use http_body_util::{BodyExt, Full};
use tokio::io::{AsyncRead, AsyncWrite};

/// Largest head of a request or response, in either HTTP version. Common servers accept 8 to 64 KiB.
pub(crate) const MAX_HEAD_BYTES: u32 = 400 << 10;
/// Most header lines in an HTTP/1 message.
pub(crate) const MAX_HEADER_LINES: usize = 1_000;
/// Bytes of one HTTP/2 stream that may wait to be sent.
pub(crate) const SEND_BUFFER_BYTES: usize = 64 << 10;
/// A head and a body up to this size are joined: the copy costs less than `writev`, which passes through the kernel's file layer.
const MAX_JOINED_BYTES: usize = 1 << 10;

/// The ALPN name of HTTP/1.1.
pub(crate) const ALPN_HTTP1: &[u8] = b"http/1.1";
/// The ALPN name of HTTP/2.
pub(crate) const ALPN_HTTP2: &[u8] = b"h2";

/// A TCP connection or unix socket, with or without TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Any + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Any + Send + Unpin> Stream for T {}

pub(crate) fn poll_write_joined(
    stream: &mut dyn Stream,
    cx: &mut Context<'_>,
    slices: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    let stream = Pin::new(stream);
    if let [slice] = slices {
        return stream.poll_write(cx, slice);
    }
    if slices.iter().map(|slice| slice.len()).sum::<usize>() > MAX_JOINED_BYTES {
        return stream.poll_write_vectored(cx, slices);
    }
    let mut joined = [0; MAX_JOINED_BYTES];
    let length = joined.as_mut_slice().write_vectored(slices)?;
    stream.poll_write(cx, &joined[..length])
}

pub(crate) fn full(bytes: impl Into<Bytes>) -> Body {
    let body = Full::new(bytes.into()).map_err(|never| match never {});
    body.boxed_unsync()
}

/// The error with its causes, which hyper's messages leave out.
pub(crate) fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    let causes: Vec<_> = causes.map(ToString::to_string).collect();
    causes.join(": ")
}

/// The text of an error about a PEM file.
pub(crate) fn credentials_problem(error: TransportError) -> String {
    match error {
        TransportError::Credentials(text) => text,
        error => error.to_string(),
    }
}
