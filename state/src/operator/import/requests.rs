//! The requests of an import.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use funk::runtime::Environment;

use super::ImportError;
use super::check::{KeyPlan, KindPlan};
use super::lines::Line;
use crate::api::client::EntityClient;
use crate::format::head::{Collection, Head};
use crate::format::record::{Content, RecordKey};
use crate::format::steps::IMPORT_MAP;
use crate::mutants::{Mutant, mutated};
use crate::operator::parts::Address;
use crate::types::error::{Error, ErrorKind};
use crate::wire::{Import, Inspect, encode};

/// How long a request is retried: longer than a failover, and than the sweep of replaced rows in a store that is nearly full.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// So many rows fit one transaction, whatever their keys. A larger row is sent alone.
const MAX_REQUEST_ROWS: usize = 128;
const MAX_REQUEST_BYTES: usize = 256 << 10;

/// Every request of an import can be repeated.
pub(super) async fn retry<T, F>(request: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let (environment, mut failing_since) = (Environment::current(), None);
    loop {
        let error = match request().await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let now = environment.now();
        let may_pass =
            error.is_retryable() || matches!(error.kind(), ErrorKind::Ambiguous | ErrorKind::Full);
        if !may_pass || now.since(*failing_since.get_or_insert(now)) >= RETRY_TIMEOUT {
            return Err(error);
        }
        environment.sleep(RETRY_INTERVAL).await;
    }
}

fn chunks<T>(rows: Vec<T>, size: fn(&T) -> usize) -> impl Iterator<Item = Vec<T>> {
    let (mut chunks, mut last, mut bytes) = (Vec::new(), Vec::new(), 0);
    for row in rows {
        bytes += size(&row);
        if last.len() == MAX_REQUEST_ROWS || (bytes > MAX_REQUEST_BYTES && !last.is_empty()) {
            chunks.push(std::mem::take(&mut last));
            bytes = size(&row);
        }
        last.push(row);
    }
    chunks.into_iter().chain([last])
}

/// Splits a line into transactions.
fn split(import: Import) -> Vec<Import> {
    match import {
        Import::Entity(..) => vec![import],
        Import::Map {
            name,
            mut is_first,
            rows,
        } => chunks(rows, |(key, value)| key.len() + value.data.len())
            .map(|rows| Import::Map {
                name: name.clone(),
                is_first: std::mem::take(&mut is_first),
                rows,
            })
            .collect(),
        Import::Log {
            name,
            mut is_first,
            entries,
        } => chunks(entries, |(_, value)| value.data.len())
            .map(|entries| Import::Log {
                name: name.clone(),
                is_first: std::mem::take(&mut is_first),
                entries,
            })
            .collect(),
        Import::Messages(messages) => chunks(messages, |(_, _, message)| {
            message.name.len() + message.body.data.len()
        })
        .map(Import::Messages)
        .collect(),
    }
}

pub(super) fn kind_and_key(key: &RecordKey) -> (&str, Bytes) {
    key.as_entity().expect("a line names an entity")
}

pub(super) struct Requests<'a> {
    pub(super) client: &'a EntityClient,
    /// Tells the messages of this import from those of an earlier one, whose receipts may still exist.
    pub(super) id: u64,
}

impl Requests<'_> {
    /// The first content that the program cannot take. Any node can tell.
    pub(super) async fn check(
        &self,
        contents: Vec<(RecordKey, Content)>,
    ) -> Result<Option<(usize, Error)>, Error> {
        let Some((first, _)) = contents.first() else {
            return Ok(None);
        };
        let address = Address::Key(kind_and_key(first).1);
        retry(|| {
            self.client
                .inspect(&address, Inspect::Check(contents.clone()))
        })
        .await
    }

    pub(super) async fn check_kinds(
        &self,
        kinds: &BTreeMap<String, KindPlan>,
        shards: u32,
    ) -> Result<(), ImportError> {
        let mut is_empty = false;
        for (kind, plan) in kinds {
            if is_empty && !plan.has_deletions {
                continue;
            }
            let unknown = match self.client.check_kind(kind, shards).await {
                Ok(()) => continue,
                Err(error) if error.kind() == ErrorKind::Invalid => error,
                Err(error) => return Err(ImportError::NotBegun(error)),
            };
            let has_entities = self.client.has_entities(shards).await;
            is_empty = !has_entities.map_err(ImportError::NotBegun)?;
            if !is_empty || plan.has_deletions {
                let reason = format!("{unknown}. If the name is right, add --allow-unknown");
                return Err(ImportError::invalid(plan.line, reason));
            }
        }
        Ok(())
    }

    pub(super) async fn check_absent(
        &self,
        receiver: &RecordKey,
        line: u64,
    ) -> Result<(), ImportError> {
        let (kind, key) = kind_and_key(receiver);
        match retry(|| self.client.content(kind, &key)).await {
            Ok(content) if content.is_empty() => Ok(()),
            Ok(_) => Err(ImportError::invalid(
                line,
                "the file has messages for this key but no line for its entity, which exists. Add the line that `funk state get KIND KEY` prints, or delete the entity with --allow-delete",
            )),
            Err(error) => Err(ImportError::NotBegun(error)),
        }
    }

    async fn import(&self, key: &RecordKey, import: Import) -> Result<(), Error> {
        retry(|| self.client.send_import(key, import.clone())).await
    }

    /// An entity that cannot be read exists.
    async fn is_absent(&self, entity: &RecordKey) -> bool {
        let (kind, key) = kind_and_key(entity);
        let content = retry(|| self.client.content(kind, &key)).await;
        content.is_ok_and(|content| content.is_empty())
    }

    /// Sends the lines of one key, one after another. Returns how many of them delete an entity that does not exist.
    pub(super) async fn send(&self, lines: &[Line], plan: Option<&KeyPlan>) -> Result<u64, Error> {
        let mut absent = 0;
        for line in lines {
            // Later lines of the file replace these messages.
            if line.has_messages() && plan.and_then(|plan| plan.messages_line) > Some(line.number) {
                continue;
            }
            if line.entity.part.is_none() && line.entity.is_empty() {
                absent += u64::from(self.is_absent(&line.key).await);
            }
            let mut import = line.entity.to_import()?;
            match &mut import {
                Import::Entity(content, head) => {
                    if plan.and_then(KeyPlan::deferred_expiry_ms).is_some() {
                        head.expires_ms = None;
                        content.edit_head(|head| head.expires_ms = None);
                    }
                    if plan.is_some_and(KeyPlan::holds_jobs) {
                        head.maps
                            .insert(IMPORT_MAP.to_owned(), Collection::default());
                    }
                }
                Import::Messages(messages) => {
                    for (at, (id, ..)) in messages.iter_mut().enumerate() {
                        *id = encode(&(self.id, line.number, at));
                    }
                }
                _ => {}
            }
            for import in split(import) {
                let sent = self.import(&line.key, import).await;
                sent.map_err(|error| {
                    error.map_message(|text| format!("line {}: {text}", line.number))
                })?;
            }
        }
        Ok(absent)
    }

    /// Returns how many messages it has discarded.
    pub(super) async fn finish(
        &self,
        entity: &RecordKey,
        plan: &KeyPlan,
        has_rows: bool,
    ) -> Result<u64, Error> {
        let (kind, key) = kind_and_key(entity);
        if has_rows && plan.holds_jobs() {
            let unmark = Import::Map {
                name: IMPORT_MAP.to_owned(),
                is_first: true,
                rows: Vec::new(),
            };
            self.import(entity, unmark).await?;
        }
        if plan.has_only_messages() {
            let empty = Import::Entity(Content::default(), Head::default());
            self.import(entity, empty).await?;
        } else if let Some(expires_ms) = plan.deferred_expiry_ms().filter(|_| has_rows) {
            let content = retry(|| self.client.content(kind, &key)).await?;
            let head = Head {
                expires_ms: Some(expires_ms),
                ..content.head().clone()
            };
            self.import(entity, Import::Entity(content, head)).await?;
        }
        if !plan.replaces_messages() || mutated(Mutant::ImportKeepsMessages) {
            return Ok(0);
        }
        retry(|| self.client.discard_messages(kind, key.clone())).await
    }
}
