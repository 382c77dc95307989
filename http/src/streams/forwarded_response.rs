//! A response body on the node that forwards it. If its owner is gone, it ends as it would in a planned move (rule C7a).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::Response;
use http_body::SizeHint;
use tokio::time::Sleep;

use super::response::{CUT, Content, Polled};
use super::{Streams, Takeover};
use crate::message::body::{Body, BoxError, boxed};

struct Forwarded {
    stage: Stage,
    content: Content,
    streams: Arc<Streams>,
}

enum Stage {
    Running(Body, Takeover),
    /// The client learns of the end after this delay.
    Ending(Pin<Box<Sleep>>),
    Ended,
}

impl Streams {
    /// `reconnects` says whether the client is an `EventSource`.
    pub(crate) fn forward_response(
        self: &Arc<Self>,
        response: Response<Body>,
        reconnects: bool,
        takeover: Takeover,
    ) -> Response<Body> {
        let content = Content::of(response.headers(), reconnects, self);
        response.map(|body| {
            boxed(Forwarded {
                stage: Stage::Running(body, takeover),
                content,
                streams: self.clone(),
            })
        })
    }
}

impl http_body::Body for Forwarded {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let this = self.get_mut();
        let environment = &this.streams.environment;
        if let Stage::Running(body, takeover) = &mut this.stage {
            if let Some(mut frame) = ready!(takeover.check(Pin::new(body).poll_frame(cx), cx)) {
                if let Some(Ok(frame)) = &mut frame
                    && let Some(data) = frame.data_mut()
                {
                    this.content.pass(data, false, environment);
                }
                return Poll::Ready(frame);
            }
            if !this.content.can_end(environment) {
                this.stage = Stage::Ended;
                return Poll::Ready(Some(Err(CUT.into())));
            }
            this.stage = Stage::Ending(Box::pin(environment.sleep(this.streams.close_delay())));
        }
        let Stage::Ending(delay) = &mut this.stage else {
            return Poll::Ready(None);
        };
        ready!(delay.as_mut().poll(cx));
        this.stage = Stage::Ended;
        Poll::Ready(this.content.last_frame().map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        matches!(&self.stage, Stage::Running(body, _) if body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.stage {
            Stage::Running(body, _) => body.size_hint(),
            Stage::Ending(_) | Stage::Ended => SizeHint::default(),
        }
    }
}
