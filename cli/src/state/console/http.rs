//! The requests and responses of the console's API.

use std::collections::BTreeMap;
use std::convert::Infallible;

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use funk_state::feed::FeedError;
use funk_state::{Error, ErrorKind, Exported};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::failure::Failure;

/// A status, and a sentence for the operator.
pub(crate) struct Rejection(pub(crate) StatusCode, pub(crate) String);

impl Rejection {
    pub(crate) fn unavailable(why: impl ToString) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, why.to_string())
    }

    pub(crate) fn invalid(why: impl ToString) -> Self {
        Self(StatusCode::BAD_REQUEST, why.to_string())
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        (self.0, self.1 + "\n").into_response()
    }
}

impl From<Error> for Rejection {
    fn from(error: Error) -> Self {
        match error.kind() {
            ErrorKind::Invalid | ErrorKind::TooLarge => Self::invalid(error),
            _ => Self::unavailable(error),
        }
    }
}

impl From<FeedError> for Rejection {
    fn from(error: FeedError) -> Self {
        match error {
            FeedError::Cluster(error) => error.into(),
            error => Self::unavailable(error),
        }
    }
}

impl From<Failure> for Rejection {
    fn from(failure: Failure) -> Self {
        Self::unavailable(failure.message)
    }
}

pub(super) type Reply = Result<Response, Rejection>;

pub(crate) fn respond(body: &impl Serialize) -> Response {
    let json = crate::output::json(body) + "\n";
    ([(CONTENT_TYPE, "application/json")], json).into_response()
}

/// The parameters in a request's query.
pub(super) struct Parameters(BTreeMap<String, String>);

impl<S: Sync> FromRequestParts<S> for Parameters {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let query = parts.uri.query().unwrap_or_default();
        let pairs = form_urlencoded::parse(query.as_bytes()).into_owned();
        Ok(Self(pairs.collect()))
    }
}

impl Parameters {
    pub(super) fn optional(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(super) fn required(&self, name: &str) -> Result<&str, Rejection> {
        let missing = || Rejection::invalid(format!("the parameter `{name}` is missing"));
        self.optional(name).ok_or_else(missing)
    }

    pub(super) fn parsed<T: std::str::FromStr>(&self, name: &str) -> Result<T, Rejection> {
        let parsed = self.required(name)?.parse();
        parsed.map_err(|_| Rejection::invalid(format!("the parameter `{name}` is invalid")))
    }

    pub(super) fn json<T: DeserializeOwned>(&self, name: &str) -> Result<T, Rejection> {
        serde_json::from_str(self.required(name)?).map_err(|error| {
            Rejection::invalid(format!("the parameter `{name}` is invalid: {error}"))
        })
    }

    /// Empty for the first page.
    pub(super) fn cursor(&self) -> &str {
        self.optional("after").unwrap_or_default()
    }

    /// The kind, and the key from `key` or `key_hex`.
    pub(super) fn entity(&self) -> Result<(&str, Bytes), Rejection> {
        let mut line = Exported::default();
        line.key = self.0.get("key").cloned();
        line.key_hex = self.0.get("key_hex").cloned();
        let missing = || Rejection::invalid("an entity needs either `key` or a valid `key_hex`");
        Ok((
            self.required("kind")?,
            line.key_bytes().ok_or_else(missing)?,
        ))
    }
}
