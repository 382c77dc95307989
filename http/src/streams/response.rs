//! A response body that holds its shard. When the shard moves, a managed stream ends cleanly if its client cannot take that for its
//! regular end: an `EventSource` reconnects, and a gRPC client gets a status.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use funk::runtime::Environment;
use funk::time::Time;
use http::header::{ACCEPT, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method};
use http_body::{Body as _, Frame, SizeHint};
use tokio::time::Sleep;

use super::guarded_work::{GuardedWork, Side, Work};
use super::scanner::Scanner;
use super::{CLOSE_TIMEOUT, EVENT_STREAM, Gate, Streams};
use crate::message::body::{Body, BoxError};
use crate::message::grpc::{interrupted, is_grpc};
use crate::owner::shard::Shard;

/// Why a stream was cut.
pub(super) const CUT: &str = "the shard has moved, or its owner's lease has expired";
/// How long a node that leaves waits for the end of a stream to be sent.
const DELIVERY_TIME: Duration = Duration::from_millis(250);

pub(super) type Polled = Poll<Option<Result<Frame<Bytes>, BoxError>>>;

/// Whether a request looks like that of an `EventSource`, which reconnects whenever its response ends.
pub(crate) fn is_event_source(request: &Parts) -> bool {
    let wants_events = |accept: &HeaderValue| {
        let mut kinds = accept.as_bytes().split(|byte| b",;".contains(byte));
        kinds.any(|kind| kind.trim_ascii().eq_ignore_ascii_case(EVENT_STREAM))
    };
    request.method == Method::GET && request.headers.get(ACCEPT).is_some_and(wants_events)
}

/// What a body carries.
#[derive(Clone, Copy)]
pub(super) enum Content {
    /// It has all of the drain to finish.
    Finite,
    Events(Scanner),
    /// Events that have no clean end: they are compressed, or their client does not reconnect.
    AbortedEvents,
    /// gRPC messages, and when the last piece of the first one passed.
    Messages(Scanner, Time),
}

impl Content {
    pub(super) fn of(headers: &HeaderMap, reconnects: bool, streams: &Streams) -> Self {
        if !streams.is_managed || headers.contains_key(CONTENT_LENGTH) {
            return Self::Finite;
        }
        let kind = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
        let kind = kind.and_then(|kind| kind.split(|&byte| byte == b';').next());
        if kind.is_some_and(|kind| kind.trim_ascii().eq_ignore_ascii_case(EVENT_STREAM)) {
            match headers.contains_key(CONTENT_ENCODING) || !reconnects {
                true => Self::AbortedEvents,
                false => Self::Events(Scanner::events()),
            }
        } else if is_grpc(headers) {
            Self::Messages(Scanner::grpc(), streams.environment.now())
        } else {
            Self::Finite
        }
    }

    /// Whether the body can end cleanly here. The only message of a gRPC response may be that of a unary call, whose status is about
    /// to follow. So that counts as a stream only once it has been quiet for a while.
    pub(super) fn can_end(&self, environment: &Environment) -> bool {
        match self {
            Self::Finite | Self::AbortedEvents => false,
            Self::Messages(scanner, last_piece) if scanner.frames() < 2 => {
                scanner.is_at_boundary() && environment.now().since(*last_piece) >= CLOSE_TIMEOUT
            }
            Self::Events(scanner) | Self::Messages(scanner, _) => scanner.is_at_boundary(),
        }
    }

    /// What marks a clean end before the regular one.
    pub(super) fn last_frame(&self) -> Option<Frame<Bytes>> {
        matches!(self, Self::Messages(..)).then(|| Frame::trailers(interrupted(CUT)))
    }

    /// Follows the data. While closing, drops what comes after the next place at which a stream can end.
    pub(super) fn pass(&mut self, data: &mut Bytes, is_closing: bool, environment: &Environment) {
        match self {
            Self::Finite | Self::AbortedEvents => {}
            Self::Messages(scanner, last_piece) if scanner.frames() < 2 => {
                scanner.advance(data);
                *last_piece = environment.now();
            }
            Self::Events(scanner) | Self::Messages(scanner, _) if is_closing => {
                data.truncate(scanner.advance_to_boundary(data));
            }
            Self::Events(scanner) | Self::Messages(scanner, _) => scanner.advance(data),
        }
    }
}

struct Download {
    body: Body,
    content: Content,
    environment: Environment,
}

impl Work for Download {
    fn is_due(&self, waited: Duration) -> bool {
        let is_stream = match &self.content {
            Content::Finite => false,
            Content::Events(_) | Content::AbortedEvents => true,
            Content::Messages(scanner, _) => scanner.frames() >= 2,
        };
        self.content.can_end(&self.environment) || (is_stream && waited >= CLOSE_TIMEOUT)
    }
}

/// A response body that holds its shard until it is complete, and is cut when the shard must be released.
pub(crate) struct Guarded {
    stage: Stage,
    /// As of the last frame.
    content: Content,
    streams: Arc<Streams>,
}

enum Stage {
    Running(GuardedWork<Download>),
    /// The shard is released, and the client learns of it after this delay.
    Ending(Pin<Box<Sleep>>),
    Ended,
}

impl Guarded {
    pub(crate) fn new(
        headers: &HeaderMap,
        reconnects: bool,
        body: Body,
        upload: Option<Gate>,
        shard: Shard,
        streams: &Arc<Streams>,
    ) -> Self {
        let content = Content::of(headers, reconnects, streams);
        let download = Download {
            body,
            content,
            environment: streams.environment.clone(),
        };
        Self {
            stage: Stage::Running(GuardedWork::new(download, upload, shard, streams)),
            content,
            streams: streams.clone(),
        }
    }

    fn poll_stage(&mut self, cx: &mut Context<'_>) -> Polled {
        let environment = &self.streams.environment;
        let work = match &mut self.stage {
            Stage::Running(work) => work,
            Stage::Ending(delay) => {
                ready!(delay.as_mut().poll(cx));
                return Poll::Ready(self.content.last_frame().map(Ok));
            }
            Stage::Ended => return Poll::Ready(None),
        };
        let polled = work.poll(Side::Reader, cx, |download, is_closing, cx| {
            if is_closing && download.content.can_end(environment) {
                return Poll::Ready(None);
            }
            let mut frame = ready!(Pin::new(&mut download.body).poll_frame(cx));
            if let Some(Ok(frame)) = &mut frame
                && let Some(data) = frame.data_mut()
            {
                download.content.pass(data, is_closing, environment);
                self.content = download.content;
            }
            Poll::Ready(Some(frame))
        });
        if let Some(frame) = ready!(polled).flatten() {
            return Poll::Ready(frame);
        }
        work.cut();
        if !self.content.can_end(environment) {
            return Poll::Ready(Some(Err(CUT.into())));
        }
        let delay = self.streams.close_delay();
        let delivered = environment.sleep(delay + DELIVERY_TIME);
        self.streams.spawn_closing(delivered);
        self.stage = Stage::Ending(Box::pin(environment.sleep(delay)));
        self.poll_stage(cx)
    }
}

impl http_body::Body for Guarded {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let frame = ready!(self.poll_stage(cx));
        if !matches!(&frame, Some(Ok(frame)) if frame.is_data()) {
            self.stage = Stage::Ended;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &self.stage {
            Stage::Running(work) => work.inspect(|work| work.body.is_end_stream()) == Some(true),
            Stage::Ending(_) => false,
            Stage::Ended => true,
        }
    }

    fn size_hint(&self) -> SizeHint {
        let Stage::Running(work) = &self.stage else {
            return SizeHint::default();
        };
        let hint = work.inspect(|work| work.body.size_hint());
        hint.unwrap_or_default()
    }
}
