//! Why a request to an entity failed.

use serde::{Deserialize, Serialize};

/// Why a request to an entity failed. A handler's own errors are part of its reply instead.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
    #[serde(skip)]
    pub(crate) context: Context,
}

/// What is known about an error beyond its kind. Only a code is sent between nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Context {
    #[default]
    None,
    /// The request is to be repeated on the shard's next owner.
    Moving,
    /// The handler has called another entity, which may have committed.
    AfterCall,
    /// The change was discarded through no fault of its request, which may succeed if it runs again.
    Discarded,
    /// What is invalid comes from the program's client, and is no bug of the program.
    BadRequest,
    /// A caller on another node may have to recognise it.
    Coded(Code),
    /// The handler has refused its durable message for good, behind the proxy with this status.
    Rejected(Option<u16>),
}

/// The errors of kind `Invalid` that a caller handles in a way of its own. The numbers are sent between nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Code {
    /// The owner's release does not have the call.
    UnknownCall = 1,
    /// The snapshot of a backup is gone, and a new backup may succeed.
    SnapshotLost = 2,
    /// The store is a custom one.
    NoFeed = 3,
    /// A restore would replace the cluster's state, and was not told to.
    NotEmpty = 4,
}

impl Code {
    pub(crate) const ALL: [Self; 4] = [
        Self::UnknownCall,
        Self::SnapshotLost,
        Self::NoFeed,
        Self::NotEmpty,
    ];
}

/// The kinds of [`Error`]. Only after `Ambiguous` and `ReplyLost` may the request have changed its entity.
// Sent between nodes by position: append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The store is down, or no owner was reached in time. Retry later.
    Unavailable,
    /// Too many requests or messages are waiting. Retry later.
    Overloaded,
    /// The outcome was still unknown at the deadline. A retry is safe only with an idempotency key.
    Ambiguous,
    /// The log store has reached its limit or a node's disk is nearly full, and the request would enlarge the store.
    Full,
    /// A key, a state, a timer, a row or a transaction exceeds a [limit](crate::limits).
    TooLarge,
    /// The idempotency key was used for a different request.
    KeyReused,
    /// An earlier attempt has taken effect, and its reply is not available.
    ReplyLost,
    /// The call would wait for an entity that waits for its caller.
    Cycle,
    /// The stored state cannot be decoded, or has a newer version.
    Unreadable,
    /// The handler panicked.
    Panicked,
    /// The program uses entities wrongly, or nodes disagree about a message.
    Invalid,
    /// A subscription has missed entries, because its log was trimmed, cleared or deleted.
    Trimmed,
    /// The job was cancelled, or this attempt of it has ended. Or the entity of a [tail](crate::EntityClient::tail) may have been deleted.
    Cancelled,
}

impl funk::internal::CallOutcome for Error {
    fn may_be_executed(&self) -> bool {
        Self::may_be_executed(self)
    }
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        let message = message.into();
        Self {
            kind,
            message,
            context: Context::None,
        }
    }

    pub(crate) fn coded(code: Code) -> Self {
        let message = match code {
            Code::UnknownCall => {
                "the owner cannot read the call; do all nodes run the same release?"
            }
            Code::SnapshotLost => {
                "the backup's snapshot is gone, because shard 0 has moved, or two other backups have begun; run it again"
            }
            Code::NoFeed => "a custom store has no feed; use the log or PostgreSQL",
            Code::NotEmpty => {
                "the cluster has state, which the restore would replace; back it up, and confirm with --replace"
            }
        };
        Self {
            context: Context::Coded(code),
            ..Self::invalid(message)
        }
    }

    pub(crate) fn moving() -> Self {
        let error = Self::new(ErrorKind::Unavailable, "the key's shard is moving; retry");
        Self {
            context: Context::Moving,
            ..error
        }
    }

    pub(crate) fn discarded(self) -> Self {
        Self {
            context: Context::Discarded,
            ..self
        }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn bad_request(message: &str) -> Self {
        Self {
            context: Context::BadRequest,
            ..Self::invalid(message)
        }
    }

    pub(crate) fn rejected(status: Option<u16>, reason: String) -> Self {
        Self {
            context: Context::Rejected(status),
            ..Self::invalid(reason)
        }
    }

    pub(crate) fn key_reused() -> Self {
        let message =
            "this idempotency key was used for a different request; use a new key for each request";
        Self::new(ErrorKind::KeyReused, message)
    }

    pub(crate) fn suspended() -> Self {
        Self::new(
            ErrorKind::Unavailable,
            "an operator has suspended all changes; retry later",
        )
    }

    pub(crate) fn full() -> Self {
        Self::new(
            ErrorKind::Full,
            "the store is full, and `funk state usage` shows of what; delete that, raise `log_limit` (--state-limit), or enlarge the disk that `funk status` names",
        )
    }

    /// Fails with `TooLarge` if `found` exceeds `max`.
    pub(crate) fn check_size(what: &str, found: usize, max: usize) -> Result<(), Self> {
        if found <= max {
            return Ok(());
        }
        let message = format!("{what} is {found}; at most {max} are allowed");
        Err(Self::new(ErrorKind::TooLarge, message))
    }

    /// This error of a repeated attempt, given that an earlier attempt may have been committed.
    pub(crate) fn after_doubt(self) -> Self {
        use ErrorKind::*;
        match self.kind {
            // These come after the receipts were read.
            Ambiguous | Full | TooLarge | KeyReused | ReplyLost => self,
            Unavailable | Overloaded | Cycle | Unreadable | Panicked | Invalid | Trimmed
            | Cancelled => Self::new(
                Ambiguous,
                format!("an attempt may have been committed; then: {self}"),
            ),
        }
    }

    pub(crate) fn has_code(&self, code: Code) -> bool {
        self.context == Context::Coded(code)
    }

    /// Rewrites the message.
    pub(crate) fn map_message(self, rewrite: impl FnOnce(String) -> String) -> Self {
        Self {
            message: rewrite(self.message),
            ..self
        }
    }

    /// What went wrong.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Whether the request changed its entity, or may have. Calls that its handler made to other entities do not count.
    pub fn may_be_executed(&self) -> bool {
        matches!(self.kind, ErrorKind::Ambiguous | ErrorKind::ReplyLost)
    }

    /// Whether the request had no effect, and may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self.kind, ErrorKind::Unavailable | ErrorKind::Overloaded)
    }
}
