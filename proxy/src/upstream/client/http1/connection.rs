//! One HTTP/1 connection to the program.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use funk_http::http1::{Decoder, Head};
use funk_http::proxy::Interim;
use funk_http::{Body, BoxError};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use hyper::body::{Frame, SizeHint};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinHandle;

use super::upload::{Outcome, Upload};
use crate::files::FilePermit;
use crate::threads::group_write;
use crate::transport::Stream;
use crate::upstream::client::{Extras, SendError};

/// The size of the read buffer. It doubles while reads fill it, and halves while they do not.
const MIN_READ_BYTES: usize = 8 << 10;
const MAX_READ_BYTES: usize = 256 << 10;

const CLOSED: &str = "it closed the connection before its response was complete";

/// A connection. As a body it is that of the current response.
pub(in crate::upstream::client) struct Connection {
    stream: Box<dyn Stream>,
    upload: Upload,
    /// Continues an upload that has outlasted the head of its response.
    uploader: Option<JoinHandle<Outcome>>,
    input: BytesMut,
    read_bytes: usize,
    decoder: Decoder,
    /// Whether the last request has a response that allows another.
    stays_open: bool,
    /// For how long the program says that it keeps an idle connection.
    pub(super) keep_alive: Option<Duration>,
    permit: Option<Arc<FilePermit>>,
}

impl Connection {
    pub(in crate::upstream::client) fn new(
        stream: Box<dyn Stream>,
        permit: Option<FilePermit>,
    ) -> Box<Self> {
        Box::new(Self {
            stream,
            upload: Upload::idle(Outcome::Sent),
            uploader: None,
            input: BytesMut::new(),
            read_bytes: MIN_READ_BYTES,
            decoder: Decoder::default(),
            stays_open: true,
            keep_alive: None,
            permit: permit.map(Arc::new),
        })
    }

    /// Whether the last exchange is complete in both directions, and nothing has followed it.
    pub(in crate::upstream::client) fn is_reusable(&self) -> bool {
        self.stays_open
            && self.upload.outcome == Some(Outcome::Sent)
            && self.decoder.is_complete()
            && self.input.is_empty()
    }

    /// Ready when an idle connection cannot be used any more. Bytes that no request has asked for count as its end.
    pub(in crate::upstream::client) fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_reusable() {
            let _ = ready!(self.poll_read(cx));
            self.stays_open = false;
        }
        Poll::Ready(())
    }

    /// Fails if the connection is known to be closed. It must precede each request.
    pub(in crate::upstream::client) async fn check(&mut self) -> Result<(), SendError> {
        match poll_fn(|cx| Poll::Ready(self.poll_closed(cx))).await {
            Poll::Pending => Ok(()),
            Poll::Ready(()) => Err(SendError::NotSent("it closed the connection".to_owned())),
        }
    }

    /// Sends a request, and returns the head of its final response. `host` is for a request that names none.
    pub(in crate::upstream::client) async fn send(
        &mut self,
        host: &str,
        request: &Parts,
        body: Body,
        extras: Extras<'_>,
    ) -> Result<Response<()>, SendError> {
        self.stays_open = false;
        extras.with_headers(|added| self.upload.begin(request, body, host, added));
        group_write().await;
        extras.check_shard()?;
        let head = poll_fn(|cx| self.poll_head(request, extras.interim, cx)).await?;
        (self.stays_open, self.keep_alive) = (head.stays_open, head.keep_alive);
        if self.upload.outcome.is_none()
            && head.response.status() != StatusCode::SWITCHING_PROTOCOLS
        {
            self.detach_upload();
        }
        Ok(head.response)
    }

    fn poll_head(
        &mut self,
        request: &Parts,
        interim: Option<&Interim>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Head, SendError>> {
        let uploaded = self.upload.poll(&mut self.stream, cx);
        let polled = self.poll_final_head(request, interim, cx);
        match (uploaded, polled) {
            (Poll::Ready(Outcome::Broken), _) => Poll::Ready(Err(SendError::Upload)),
            (_, polled) => polled.map_err(|error| SendError::Lost(error.to_string())),
        }
    }

    fn poll_final_head(
        &mut self,
        request: &Parts,
        interim: Option<&Interim>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Head, BoxError>> {
        loop {
            let Some(head) = self
                .decoder
                .head(&mut self.input, request.method == Method::HEAD)?
            else {
                match ready!(self.poll_read(cx))? {
                    0 => return Poll::Ready(Err(CLOSED.into())),
                    _ => continue,
                }
            };
            match head.response.status().as_u16() {
                100 => {}
                102..200 => {
                    if let Some(Interim(interim)) = interim {
                        interim(head.response);
                    }
                }
                _ => return Poll::Ready(Ok(head)),
            }
        }
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.input.capacity() - self.input.len() < self.read_bytes / 2 {
            self.input.reserve(self.read_bytes);
        }
        let read = ready!(pin!(self.stream.read_buf(&mut self.input)).poll(cx))?;
        self.read_bytes = match self.input.len() == self.input.capacity() {
            true => MAX_READ_BYTES.min(self.read_bytes * 2),
            false if read < self.read_bytes / 4 => MIN_READ_BYTES.max(self.read_bytes / 2),
            false => self.read_bytes,
        };
        Poll::Ready(Ok(read))
    }

    /// Moves the upload to a task: it must proceed whether or not the response is read. The connection is not reused.
    fn detach_upload(&mut self) {
        let stream = std::mem::replace(&mut self.stream, Box::new(tokio::io::empty()));
        let (reader, mut writer) = tokio::io::split(stream);
        self.stream = Box::new(tokio::io::join(reader, tokio::io::sink()));
        let mut upload = std::mem::replace(&mut self.upload, Upload::idle(Outcome::Refused));
        let permit = self.permit.clone();
        self.uploader = Some(tokio::spawn(async move {
            let outcome = poll_fn(|cx| upload.poll(&mut writer, cx)).await;
            if outcome == Outcome::Broken {
                // The program must not wait for the rest.
                let _ = writer.shutdown().await;
            }
            drop((writer, permit));
            outcome
        }));
    }

    /// After a 101: connects the program with the client, until both have closed.
    pub(super) async fn splice(mut self: Box<Self>, client: OnUpgrade) {
        let outcome = poll_fn(|cx| self.upload.poll(&mut self.stream, cx)).await;
        let (Outcome::Sent, Ok(client)) = (outcome, client.await) else {
            return;
        };
        let (mut client, mut early) = (TokioIo::new(client), std::mem::take(&mut self.input));
        // Errors of the upgraded protocol do not concern the proxy.
        if client.write_all_buf(&mut early).await.is_ok() && client.flush().await.is_ok() {
            drop(early);
            let _ = tokio::io::copy_bidirectional(&mut client, &mut self.stream).await;
        }
    }
}

/// Cancels the upload, unless the program has responded completely and still wants it.
impl Drop for Connection {
    fn drop(&mut self) {
        if let Some(uploader) = &self.uploader
            && !(self.stays_open && self.decoder.is_complete())
        {
            uploader.abort();
        }
    }
}

impl hyper::body::Body for Connection {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        loop {
            let frame = this.decoder.frame(&mut this.input)?;
            if frame.is_some() || this.decoder.is_complete() {
                return Poll::Ready(frame.map(Ok));
            }
            if let Some(uploader) = &mut this.uploader
                && let Poll::Ready(outcome) = Pin::new(uploader).poll(cx)
            {
                this.uploader = None;
                if outcome? == Outcome::Broken {
                    return Poll::Ready(Some(Err(SendError::Upload.into())));
                }
            }
            if ready!(this.poll_read(cx))? == 0 {
                this.decoder.close();
                let is_cut = !this.decoder.is_complete();
                return Poll::Ready(is_cut.then(|| Err(CLOSED.into())));
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.decoder.is_complete()
    }

    fn size_hint(&self) -> SizeHint {
        let remaining = self.decoder.remaining();
        remaining.map(SizeHint::with_exact).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use futures_util::FutureExt;
    use http::Request;

    use super::*;
    use crate::threads::single_threaded;

    #[test]
    fn a_request_is_not_written_if_its_shard_is_lost_while_it_waits_for_other_tasks() {
        single_threaded().unwrap().block_on(async {
            // The thread runs out of tasks, and makes the first write of the next burst.
            let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
            socket.writable().await.unwrap();
            group_write().await;

            let (stream, mut program) = tokio::io::duplex(1 << 10);
            let mut connection = Connection::new(Box::new(stream), None);
            let lost = AtomicBool::new(false);
            let extras = Extras {
                is_shard_lost: Some(&|| lost.load(Ordering::Relaxed)),
                ..Extras::default()
            };
            let (head, ()) = Request::new(()).into_parts();
            let mut sending = pin!(connection.send("program", &head, Body::default(), extras));
            assert!((&mut sending).now_or_never().is_none());
            lost.store(true, Ordering::Relaxed);
            let sent = sending.now_or_never();
            let received = program.read_u8().now_or_never();
            assert!(received.is_none(), "the program got the request");
            assert!(matches!(sent, Some(Err(SendError::Connect(_)))));
        });
    }
}
