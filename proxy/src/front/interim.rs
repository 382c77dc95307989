//! Interim (1xx) responses for HTTP/1.1 clients, which hyper's server cannot send.
//!
//! They are queued here, and the [socket](super::socket) writes them when hyper flushes. That is between two messages: hyper has
//! written the previous response by then, and gets the final one only when the queue is empty.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};

use bytes::Bytes;
use funk::internal::lock;
use funk_http::internal::proxy::{Interim, remove_hops};
use http::header::CONTENT_LENGTH;
use http::{Response, StatusCode};

use crate::headers::hide_in_interim;

/// Further interim responses are dropped while this many bytes wait for the client.
const MAX_QUEUED_BYTES: usize = 64 << 10;

/// The queue of one connection.
#[derive(Default)]
pub(super) struct Interims(Mutex<State>);

#[derive(Default)]
struct State {
    /// Counts the final responses, so that a late interim response is not taken for one to the next request.
    exchange: u64,
    queued: Vec<u8>,
    /// The task of the connection, which polls both the request's future and the socket.
    task: Option<Waker>,
}

impl Interims {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// Accepts interim responses until [`finish`](Self::finish) is called.
    pub(super) async fn begin(self: &Arc<Self>) -> Interim {
        let exchange = poll_fn(|cx| {
            let mut state = self.state();
            let task = state.task.get_or_insert_with(|| cx.waker().clone());
            task.clone_from(cx.waker());
            Poll::Ready(state.exchange)
        });
        let (exchange, this) = (exchange.await, self.clone());
        Interim(Arc::new(move |response| this.push(exchange, response)))
    }

    /// Waits until the final response may be written.
    pub(super) async fn finish(&self) {
        poll_fn(|_| {
            let mut state = self.state();
            state.exchange += 1;
            match state.queued.is_empty() {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
    }

    /// Empties the queue. The caller must write the bytes before any others.
    pub(super) fn take(&self) -> Option<Bytes> {
        let mut state = self.state();
        if state.queued.is_empty() {
            return None;
        }
        state.task.iter().for_each(Waker::wake_by_ref);
        Some(std::mem::take(&mut state.queued).into())
    }

    fn push(&self, exchange: u64, mut response: Response<()>) {
        let status = response.status();
        // Hyper sends 100 itself, and 101 is final.
        let is_interim = status.is_informational() && status > StatusCode::SWITCHING_PROTOCOLS;
        let mut state = self.state();
        if !is_interim || state.exchange != exchange || state.queued.len() >= MAX_QUEUED_BYTES {
            return;
        }
        remove_hops(response.headers_mut());
        hide_in_interim(response.headers_mut());
        response.headers_mut().remove(CONTENT_LENGTH);
        let reason = status.canonical_reason().unwrap_or_default();
        let line = format!("HTTP/1.1 {} {reason}\r\n", status.as_str());
        state.queued.extend(line.as_bytes());
        for (name, value) in response.headers() {
            let line: [&[u8]; 4] = [name.as_ref(), b": ", value.as_bytes(), b"\r\n"];
            state.queued.extend(line.concat());
        }
        state.queued.extend(b"\r\n");
        state.task.iter().for_each(Waker::wake_by_ref);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn response(status: u16) -> Response<()> {
        let response = Response::builder().status(status).header("link", "</a>");
        response.header("content-length", 5).body(()).unwrap()
    }

    #[tokio::test]
    async fn interim_responses_precede_the_final_one_and_late_ones_are_dropped() {
        let interims = Arc::<Interims>::default();
        let Interim(first) = interims.begin().await;
        [100, 101, 103, 200]
            .map(response)
            .into_iter()
            .for_each(&*first);
        assert!(interims.finish().now_or_never().is_none());
        let written = interims.take().unwrap();
        assert_eq!(written, "HTTP/1.1 103 Early Hints\r\nlink: </a>\r\n\r\n");
        interims.finish().await;

        let Interim(second) = interims.begin().await;
        first(response(103));
        assert_eq!(interims.take(), None);
        (0..MAX_QUEUED_BYTES).for_each(|_| second(response(102)));
        assert!(interims.take().unwrap().len() < MAX_QUEUED_BYTES + 100);
    }
}
