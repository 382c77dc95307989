//! When a request's time is up: the timeout until its response begins.

use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use funk::runtime::Environment;
use funk::time::Time;
use http::HeaderMap;
use http_body::Body as _;
use http_body_util::BodyExt;

use crate::message::body::Body;
use crate::message::grpc::{self, Flavor};

/// The timer of one request, on the node that received it.
#[derive(Clone)]
pub(crate) struct Expiry {
    environment: Environment,
    pub(crate) timeout: Duration,
    until: Time,
    renewal: Renewal,
}

#[derive(Clone)]
enum Renewal {
    None,
    /// Each piece of the request's body restarts the timeout. This is the resulting deadline.
    ByUpload(Arc<Mutex<Time>>),
    /// A gRPC call without a deadline: the timeout limits only the wait for an owner.
    Always,
}

impl Expiry {
    /// Starts the timer. `default` applies unless a gRPC client has set its own, and no timeout exceeds `max`.
    pub(crate) fn start(
        environment: &Environment,
        headers: &HeaderMap,
        body: &mut Body,
        flavor: Flavor,
        default: Duration,
        max: Duration,
    ) -> Self {
        let asked = grpc::timeout(headers);
        let timeout = match asked {
            Some(asked) if flavor == Flavor::Grpc => asked,
            Some(asked) => asked.min(default),
            None => default,
        };
        let timeout = timeout.min(max);
        let until = environment.now() + timeout;
        let renewal = if asked.is_none() && flavor == Flavor::Grpc {
            Renewal::Always
        } else if asked.is_some() || body.is_end_stream() {
            Renewal::None
        } else {
            let renewed = Arc::new(Mutex::new(until));
            let (shared, environment) = (renewed.clone(), environment.clone());
            let renewing = std::mem::take(body).map_frame(move |frame| {
                *shared.lock().unwrap_or_else(PoisonError::into_inner) =
                    environment.now() + timeout;
                frame
            });
            *body = renewing.boxed_unsync();
            Renewal::ByUpload(renewed)
        };
        Self {
            environment: environment.clone(),
            timeout,
            until,
            renewal,
        }
    }

    /// Whether the request may last longer than [`left`](Self::left) says now.
    pub(crate) fn is_renewable(&self) -> bool {
        !matches!(self.renewal, Renewal::None)
    }

    /// Notes that the whole body has arrived, so that no upload renews the timeout any more.
    pub(crate) fn end_upload(&mut self) {
        if let Renewal::ByUpload(_) = self.renewal {
            (self.until, self.renewal) = (self.start_by(), Renewal::None);
        }
    }

    fn start_by(&self) -> Time {
        match &self.renewal {
            Renewal::ByUpload(until) => *until.lock().unwrap_or_else(PoisonError::into_inner),
            _ => self.until,
        }
    }

    /// The time left to start the handler, or to start it again on another owner.
    pub(crate) fn left_to_start(&self) -> Duration {
        self.start_by().since(self.environment.now())
    }

    /// The time left for a handler that has started, unless the timeout is renewed.
    pub(crate) fn left(&self) -> Duration {
        match self.renewal {
            Renewal::Always => self.timeout,
            _ => self.left_to_start(),
        }
    }

    /// Runs a handler until the time is up.
    pub(crate) async fn limit<F: Future>(&self, future: F) -> Option<F::Output> {
        self.run(future, Self::left).await
    }

    /// Runs what precedes the handler until the time to start it is up.
    pub(crate) async fn limit_start<F: Future>(&self, future: F) -> Option<F::Output> {
        self.run(future, Self::left_to_start).await
    }

    async fn run<F: Future>(&self, future: F, left: fn(&Self) -> Duration) -> Option<F::Output> {
        let mut future = pin!(future);
        loop {
            let left = left(self);
            if left.is_zero() {
                return None;
            }
            if let Some(output) = self.environment.timeout(left, future.as_mut()).await {
                return Some(output);
            }
        }
    }
}
