//! Buffers small request bodies, so that their requests can be sent again.

use std::sync::Arc;
use std::time::Duration;

use funk::runtime::Environment;
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use http_body::Body as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::message::body::{Body, Buffered, Buffering, WHOLE_BYTES};
use crate::message::outcome::Failure;
use crate::origin::expiry::Expiry;

/// Most bytes of request bodies that are buffered at a time. Further bodies are streamed.
const MAX_BUFFERED_BYTES: usize = 64 << 20;
/// How long to wait for the end of a body of unknown length. That of a single gRPC message arrives at once.
const BODY_END_TIMEOUT: Duration = Duration::from_millis(1);
/// The same for a retryable request, whose body must be buffered. Headers and body may arrive in different packets, or a busy
/// machine may read them far apart. An idempotent stream begins this much later.
const IDEMPOTENT_BODY_END_TIMEOUT: Duration = Duration::from_millis(250);
/// It waits for at most a quarter of its deadline.
const END_WAIT_DIVISOR: u32 = 4;

pub(crate) struct Buffers {
    environment: Environment,
    bytes: Arc<Semaphore>,
}

impl Buffers {
    pub(crate) fn new(environment: Environment) -> Self {
        let bytes = Arc::new(Semaphore::new(MAX_BUFFERED_BYTES));
        Self { environment, bytes }
    }

    /// Buffers the body if it is small and arrives in time, and returns it with its permit; otherwise returns it unchanged.
    pub(crate) async fn fill(
        &self,
        headers: &HeaderMap,
        body: Body,
        expiry: &mut Expiry,
        is_idempotent: bool,
    ) -> Result<(Result<Buffered, Body>, Option<OwnedSemaphorePermit>), Failure> {
        if body.is_end_stream() {
            return Ok((Ok(Buffered::default()), None));
        }
        let length = headers
            .get(CONTENT_LENGTH)
            .and_then(|length| length.to_str().ok()?.parse().ok());
        let Some(permit) = self.permit_for(length) else {
            return Ok((Err(body), None));
        };
        let mut buffering = Buffering::new(body);
        if length.is_some() {
            let filled = expiry.limit_start(buffering.fill()).await;
            filled.ok_or(Failure::SlowRequest(expiry.timeout))?;
        } else {
            let timeout = match is_idempotent {
                true => IDEMPOTENT_BODY_END_TIMEOUT.min(expiry.timeout / END_WAIT_DIVISOR),
                false => BODY_END_TIMEOUT,
            };
            self.environment.timeout(timeout, buffering.fill()).await;
        }
        let body = buffering.end();
        if body.is_err() {
            // A stream may last for hours, and holds little.
            return Ok((body, None));
        }
        expiry.end_upload();
        Ok((body, Some(permit)))
    }

    /// A permit for buffering a body. `None` if it is too large, or too many bytes are buffered already.
    fn permit_for(&self, length: Option<usize>) -> Option<OwnedSemaphorePermit> {
        let bytes = Some(length.unwrap_or(WHOLE_BYTES)).filter(|&bytes| bytes <= WHOLE_BYTES)?;
        self.bytes.clone().try_acquire_many_owned(bytes as u32).ok()
    }
}
