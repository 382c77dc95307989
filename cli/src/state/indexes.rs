//! `funk state find`, `indexes` and `drop-index`.

use clap::Args;
use funk_state::limits::{MAX_COUNT, MAX_PAGE_KEYS};
use funk_state::{EntityClient, Found, IndexState, IndexStatus, Page, Query};
use serde_json::{Value, json};

use crate::failure::Failure;

#[derive(Args, Debug)]
pub(super) struct FindArgs {
    /// Name of the kind
    pub(super) kind: String,
    /// Name of the index; without it the keys are listed, and the conditions apply to them
    index: Option<String>,
    /// Only this term
    #[arg(long, allow_negative_numbers = true)]
    term: Option<String>,
    /// Only terms that start with this
    #[arg(long, value_name = "TERM")]
    prefix: Option<String>,
    /// Only this term and greater ones
    #[arg(long, value_name = "TERM", allow_negative_numbers = true)]
    from: Option<String>,
    /// Only greater terms
    #[arg(long, value_name = "TERM", allow_negative_numbers = true)]
    after: Option<String>,
    /// Only this term and lesser ones
    #[arg(long, value_name = "TERM", allow_negative_numbers = true)]
    through: Option<String>,
    /// Only lesser terms
    #[arg(long, value_name = "TERM", allow_negative_numbers = true)]
    before: Option<String>,
    /// Read the terms as JSON: a number, a time as milliseconds since 1970, or a tuple as an array
    #[arg(long)]
    typed: bool,
    /// Begin with the greatest term
    #[arg(long)]
    reverse: bool,
    /// Print at most so many [default: all]
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    /// Print each as a line of JSON, with its term
    #[arg(long)]
    json: bool,
    /// Add each entity's value to that line
    #[arg(long, requires = "json")]
    values: bool,
    /// Print only their number, which stops at the limit, or at 100,000
    #[arg(long, conflicts_with = "values")]
    count: bool,
    /// Accept an index that the cluster does not know, such as an empty one whose terms are set one by one
    #[arg(long, requires = "index")]
    allow_unknown: bool,
}

fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().map(|byte| format!("{byte:02x}"));
    Vec::from_iter(digits).concat()
}

pub(super) fn add_field(line: &mut Value, name: &str, bytes: &[u8]) {
    match str::from_utf8(bytes) {
        Ok(text) => line[name] = text.into(),
        Err(_) => line[format!("{name}_hex")] = hex(bytes).into(),
    }
}

impl FindArgs {
    fn query(&self, entities: &EntityClient) -> Result<Query, Failure> {
        type Condition = fn(Query, Value) -> Query;
        let mut query = match &self.index {
            Some(index) => entities.find_by_name(&self.kind, index, None),
            None => entities.keys(&self.kind),
        };
        let conditions: [(_, Condition); 6] = [
            (&self.term, Query::equal),
            (&self.prefix, Query::prefix),
            (&self.from, Query::from),
            (&self.after, Query::after),
            (&self.through, Query::through),
            (&self.before, Query::before),
        ];
        for (text, narrow) in conditions {
            let Some(text) = text else { continue };
            let value = match self.typed {
                true => serde_json::from_str(text).map_err(|error| {
                    Failure::error(format!(
                        "with --typed a term is JSON, and {text:?} is not: {error}"
                    ))
                })?,
                false => Value::from(text.as_str()),
            };
            query = narrow(query, value);
        }
        Ok(if self.reverse { query.reverse() } else { query })
    }

    fn line<T>(&self, found: &Found<T>, value: Option<&[u8]>) -> String {
        if self.json {
            let mut line = json!({"kind": self.kind});
            add_field(&mut line, "key", &found.key);
            add_field(&mut line, "term", found.term.as_bytes());
            if let Some(value) = value {
                add_field(&mut line, "value", value);
            }
            return line.to_string();
        }
        match str::from_utf8(&found.key) {
            Ok(key) => key.to_owned(),
            Err(_) => format!("0x{}", hex(&found.key)),
        }
    }

    fn lines<T>(
        &self,
        page: Page<T>,
        value: fn(&T) -> Option<&[u8]>,
    ) -> (Vec<String>, Option<String>) {
        let lines = page
            .entries
            .iter()
            .map(|found| self.line(found, value(&found.value)));
        (lines.collect(), page.next)
    }

    /// The query itself would find nothing, which looks like an answer.
    async fn check_index(&self, entities: &EntityClient) -> Result<(), Failure> {
        let Some(name) = self.index.as_ref().filter(|_| !self.allow_unknown) else {
            return Ok(());
        };
        let all = entities.indexes().await.map_err(Failure::error)?;
        let of_kind = all.iter().filter(|index| index.kind == self.kind);
        let names = Vec::from_iter(of_kind.filter_map(|index| index.name.as_ref()));
        match names.contains(&name) {
            true => Ok(()),
            false => Err(Failure::error(format!(
                "{} has no index {name:?}, only {names:?}. Behind the proxy, an index exists from the program's first write or query. If the name is right, add --allow-unknown",
                self.kind
            ))),
        }
    }

    pub(super) async fn print(&self, entities: &EntityClient) -> Result<u8, Failure> {
        self.check_index(entities).await?;
        if self.count {
            let count = self
                .query(entities)?
                .count(self.limit.unwrap_or(MAX_COUNT))
                .await;
            return crate::write_out([count.map_err(Failure::error)?.to_string()]);
        }
        let (mut left, mut cursor) = (self.limit.unwrap_or(usize::MAX), None);
        while left > 0 {
            let query = self
                .query(entities)?
                .limit(left.min(MAX_PAGE_KEYS))
                .cursor(cursor);
            let page = match self.values {
                true => {
                    (query.values().await).map(|page| self.lines(page, |value| value.as_deref()))
                }
                false => query.await.map(|page| self.lines(page, |()| None)),
            };
            let (lines, next) = page.map_err(Failure::error)?;
            if !crate::write_on(&lines)? || next.is_none() {
                break;
            }
            (left, cursor) = (left.saturating_sub(lines.len()), next);
        }
        Ok(0)
    }
}

fn describe(index: &IndexStatus, shards: u32) -> String {
    let kind = &index.kind;
    let mut text = match (&index.name, index.version) {
        (None, _) => format!("the listing of {kind}"),
        (Some(name), None) => format!("{kind} {name:?}, not declared,"),
        (Some(name), Some(version)) => format!("{kind} {name:?}, version {version},"),
    };
    let progress = format!(
        "{} of {shards} shards, {} records",
        index.shards_done, index.visited
    );
    text += &match index.state {
        IndexState::Ready => " is ready".to_owned(),
        IndexState::Building => format!(" is being built: {progress}"),
        IndexState::Dropping => format!(" is being dropped: {progress}"),
        _ => " is stale".to_owned(),
    };
    if index.stale > 0 {
        text += &format!("; at least {} entities wait for their terms", index.stale);
    }
    if let Some(error) = &index.last_error {
        text += &format!("; last error: {error}");
    }
    text
}

pub(super) async fn print(entities: &EntityClient, shards: u32, json: bool) -> Result<u8, Failure> {
    let indexes = entities.indexes().await.map_err(Failure::error)?;
    crate::write_out(indexes.iter().map(|index| match json {
        true => crate::output::json(index),
        false => describe(index, shards),
    }))
}

pub(super) async fn print_skipped(entities: &EntityClient, json: bool) -> Result<u8, Failure> {
    for IndexStatus { kind, name, .. } in entities.indexes().await.map_err(Failure::error)? {
        let Some(name) = name else { continue };
        let mut last: Option<bytes::Bytes> = None;
        loop {
            let page = entities
                .skipped_entities(&kind, &name, last.as_deref())
                .await
                .map_err(Failure::error)?;
            for entity in &page {
                let mut line = json!({"kind": kind, "index": name, "reason": entity.reason});
                add_field(&mut line, "key", &entity.key);
                let text = match json {
                    true => line.to_string(),
                    false => format!(
                        "{} {:?} is not in {name:?}: {}",
                        kind,
                        String::from_utf8_lossy(&entity.key),
                        entity.reason
                    ),
                };
                if !crate::write_on([text])? {
                    return Ok(0);
                }
            }
            let Some(entity) = page.last() else { break };
            last = Some(entity.key.clone());
        }
    }
    Ok(0)
}

pub(super) async fn remove(
    entities: &EntityClient,
    kind: &str,
    name: Option<&str>,
) -> Result<u8, Failure> {
    match entities
        .drop_index(kind, name)
        .await
        .map_err(Failure::error)?
    {
        true => crate::write_out([crate::hints::complete(
            "its rows are being deleted; `funk state indexes` shows the progress",
        )]),
        false => Err(Failure::error(
            "there is no such index; see `funk state indexes`",
        )),
    }
}
