//! [`Reply`]: the result of an operation, and the response that it becomes.

use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use funk_state::internal::blob::TraceContext;
use funk_state::internal::blob::{Attempt, Begun, BlobRef, Calling, Cause};
use funk_state::{JobOutcome, Position};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use percent_encoding::percent_encode;
use serde_json::{Value, json};

use crate::upstream::own_headers::ESCAPED;

pub(super) enum Reply {
    Done,
    Value(Option<Bytes>),
    Appended(Position),
    Json(String),
    /// Another success than 200 and 204, with its text.
    Status(StatusCode, String),
    Batch(Vec<Reply>),
    /// The outcome of a step or a wait, with its turn (rule W30).
    InTurn(Box<Reply>, u32),
    /// The caller, its mark as waiting if it holds the lock, and why it runs. The program sees neither this nor the following.
    Calling(BlobRef, TraceContext, Option<Calling>, Option<Arc<Cause>>),
    /// When the program has last seen the entity whose log it follows.
    Seen(Begun),
    /// The attempt of the session's job, if it has one.
    Attempt(Option<Arc<Attempt>>),
}

/// Adds a value to a JSON object.
pub(super) fn with_body(mut object: Value, body: &[u8]) -> Value {
    match str::from_utf8(body) {
        Ok(text) => object["text"] = text.into(),
        Err(_) => object["base64"] = BASE64_STANDARD.encode(body).into(),
    }
    object
}

/// A job that has `ended` without a result was cancelled, has set none, or does not exist. A run has one unless it does not exist.
pub(super) fn outcome_json(outcome: JobOutcome<Bytes>) -> Value {
    match outcome {
        JobOutcome::Succeeded(result) => with_body(json!({"state": "ended"}), &result),
        JobOutcome::Failed(reason) => json!({"state": "failed", "reason": reason}),
        JobOutcome::NoResult => json!({"state": "ended"}),
        _ => json!({"state": "running"}),
    }
}

/// A key or a term as a reply has it.
pub(super) fn encode(bytes: &[u8]) -> String {
    percent_encode(bytes, ESCAPED).to_string()
}

impl Reply {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Value(Some(value)) => value.len(),
            Self::Json(json) => json.len(),
            Self::InTurn(reply, _) => reply.bytes(),
            _ => 0,
        }
    }

    fn in_batch(&self) -> Value {
        match self {
            Self::Done | Self::Calling(..) | Self::Seen(_) | Self::Attempt(_) => {
                json!({"status": 204})
            }
            Self::Appended(position) => json!({"status": 204, "id": position.to_string()}),
            Self::Value(None) => json!({"status": 404}),
            Self::Value(Some(value)) => with_body(json!({"status": 200}), value),
            Self::Json(text) => json!({"status": 200, "text": text}),
            Self::Status(status, text) => json!({"status": status.as_u16(), "text": text}),
            Self::Batch(replies) => replies.iter().map(Self::in_batch).collect(),
            Self::InTurn(reply, turn) => {
                let mut reply = reply.in_batch();
                reply["turn"] = (*turn).into();
                reply
            }
        }
    }
}

impl IntoResponse for Reply {
    fn into_response(self) -> Response {
        match self {
            Self::Done | Self::Calling(..) | Self::Seen(_) | Self::Attempt(_) => {
                StatusCode::NO_CONTENT.into_response()
            }
            Self::Appended(position) => {
                (StatusCode::NO_CONTENT, [("funk-id", position.to_string())]).into_response()
            }
            Self::Value(None) => StatusCode::NOT_FOUND.into_response(),
            Self::Value(Some(value)) => value.into_response(),
            Self::Json(text) => ([(CONTENT_TYPE, "application/json")], text).into_response(),
            Self::Status(status, text) => (status, text).into_response(),
            Self::InTurn(reply, turn) => {
                ([("funk-turn", turn.to_string())], *reply).into_response()
            }
            Self::Batch(_) => Self::Json(self.in_batch().to_string()).into_response(),
        }
    }
}
