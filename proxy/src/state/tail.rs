//! `GET URL/wait`: the durable entries of a log after a position, as soon as there is one (rules E18 and E24).

use bytes::Bytes;
use funk_state::EntityClient;
use funk_state::internal::blob::LogCursor;
use http::{HeaderMap, HeaderValue};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::fault::Fault;
use super::operation::Operation;
use super::query::{Query, name};
use super::reply::Reply;
use super::urls::{self, Call};
use super::{CURSOR, collections, waits};

/// `session` is that of the URL, unless it is the secret one.
pub(super) async fn entries(
    client: &EntityClient,
    session: Option<mpsc::Sender<Call>>,
    query: &str,
    headers: &HeaderMap,
) -> Result<Reply, Fault> {
    let mut query = Query::new(query)?;
    let (kind, key) = (query.kind()?, Bytes::from(query.key()?));
    let log = name(&String::from_utf8_lossy(
        &query.bytes("log").unwrap_or_default(),
    ))?;
    let (after, timeout) = (query.parse("after")?, waits::timeout(&mut query)?);
    query.end()?;
    let header = headers.get(CURSOR).map(HeaderValue::as_bytes);
    let text = header.unwrap_or(b"after");
    let cursor = match (text, after.and_then(LogCursor::in_log_of), session) {
        (b"after", Some(cursor), _) => cursor,
        (b"new" | b"after", _, None) => LogCursor::since(None),
        (b"new" | b"after", _, Some(session)) => {
            let reply = urls::call(&session, Operation::Following(kind.clone(), key.clone())).await;
            match reply.ok_or_else(Fault::gone)?? {
                Reply::Seen(begun) => LogCursor::since(Some(begun)),
                _ => LogCursor::since(None),
            }
        }
        _ => LogCursor::decode(text).ok_or_else(|| {
            Fault::invalid("`funk-cursor` must be `new`, `after`, or a cursor from the proxy")
        })?,
    };
    let mut cursor = cursor.or_after(after);
    let page = cursor.next_page(client, &kind, key, log, timeout).await?;
    // A program that sends no cursor would overlook `ended`.
    if page.has_ended && header.is_none() {
        return Err(Fault::log_ended());
    }
    let entries = Value::from_iter(page.entries.iter().map(collections::entry));
    let reply = json!({
        "entries": entries,
        "cursor": cursor.to_string(),
        "gap": page.has_gap,
        "ended": page.has_ended,
        "created": page.is_created,
    });
    Ok(Reply::Json(reply.to_string()))
}
