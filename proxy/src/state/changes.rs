//! Asks the program for its handlers of changes, and posts the feed's pages to them.

use axum::body::{Body, to_bytes};
use bytes::Bytes;
use funk_http::internal::identity::boxed;
use funk_state::BoxError;
use funk_state::feed::{Change, Gap, Handler, Page};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderValue, Request, Response};
use http_body_util::Full;
use serde_json::{Value, json};

use super::CHANGES;
use super::urls::PROXY_TOKEN;
use crate::headers::CALLER;
use crate::reserved::HANDLERS;
use crate::upstream::Upstream;
use crate::upstream::extensions::FromProxy;

const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// How much of the program's reason for a failure is kept.
const MAX_REASON_CHARS: usize = 256;

async fn post(
    upstream: &Upstream,
    token: &HeaderValue,
    caller: &str,
    body: String,
) -> Result<Response<Bytes>, BoxError> {
    let request = Request::post(HANDLERS)
        .header(CALLER, caller)
        .header(PROXY_TOKEN, token)
        .header(CONTENT_TYPE, "application/json")
        .header(CONTENT_LENGTH, body.len())
        .extension(FromProxy)
        .body(boxed(Full::new(Bytes::from(body))))?;
    let (head, body) = upstream.forward(request).await.into_parts();
    let body = to_bytes(Body::new(body), MAX_RESPONSE_BYTES).await?;
    Ok(Response::from_parts(head, body))
}

/// `None` if the program is down or fails. One that does not know the request has no handlers.
pub(super) async fn discover(upstream: Upstream, token: HeaderValue) -> Option<Vec<Handler>> {
    let response = post(&upstream, &token, "readers", String::new()).await.ok();
    let response = response.filter(|response| !response.status().is_server_error())?;
    let declared: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    let readers = declared["readers"].as_array().into_iter().flatten();
    Some(
        readers
            .map(|reader| handler(upstream.clone(), token.clone(), reader))
            .collect(),
    )
}

fn handler(upstream: Upstream, token: HeaderValue, declared: &Value) -> Handler {
    let name = declared["name"].as_str().unwrap_or_default().to_owned();
    let handler = Handler::new(name.clone(), move |page| {
        post_page(upstream.clone(), token.clone(), encode(&name, &page))
    });
    let kinds = declared["kinds"].as_array().into_iter().flatten();
    let handler = kinds.filter_map(Value::as_str).fold(handler, Handler::kind);
    match declared["state"] {
        Value::Bool(false) => handler.without_state(),
        _ => handler,
    }
}

fn encode(reader: &str, page: &Page) -> String {
    let gap = page.gap.map(|gap| {
        if gap == Gap::Trimmed {
            "trimmed"
        } else {
            "new-timeline"
        }
    });
    format!(
        r#"{{"reader":{},"reset":{},"gap":{},"epoch":"{}","changes":[{}]}}"#,
        json!(reader),
        page.is_reset,
        json!(gap),
        page.epoch.0,
        Vec::from_iter(page.changes.iter().map(Change::to_json)).join(",")
    )
}

async fn post_page(upstream: Upstream, token: HeaderValue, page: String) -> Result<(), BoxError> {
    let response = post(&upstream, &token, "changes", page).await?;
    if !response.status().is_success() {
        let reason = String::from_iter(
            String::from_utf8_lossy(response.body())
                .trim()
                .chars()
                .take(MAX_REASON_CHARS),
        );
        return Err(format!(
            "POST {HANDLERS} failed with {}: {reason}",
            response.status()
        )
        .into());
    }
    // Otherwise a route that takes every path would consume the changes.
    match response.headers().contains_key(CHANGES) {
        true => Ok(()),
        false => {
            Err(format!("the response to POST {HANDLERS} lacks the header `{CHANGES}: []`").into())
        }
    }
}
