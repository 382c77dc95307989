//! Entities as lines of JSON, for inspection and repair.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use funk::runtime::Environment;
use funk::{Request, ShardId};
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::api::client::EntityClient;
use crate::format::head::{Collection, Head, Terms};
use crate::format::index::{EXPLICIT, LISTING};
use crate::format::record::{BYTES_VERSION, Content, RecordKey, State, Timer};
use crate::format::steps::{job_of, map_of};
use crate::mutants::{Mutant, mutated};
use crate::operator::import::check_expiry;
use crate::operator::parts::{Address, ExportedPart};
use crate::operator::repeats::ExportedRepeat;
use crate::types::error::{Error, ErrorKind};
use crate::types::ids::{CollectionId, JobId};
use crate::wire::version_8::WITH_SECTIONS;
use crate::wire::{Call, FailingTimers, Import, Inspect, Page, encode};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);

/// One entity, whatever its type. As JSON it is a line of `funk state export`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Exported {
    /// The name of its kind.
    pub kind: String,
    /// Its key, if that is UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Any other key, in hexadecimal digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_hex: Option<String>,
    /// The version of its state. An entity that has only timers, or holds bytes, has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u32>,
    /// Its state. With a version, `None` stands for `null`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<Box<RawValue>>,
    /// In place of `state`, the bytes that a program behind `funk proxy` has stored, if they are UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// Any other bytes, in Base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base64: Option<String>,
    /// When each timer is due, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub timers: BTreeMap<String, u64>,
    /// How some of these timers repeat.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub repeats: BTreeMap<String, ExportedRepeat>,
    /// When it expires, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
    /// Its terms in each index whose terms the program sets one by one. Those of declared indexes are derived again after an import.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub indexes: BTreeMap<String, Vec<ExportedTerm>>,
    /// The number of rows of each map. An import keeps the maps and logs that the line names, and deletes the others.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub maps: BTreeMap<String, u64>,
    /// The indexes of each log's entries.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub logs: BTreeMap<String, std::ops::Range<u64>>,
    /// The names of its jobs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<String>,
    /// How many messages wait for it. An import of a file keeps them if the line has this field and the file has no others for the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub messages: Option<u64>,
    /// The [revision](EntityClient::revision) that the entity had. An import refuses the key if it has changed since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<String>,
    /// In a further line for the entity, and in place of all its content: some of its rows or messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part: Option<ExportedPart>,
    /// Why its record cannot be read. Such a line cannot be imported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// A term in a line of an export.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
#[non_exhaustive]
pub enum ExportedTerm {
    /// One that is UTF-8.
    Text(String),
    /// Any other.
    Bytes {
        /// Its bytes, in Base64.
        base64: String,
    },
}

impl ExportedTerm {
    fn new(term: &Bytes) -> Self {
        match str::from_utf8(term) {
            Ok(text) => Self::Text(text.to_owned()),
            Err(_) => Self::Bytes {
                base64: BASE64_STANDARD.encode(term),
            },
        }
    }

    fn bytes(&self) -> Result<Bytes, Error> {
        match self {
            Self::Text(text) => Ok(text.clone().into()),
            Self::Bytes { base64 } => {
                BASE64_STANDARD
                    .decode(base64)
                    .map(Bytes::from)
                    .map_err(|error| {
                        Error::invalid(format!("the `base64` of a term cannot be read: {error}"))
                    })
            }
        }
    }
}

impl Exported {
    fn terms(&self) -> Result<BTreeMap<String, Terms>, Error> {
        let (mut indexes, version) = (BTreeMap::new(), EXPLICIT);
        for (name, terms) in self.indexes.iter().filter(|(_, terms)| !terms.is_empty()) {
            let terms = terms
                .iter()
                .map(ExportedTerm::bytes)
                .collect::<Result<_, _>>()?;
            indexes.insert(name.clone(), Terms::new(version, terms));
        }
        Ok(indexes)
    }

    /// Whether the line has only a kind and a key, so that importing it deletes its entity.
    pub fn is_empty(&self) -> bool {
        self.part.is_none() && self.content().is_ok_and(|content| content.is_empty())
    }

    pub(crate) fn new(kind: &str, key: &[u8], content: Result<Content, String>) -> Self {
        let mut exported = Self {
            kind: kind.to_owned(),
            key: str::from_utf8(key).ok().map(str::to_owned),
            ..Self::default()
        };
        if exported.key.is_none() {
            let hex = exported.key_hex.insert(String::new());
            key.iter()
                .for_each(|byte| write!(hex, "{byte:02x}").expect("a string takes anything"));
        }
        let filled = content.and_then(|content| {
            let head = content.head().clone();
            let explicit = head
                .indexes
                .iter()
                .filter(|(_, own)| own.version == EXPLICIT);
            exported.indexes = explicit
                .map(|(name, own)| {
                    (
                        name.clone(),
                        own.terms.iter().map(ExportedTerm::new).collect(),
                    )
                })
                .collect();
            exported.maps = head
                .maps
                .into_iter()
                .map(|(name, map)| (name, map.len()))
                .collect();
            exported.logs = head
                .logs
                .into_iter()
                .map(|(name, log)| (name, log.first..log.next))
                .collect();
            (exported.jobs, exported.expires) = (head.jobs.into_keys().collect(), head.expires_ms);
            for (name, repetition) in head.repeats {
                let repeat = ExportedRepeat::new(repetition, content.timers.get(&name));
                exported.repeats.insert(name, repeat);
            }
            exported.timers = content
                .timers
                .into_iter()
                .map(|(name, timer)| (name, timer.due_ms))
                .collect();
            let Some(State { version, data }) = content.state else {
                return Ok(());
            };
            if version != BYTES_VERSION {
                exported.version = Some(version);
                // Line breaks can only be white space, and would split the line.
                let json = str::from_utf8(&data).map_err(|error| error.to_string())?;
                let state = RawValue::from_string(json.replace(['\n', '\r'], " "));
                exported.state = Some(state.map_err(|error| error.to_string())?);
            } else if let Ok(text) = str::from_utf8(&data) {
                exported.text = Some(text.to_owned());
            } else {
                exported.base64 = Some(BASE64_STANDARD.encode(&data));
            }
            Ok(())
        });
        Self {
            error: filled.err(),
            ..exported
        }
    }

    /// The key, from `key` or `key_hex`. `None` unless exactly one of them is there and valid.
    #[must_use]
    pub fn key_bytes(&self) -> Option<Bytes> {
        match (&self.key, &self.key_hex) {
            (Some(key), None) => Some(key.clone().into()),
            (None, Some(hex)) if hex.bytes().all(|digit| digit.is_ascii_hexdigit()) => {
                let byte = |at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
                (0..hex.len()).step_by(2).map(byte).collect()
            }
            _ => None,
        }
    }

    pub(crate) fn record_key(&self) -> Result<RecordKey, Error> {
        let missing = || Error::invalid("an entity needs either `key` or a valid `key_hex`");
        RecordKey::checked(&self.kind, &self.key_bytes().ok_or_else(missing)?)
    }

    pub(crate) fn to_import(&self) -> Result<Import, Error> {
        let content = self.content()?;
        match &self.part {
            None => {
                let head = content.head().clone();
                Ok(Import::Entity(content, head))
            }
            Some(part) if content.is_empty() => part.import(),
            Some(_) => Err(Error::invalid(
                "a line with a `part` has only a kind and a key beside it",
            )),
        }
    }

    fn stored_state(&self) -> Result<Option<State>, Error> {
        let (version, data) = match (self.version, &self.text, &self.base64) {
            (None, None, None) => return Ok(None),
            (Some(version), None, None) if version != BYTES_VERSION => {
                let json = self.state.as_ref().map_or("null", |state| state.get());
                (version, json.to_owned().into())
            }
            (None, Some(text), None) => (BYTES_VERSION, text.clone().into()),
            (None, None, Some(base64)) => {
                let invalid = |error| Error::invalid(format!("`base64` cannot be read: {error}"));
                let bytes = BASE64_STANDARD.decode(base64).map_err(invalid)?;
                (BYTES_VERSION, bytes.into())
            }
            _ => {
                return Err(Error::invalid(
                    "an entity has only one of `text`, `base64`, and `state` with a `version` of at least 1",
                ));
            }
        };
        Ok(Some(State { version, data }))
    }

    pub(crate) fn content(&self) -> Result<Content, Error> {
        if self.error.is_some() || (self.state.is_some() && self.version.is_none()) {
            return Err(Error::invalid(
                "an entity with an `error`, or with a `state` but no `version`, cannot be imported",
            ));
        }
        let timer = |due_ms: u64| Timer {
            due_ms: crate::later(due_ms, Duration::ZERO),
            failures: 0,
        };
        let named = |name: &String, first, next| {
            (
                name.clone(),
                Collection {
                    id: CollectionId(0),
                    first,
                    next,
                },
            )
        };
        let repeats = self.repeats.iter().map(|(name, repeat)| {
            let repetition = repeat.import(name, self.timers.get(name).copied());
            repetition.map(|repetition| (name.clone(), repetition))
        });
        let head = Head {
            indexes: self.terms()?,
            maps: self
                .maps
                .iter()
                .map(|(name, rows)| named(name, 0, *rows))
                .collect(),
            logs: self
                .logs
                .iter()
                .map(|(name, log)| named(name, log.start, log.end))
                .collect(),
            jobs: self
                .jobs
                .iter()
                .map(|name| (name.clone(), JobId(0)))
                .collect(),
            expires_ms: self.expires.map(|ms| crate::later(ms, Duration::ZERO)),
            repeats: repeats.collect::<Result<_, _>>()?,
            ..Head::default()
        };
        Ok(Content {
            state: self.stored_state()?,
            timers: self
                .timers
                .iter()
                .map(|(name, due_ms)| (name.clone(), timer(*due_ms)))
                .collect(),
            head: (head != Head::default()).then(|| head.into()),
        })
    }
}

/// A timer whose last attempt has failed. As JSON it is a line of `funk state timers --json`.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct FailingTimer {
    /// The kind and the key of its entity, without the content.
    #[serde(flatten)]
    pub entity: Exported,
    /// Its name.
    pub timer: String,
    /// How many attempts have failed in a row.
    pub failures: u32,
    /// When it is retried, in milliseconds since 1970.
    pub retry_ms: u64,
    /// Why it has failed. Only the node that made the attempt knows that, and only for its last 4,096 failures.
    pub last_error: Option<String>,
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    postcard::from_bytes(bytes)
        .map_err(|_| Error::new(ErrorKind::Unreadable, "the owner's response cannot be read"))
}

/// These work on entities of any type, without their handlers. Each may be cancelled and repeated.
///
/// A [`Client`](funk::Client) needs an operator's certificate for them. Without one they fail with [`ErrorKind::Invalid`].
impl EntityClient {
    /// Reads one entity, without its [rows](Self::export_rows). Returns `None` if it holds nothing.
    ///
    /// To edit and import it while the program runs, give it a [`revision`](Self::revision).
    ///
    /// # Errors
    ///
    /// If the owner has neither the kind nor the entity, the record is corrupt, or the store is unavailable.
    pub async fn get(&self, kind: &str, key: impl Into<Bytes>) -> Result<Option<Exported>, Error> {
        let key = key.into();
        let content = self.content(kind, &key).await?;
        Ok((!content.is_empty()).then(|| Exported::new(kind, &key, Ok(content))))
    }

    /// For `funk dev`: each index of an entity, with its terms, or with the reason why it leaves the entity out.
    #[doc(hidden)]
    pub async fn preview_terms(
        &self,
        kind: &str,
        key: Bytes,
    ) -> Result<Vec<(String, Vec<ExportedTerm>, Option<String>)>, Error> {
        let indexes = self.content(kind, &key).await?.head().indexes.clone();
        let named = indexes.into_iter().filter(|(name, _)| name != LISTING);
        Ok(named
            .map(|(name, own)| {
                (
                    name,
                    own.terms.iter().map(ExportedTerm::new).collect(),
                    own.failure,
                )
            })
            .collect())
    }

    pub(crate) async fn content(&self, kind: &str, key: &Bytes) -> Result<Content, Error> {
        let address = |body| Request::key(key.clone(), body);
        let (content, mut heads) = self
            .read_with_heads(address, Call::Get(kind.to_owned()))
            .await?;
        Ok(Content {
            head: heads.pop().flatten().map(Into::into),
            ..content
        })
    }

    /// Sends a `Get` or a `Page`, and returns the response with the head of each entity.
    async fn read_with_heads<T: DeserializeOwned>(
        &self,
        address: impl Fn(Bytes) -> Request + Sync,
        call: Call<'_>,
    ) -> Result<(T, Vec<Option<Head>>), Error> {
        let body = encode(&(call, WITH_SECTIONS));
        let bytes = self.read_from_owner(|| address(body.clone())).await?;
        let (response, heads): (T, Vec<Option<Bytes>>) = decode(&bytes)?;
        let heads = heads
            .iter()
            .map(|head| head.as_deref().map(Head::decode).transpose());
        let heads = heads.collect::<Result<_, _>>();
        Ok((
            response,
            heads.map_err(|reason| Error::new(ErrorKind::Unreadable, reason))?,
        ))
    }

    /// Replaces an entity, or adds a [part](Exported::part) to it: import its lines one after another. An [empty](Exported::is_empty) line
    /// deletes it, even if the program no longer has its kind. Its jobs start again.
    ///
    /// Waiting messages stay, and those of a line are added once within ten minutes. `funk state import` replaces them.
    ///
    /// # Errors
    ///
    /// If the owner has no such kind or cannot read the state, a limit is exceeded, or the store is unavailable. With
    /// [`ErrorKind::Invalid`] also if the line has a [revision](Exported::revision), and the entity has changed since. Likewise if the
    /// line has the stored steps of a job, or names steps that the entity lacks. Only `funk state import` can hold a job until it has them.
    pub async fn import(&self, entity: &Exported) -> Result<(), Error> {
        check_expiry(
            entity.expires,
            Environment::current().wall_nanos() / 1_000_000,
        )?;
        if let Some(revision) = &entity.revision {
            return self.import_revised(entity, revision).await;
        }
        let (key, import) = (entity.record_key()?, entity.to_import()?);
        if self.separates_steps(&key, &import).await? && !mutated(Mutant::LineStartsJobEarly) {
            return Err(Error::invalid(format!(
                "{key} has a job with stored steps, which would start without them; import its lines with `funk state import FILE`"
            )));
        }
        self.send_import(&key, import).await
    }

    /// Whether a job would run without all its steps if this line were imported alone (rule W28).
    async fn separates_steps(&self, entity: &RecordKey, import: &Import) -> Result<bool, Error> {
        let named = match import {
            Import::Map { name, .. } => return Ok(job_of(name).is_some()),
            Import::Entity(_, named) => named,
            _ => return Ok(false),
        };
        let maps = named.jobs.keys().map(|job| map_of(job));
        let maps = Vec::from_iter(maps.filter(|map| named.maps.contains_key(map)));
        if maps.is_empty() {
            return Ok(false);
        }
        let (kind, key) = entity.as_entity().unwrap_or_default();
        let present = self.content(kind, &key).await?;
        Ok(maps
            .iter()
            .any(|map| !present.head().maps.contains_key(map)))
    }

    pub(crate) async fn send_import(
        &self,
        entity: &RecordKey,
        import: Import,
    ) -> Result<(), Error> {
        let (kind, key) = entity.as_entity().unwrap_or_default();
        let call = match import {
            // Only this call needs neither a store with rows, nor the kind for a deletion.
            Import::Entity(content, head) if head == Head::default() => {
                Call::Put(kind.to_owned(), content)
            }
            Import::Entity(content, head) => Call::Inspect(Inspect::ImportEntity(
                kind.to_owned(),
                content,
                head.encode().into(),
            )),
            import => Call::Inspect(Inspect::Import(kind.to_owned(), import)),
        };
        self.send(|| Request::key(key.clone(), call.encode()), TIMEOUT)
            .await
            .map(drop)
    }

    /// Lists the failing timers of a shard. Its owner reads all its entities for that.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    #[doc(hidden)]
    pub async fn failing_timers(&self, shard: ShardId) -> Result<Vec<FailingTimer>, Error> {
        let (mut timers, mut next) = (Vec::new(), Some(Bytes::new()));
        while let Some(after) = next {
            let request = || Request::shard(shard, Call::FailingTimers(after.clone()).encode());
            let page: FailingTimers = decode(&self.read_from_owner(request).await?)?;
            timers.extend(page.0.into_iter().filter_map(
                |(key, timer, Timer { due_ms, failures }, last_error)| {
                    let (kind, key) = key.as_entity()?;
                    let entity = Exported::new(kind, &key, Ok(Content::default()));
                    Some(FailingTimer {
                        entity,
                        timer,
                        failures,
                        retry_ms: due_ms,
                        last_error,
                    })
                },
            ));
            next = page.1;
        }
        Ok(timers)
    }

    /// Reads all entities of a shard, ordered by kind and key. It is no snapshot of a shard that is being changed.
    ///
    /// Each is followed by the [parts](Exported::part) of its collections. The messages that wait in the shard come last.
    pub fn export(
        &self,
        shard: ShardId,
    ) -> impl Stream<Item = Result<Exported, Error>> + Send + '_ {
        self.lines(shard, true)
    }

    /// The same without the parts.
    #[doc(hidden)]
    pub fn list(&self, shard: ShardId) -> impl Stream<Item = Result<Exported, Error>> + Send + '_ {
        self.lines(shard, false)
    }

    fn lines(
        &self,
        shard: ShardId,
        has_parts: bool,
    ) -> impl Stream<Item = Result<Exported, Error>> + Send + '_ {
        let pages = stream::try_unfold(Some(Bytes::new()), move |after| async move {
            let Some(after) = after else {
                return Ok::<_, Error>(None);
            };
            let address = |body| Request::shard(shard, body);
            let (page, heads): (Page, _) = self.read_with_heads(address, Call::Page(after)).await?;
            let messages = (has_parts && page.next.is_none())
                .then(|| self.messages(Address::Shard(shard), None).boxed());
            let (mut heads, mut lines) = (heads.into_iter(), Vec::new());
            for (record, content) in page.entities {
                let head = heads.next().flatten().map(Into::into);
                let content = content.map(|content| Content { head, ..content });
                lines.push(match content {
                    Ok(content) if has_parts => {
                        let whole = self.with_parts(record, content);
                        stream::once(whole).try_flatten().boxed()
                    }
                    content => {
                        let line = record
                            .as_entity()
                            .map(|(kind, key)| Ok(Exported::new(kind, &key, content)));
                        stream::iter(line).boxed()
                    }
                });
            }
            lines.extend(messages);
            Ok(Some((stream::iter(lines).flatten(), page.next)))
        });
        let mut seen = BTreeSet::new();
        pages.try_flatten().map_ok(move |mut line: Exported| {
            let is_new = has_parts && line.record_key().is_ok_and(|key| seen.insert(key));
            // Only messages can lack a line before them.
            if let Some(part) = line.part.as_mut().filter(|_| is_new) {
                part.mark_without_entity();
            }
            line
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A handler's state has line breaks if it keeps a request's body as a `RawValue`.
    #[test]
    fn an_entity_is_exported_as_one_line() {
        let content = Content {
            state: Some(State {
                version: 1,
                data: "[1,\r\n2]".into(),
            }),
            ..Content::default()
        };
        let line = serde_json::to_string(&Exported::new("a", b"k", Ok(content))).unwrap();
        assert_eq!(
            line,
            r#"{"kind":"a","key":"k","version":1,"state":[1,  2]}"#
        );
    }
}
