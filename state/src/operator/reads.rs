//! Repeats an operator's reads through a change of owner or leader.

use std::time::Duration;

use bytes::Bytes;
use funk::Request;
use funk::runtime::Environment;

use super::export::TIMEOUT;
use crate::api::client::EntityClient;
use crate::types::error::{Error, ErrorKind};
use crate::wire::SERVICE;

/// How long an owner may keep saying that it is unavailable. That outlasts an election, and a store that is down is reported soon.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(5);
const BACKOFF: Duration = Duration::from_millis(50);

impl EntityClient {
    /// Sends a request that changes nothing, so its error is never [`ErrorKind::Ambiguous`].
    pub(super) async fn read_from_owner(
        &self,
        request: impl Fn() -> Request,
    ) -> Result<Bytes, Error> {
        let environment = Environment::current();
        let mut until = environment.now() + TIMEOUT;
        loop {
            let request = request().service(SERVICE).idempotent().deadline(TIMEOUT);
            let error = match self.attempt(request).await {
                Err(error) if error.kind() == ErrorKind::Ambiguous => Error::new(
                    ErrorKind::Unavailable,
                    "the owner did not complete the read in time; see `funk status`, and retry",
                ),
                Err(error) if error.is_retryable() => {
                    until = until.min(environment.now() + UNAVAILABLE_TIMEOUT);
                    error
                }
                response => return response,
            };
            if environment.now() >= until {
                return Err(error);
            }
            environment.sleep(environment.jittered(BACKOFF)).await;
        }
    }
}
