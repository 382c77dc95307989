//! Why a use of the state failed, as the program and the client see it.

use funk_http::Body;
use funk_http::internal::identity::error_response;
use funk_state::internal::rerun::Discarded;
use http::{Response, StatusCode};

#[derive(Clone, Debug)]
pub(super) struct Fault {
    /// What the program gets.
    pub(super) status: StatusCode,
    grpc: u16,
    pub(super) text: String,
    discarded: Option<Discarded>,
    /// Whether the cause is a value that the program may have taken from its client.
    pub(super) is_bad_input: bool,
}

impl From<funk_state::Error> for Fault {
    fn from(error: funk_state::Error) -> Self {
        let (status, grpc) = funk_state::internal::blob::statuses(&error);
        Self {
            discarded: Discarded::of(&error),
            ..Self::new(status, grpc, error.to_string())
        }
    }
}

impl Fault {
    fn new(status: StatusCode, grpc: u16, text: impl Into<String>) -> Self {
        let text = text.into();
        Self {
            status,
            grpc,
            text,
            discarded: None,
            is_bad_input: false,
        }
    }

    /// Keeps a request with an idempotency key from failing before its guard has ended, after which it goes to the next owner.
    fn after_guard(mut self, is_in_doubt: bool) -> Self {
        self.discarded = Some(Discarded { is_in_doubt });
        self
    }

    pub(super) fn invalid(text: &str) -> Self {
        let text = format!("invalid use of the state URL: {text}");
        Self::new(StatusCode::BAD_REQUEST, 13, text)
    }

    pub(super) fn bad_input(text: String) -> Self {
        Self {
            is_bad_input: true,
            ..Self::new(StatusCode::BAD_REQUEST, 13, text)
        }
    }

    pub(super) fn too_large(bytes: usize, max: usize) -> Self {
        let text = format!("the value has {bytes} bytes; at most {max} are allowed");
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, 8, text)
    }

    pub(super) fn log_ended() -> Self {
        let text = "the log was cleared, or its entity was deleted or may have been; authorise the reader again, and wait without `after`";
        Self::new(StatusCode::CONFLICT, 10, text)
    }

    pub(super) fn conflict() -> Self {
        let text = "the value has changed since it was read, before the response began; roll back and read it again";
        Self::new(StatusCode::CONFLICT, 10, text)
    }

    pub(super) fn outdated() -> Self {
        let text = "what this transaction has read was changed before its commit, so its changes are discarded; \
                    in steps that run in parallel or for long, change the entity with update_once";
        Self::new(StatusCode::CONFLICT, 10, text)
    }

    pub(super) fn unknown_cause() -> Self {
        let text = "the proxy has restarted since the request of this call; let its client retry";
        Self::new(StatusCode::GONE, 10, text)
    }

    pub(super) fn unknown_step() -> Self {
        Self::invalid("`funk-step` must be the id of a step that has begun at this URL")
    }

    pub(super) fn newer(stored: u64, written: u64) -> Self {
        let text = format!(
            "the value has version {stored}, and cannot be replaced by version {written}; complete the rollout of the newer program"
        );
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, 15, text)
    }

    pub(super) fn unfinished() -> Self {
        let text = "the program reported success before it had sent all its changes, so none is stored; \
                    does middleware replace the handler's response?";
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, 13, text)
    }

    pub(super) fn unhandled() -> Self {
        let text = "the response to POST /.funk has no funk-changes, so no handler has run; \
                    give the SDK its kinds, or the proxy --timer, --inbox and --job";
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, 13, text)
    }

    /// Not 404, which the program would take for a key without a value.
    pub(super) fn gone() -> Self {
        let text = "this state URL has expired: its request is over";
        Self::new(StatusCode::GONE, 13, text)
    }

    pub(super) fn no_outcome() -> Self {
        let text = "the commit has failed, or its outcome is unknown";
        Self::new(StatusCode::GONE, 13, text)
    }

    pub(super) fn obsolete() -> Self {
        let text = "a request has cancelled or moved this timer, message or job meanwhile; stop handling it";
        Self::new(StatusCode::CONFLICT, 10, text)
    }

    pub(super) fn lock_timeout() -> Self {
        let text = "the key was locked for longer than --lock-timeout, and the changes were discarded; commit earlier";
        Self::new(StatusCode::GATEWAY_TIMEOUT, 4, text)
    }

    pub(super) fn not_owner() -> Self {
        let text = "this node does not serve the key's shard now; the changes were discarded";
        Self::new(StatusCode::SERVICE_UNAVAILABLE, 14, text).after_guard(false)
    }

    pub(super) fn other_epoch() -> Self {
        Self::new(
            StatusCode::PRECONDITION_FAILED,
            9,
            "the key has changed its owner since that epoch; discard what you hold in memory",
        )
    }

    pub(super) fn other_owner() -> Self {
        Self::new(
            StatusCode::MISDIRECTED_REQUEST,
            9,
            "another node owns this key; send it a request or a message",
        )
    }

    pub(super) fn too_many_transactions(max: usize) -> Self {
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            14,
            format!("{max} transactions are open; end each with POST URL/commit or URL/rollback"),
        )
    }

    pub(super) fn interrupted() -> Self {
        let text = "this node lost the key's shard; a commit that was in flight may have succeeded";
        Self::lost(text).after_guard(true)
    }

    pub(super) fn incomplete() -> Self {
        Self::lost("the program's response is incomplete; its changes were discarded")
    }

    pub(super) fn no_files() -> Self {
        let text = "the proxy has too many connections, and the changes were discarded; raise its limit on open files";
        Self::new(StatusCode::SERVICE_UNAVAILABLE, 14, text)
    }

    pub(super) fn lost(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_GATEWAY, 2, text)
    }

    /// The response to the client. `is_repeatable`: the request is idempotent, or has an idempotency key.
    pub(super) fn response(self, is_grpc: bool, is_repeatable: bool) -> Response<Body> {
        let (status, grpc) = match self.status {
            StatusCode::BAD_REQUEST => (StatusCode::INTERNAL_SERVER_ERROR, self.grpc),
            // Clients retry after 503, but the program has seen the request, and may have had other effects.
            StatusCode::SERVICE_UNAVAILABLE if !is_repeatable => (StatusCode::BAD_GATEWAY, 2),
            status => (status, self.grpc),
        };
        // Only a reused idempotency key proves that no program has executed this request.
        let may_be_executed = status != StatusCode::UNPROCESSABLE_ENTITY;
        let mut response =
            error_response(status, is_grpc.then_some(grpc), may_be_executed, self.text);
        if let Some(discarded) = self.discarded {
            response.extensions_mut().insert(discarded);
        }
        response
    }
}
