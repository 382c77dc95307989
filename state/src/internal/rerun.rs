//! Runs a request with an idempotency key again if its change was discarded (rule E6a).

use std::time::Duration;

use funk::runtime::Environment;
use funk_http::internal::identity::{at_once, either};
use funk_http::{Body, EXECUTED};
use http::{HeaderValue, Request, Response, StatusCode};

use crate::api::entities::Entities;
use crate::http::fingerprint::key;
use crate::mutants::{Mutant, mutated};
use crate::types::error::{Context, Error, ErrorKind};

/// How often one request may reach the program on one owner.
const MAX_RUNS: usize = 4;
const BACKOFF: Duration = Duration::from_millis(20);

/// Extension of a failure that is not the request's fault: its change was discarded, or may have been.
#[derive(Clone, Copy, Debug)]
pub struct Discarded {
    /// Whether the change may have been committed after all.
    pub is_in_doubt: bool,
}

impl Discarded {
    /// `None` for an error that another run would meet too.
    pub fn of(error: &Error) -> Option<Self> {
        let is_in_doubt = error.kind() == ErrorKind::Ambiguous;
        (is_in_doubt || error.context == Context::Discarded).then_some(Self { is_in_doubt })
    }
}

/// Passes a request to `run`, and again after a response that is marked as [`Discarded`]. `run` looks for the receipt first.
///
/// While the outcome is unknown, this ends only with the request's deadline or guard, which the caller enforces.
pub async fn with_reruns<F: Future<Output = Response<Body>>>(
    entities: &Entities,
    request: Request<Body>,
    run: impl Fn(Request<Body>) -> F,
) -> Response<Body> {
    let (head, mut body) = request.into_parts();
    let mut copy = None;
    if key(&head).is_some() && !mutated(Mutant::LostChangeFails) {
        let gathered = at_once(body);
        copy = gathered
            .as_ref()
            .ok()
            .map(|body| Box::new((head.clone(), body.clone())));
        body = either(gathered);
    }
    let (mut response, mut runs) = (run(Request::from_parts(head, body)).await, 1);
    let Some(copy) = copy else { return response };
    while runs < MAX_RUNS {
        let Some(&Discarded { is_in_doubt }) = response.extensions().get() else {
            break;
        };
        // Also lets the caller notice that the guard has ended.
        Environment::current().sleep(BACKOFF).await;
        if entities.shell.custody.is_available() {
            let request = Request::from_parts(copy.0.clone(), copy.1.clone().into());
            let mut next = Box::pin(run(request)).await;
            if !is_turned_away(&next) {
                // The program has seen the request before.
                if let Some(executed) = next.headers_mut().get_mut(EXECUTED) {
                    *executed = HeaderValue::from_static("maybe");
                }
                (response, runs) = (next, runs + 1);
                continue;
            }
        }
        if !is_in_doubt {
            break;
        }
    }
    response
}

/// Whether a run has failed before it reached the program, and says nothing about earlier ones.
fn is_turned_away(response: &Response<Body>) -> bool {
    let has =
        |name: &str, value: &str| response.headers().get(name).is_some_and(|own| own == value);
    has(EXECUTED.as_str(), "no")
        && (response.status() == StatusCode::SERVICE_UNAVAILABLE || has("grpc-status", "14"))
}
