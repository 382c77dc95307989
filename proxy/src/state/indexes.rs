//! Indexes: the operations on an entity's terms, `URL/find`, and the post that asks the program for terms.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use funk::runtime::Environment;
use funk_http::internal::identity::boxed;
use funk_state::internal::blob::{Admission, Blob};
use funk_state::limits::MAX_TERMS;
use funk_state::{EntityClient, Error, ErrorKind, Found, Term};
use http::Request;
use http::header::CONTENT_LENGTH;
use http_body_util::{BodyExt, Full};
use percent_encoding::{percent_decode, percent_encode};
use serde_json::{Value, json};

use super::fault::Fault;
use super::protocol::{self, Query, Reply, with_body};
use super::request::Program;
use super::session::Phase;
use crate::headers::CALLER;
use crate::reserved::HANDLERS;
use crate::upstream::extensions::FromProxy;
use crate::upstream::own_headers::ESCAPED;

#[derive(Debug)]
pub(super) enum TermChange {
    Add(Bytes),
    Remove(Bytes),
    Clear,
    /// All terms of a declared index, with its version.
    Derive(u32, BTreeSet<Bytes>),
}

fn decode(term: &[u8]) -> Bytes {
    percent_decode(term).collect()
}

fn encode(bytes: &[u8]) -> String {
    percent_encode(bytes, ESCAPED).to_string()
}

/// A `PUT` or `DELETE` below `URL/indexes/NAME`.
pub(super) fn parse(
    is_put: bool,
    term: Option<&str>,
    query: &mut Query<'_>,
    body: &[u8],
) -> Result<TermChange, Fault> {
    match (is_put, term.map(|term| decode(term.as_bytes()))) {
        (true, Some(term)) => Ok(TermChange::Add(term)),
        (false, Some(term)) => Ok(TermChange::Remove(term)),
        (false, None) => Ok(TermChange::Clear),
        (true, None) => {
            let usage = "expected PUT URL/indexes/NAME/TERM, or PUT URL/indexes/NAME?version=N with a line break after each term";
            let version = query.parse("version")?.filter(|version| *version > 0);
            let version = version.filter(|_| body.is_empty() || body.ends_with(b"\n"));
            let mut terms = BTreeSet::new();
            for line in body.split_inclusive(|byte| *byte == b'\n') {
                terms.insert(decode(&line[..line.len() - 1]));
                // One more is enough for the error.
                if terms.len() > MAX_TERMS {
                    break;
                }
            }
            Ok(TermChange::Derive(
                version.ok_or_else(|| Fault::invalid(usage))?,
                terms,
            ))
        }
    }
}

impl TermChange {
    /// Precedes [`apply`](Self::apply). It may wait, and changes nothing of the entity.
    pub(super) async fn prepare(&self, blob: &Blob, index: &str) -> Result<(), Error> {
        match self {
            Self::Derive(version, _) => blob.declare_index(index, *version).await,
            _ => blob.check_undeclared(index).await,
        }
    }

    pub(super) fn apply(self, blob: &mut Blob, index: &str) -> Result<(), Error> {
        let mut terms = blob.terms(index);
        match self {
            Self::Add(term) => _ = terms.insert(term),
            Self::Remove(term) => _ = terms.remove(&term),
            Self::Clear => terms.clear(),
            Self::Derive(version, terms) => return blob.derive_terms(index, version, terms),
        }
        blob.set_terms(index, terms)
    }
}

/// `GET URL/indexes/NAME`.
pub(super) fn terms(blob: &Blob, index: &str) -> Reply {
    let terms = Vec::from_iter(blob.terms(index).iter().map(|term| encode(term)));
    Reply::Json(json!({"terms": terms}).to_string())
}

/// `GET URL/find`.
pub(super) async fn find(client: &EntityClient, query: &str) -> Result<Reply, Fault> {
    type Condition = fn(funk_state::Query, Term) -> funk_state::Query;
    let mut query = Query::new(query)?;
    let kind = query.kind()?;
    let mut find = match query.bytes("index") {
        Some(index) => {
            let index = protocol::name(&String::from_utf8_lossy(&index))?;
            client.find_by_name(kind.as_str(), &index, query.parse("version")?)
        }
        None => client.keys(kind.as_str()),
    };
    let conditions: [(&str, Condition); 6] = [
        ("term", funk_state::Query::equal),
        ("prefix", funk_state::Query::prefix),
        ("from", funk_state::Query::from),
        ("after", funk_state::Query::after),
        ("through", funk_state::Query::through),
        ("before", funk_state::Query::before),
    ];
    for (name, narrow) in conditions {
        if let Some(term) = query.bytes(name) {
            find = narrow(find, Term::bytes(term));
        }
    }
    if query.parse("reverse")? == Some(true) {
        find = find.reverse();
    }
    if let Some(limit) = query.parse("limit")? {
        find = find.limit(limit);
    }
    let find = find.cursor(
        query
            .parse("cursor")?
            .filter(|cursor: &String| !cursor.is_empty()),
    );
    let has_values = query.parse("values")? == Some(true);
    query.end()?;
    let fault = |error: Error| match error.kind() {
        ErrorKind::Invalid => Fault::invalid(&error.to_string()),
        _ => error.into(),
    };
    let (entries, next) = if has_values {
        let page = find.values().await.map_err(fault)?;
        let entries = page.entries.iter().map(|found| match &found.value {
            Some(value) => with_body(entry(found), value),
            None => entry(found),
        });
        (Value::from_iter(entries), page.next)
    } else {
        let page = find.await.map_err(fault)?;
        (page.entries.iter().map(entry).collect(), page.next)
    };
    Ok(Reply::Json(
        json!({"entries": entries, "next": next}).to_string(),
    ))
}

fn entry<T>(found: &Found<T>) -> Value {
    json!({"key": encode(&found.key), "term": encode(found.term.as_bytes())})
}

impl Program {
    /// Posts an entity whose terms are not known. The program's response commits them.
    pub(super) async fn ask_for_terms(self: Arc<Self>, admission: Admission) -> Result<(), String> {
        let guard = admission.entity.guard().ok_or("the shard is moving")?;
        let shard = funk_http::internal::proxy::shard(guard, admission.entity.key().clone());
        let request = Request::post(HANDLERS)
            .header(CALLER, "index")
            .header(CONTENT_LENGTH, 0)
            .extension(shard.clone())
            .extension(FromProxy);
        let mut request = request
            .body(boxed(Full::new(Bytes::new())))
            .map_err(|error| error.to_string())?;
        crate::routing::kinds::add_header(request.headers_mut(), admission.entity.kind());
        let mut session = self.session(admission, shard);
        session.phase = Phase::Single;
        let attempt = async {
            let attempt = self.attempt(session, request).await;
            let (mut session, status) = (attempt.session, attempt.response.status());
            if !status.is_success() {
                return Err(format!(
                    "POST {HANDLERS} for its terms failed with {status}"
                ));
            }
            let mut body = attempt.response.into_body();
            while let Some(frame) = session.serve_until(body.frame()).await {
                frame.map_err(|_| Fault::incomplete().text)?;
            }
            session.succeed(None).await.map_err(|fault| fault.text)
        };
        let ended = Environment::current()
            .timeout(self.lock_timeout, attempt)
            .await;
        ended.ok_or("the program did not respond within --lock-timeout")?
    }
}
