//! `URL/find`: lists keys, and finds entities by their terms.

use funk_state::{EntityClient, Error, ErrorKind, Found, Term};
use serde_json::{Value, json};

use super::fault::Fault;
use super::query::{Query, name};
use super::reply::{Reply, encode, with_body};

/// `GET URL/find`.
pub(super) async fn find(client: &EntityClient, query: &str) -> Result<Reply, Fault> {
    type Condition = fn(funk_state::Query, Term) -> funk_state::Query;
    let mut query = Query::new(query)?;
    let kind = query.kind()?;
    let mut find = match query.bytes("index") {
        Some(index) => {
            let index = name(&String::from_utf8_lossy(&index))?;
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
    let count = query.parse("count")?;
    query.end()?;
    let fault = |error: Error| match error.kind() {
        ErrorKind::Invalid => Fault::invalid(&error.to_string()),
        _ => error.into(),
    };
    if let Some(up_to) = count {
        return Ok(Reply::Json(
            json!({"count": find.count(up_to).await.map_err(fault)?}).to_string(),
        ));
    }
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
