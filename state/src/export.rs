//! Entities as lines of JSON, for inspection and repair.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use funk::{Request, ShardId};
use futures_util::stream::{self, Stream, TryStreamExt};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::client::EntityClient;
use crate::error::{Error, ErrorKind};
use crate::record::{BYTES_VERSION, Content, State, Timer};
use crate::wire::{Call, FailingTimers, Page};

const TIMEOUT: Duration = Duration::from_secs(15);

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
    /// Why its record cannot be read. Such a line cannot be imported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl Exported {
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

    pub(crate) fn key_bytes(&self) -> Option<Bytes> {
        match (&self.key, &self.key_hex) {
            (Some(key), None) => Some(key.clone().into()),
            (None, Some(hex)) if hex.bytes().all(|digit| digit.is_ascii_hexdigit()) => {
                let byte = |at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
                (0..hex.len()).step_by(2).map(byte).collect()
            }
            _ => None,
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
        Ok(Content {
            state: self.stored_state()?,
            timers: self
                .timers
                .iter()
                .map(|(name, due_ms)| (name.clone(), timer(*due_ms)))
                .collect(),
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
    /// Reads one entity. Returns `None` if it has neither state nor timers.
    ///
    /// # Errors
    ///
    /// If the owner has neither the kind nor the entity, the record is corrupt, or the store is unavailable.
    pub async fn get(&self, kind: &str, key: impl Into<Bytes>) -> Result<Option<Exported>, Error> {
        let key = key.into();
        let request = || Request::key(key.clone(), Call::Get(kind.to_owned()).encode());
        let content: Content = decode(&self.send(request, TIMEOUT).await?)?;
        Ok((!content.is_empty()).then(|| Exported::new(kind, &key, Ok(content))))
    }

    /// Replaces the state and timers of an entity. One that has neither is deleted, even if the program no longer has its kind.
    ///
    /// # Errors
    ///
    /// If the owner has no such kind or cannot read the state, a limit is exceeded, or the store is unavailable.
    pub async fn import(&self, entity: &Exported) -> Result<(), Error> {
        let key = entity
            .key_bytes()
            .ok_or_else(|| Error::invalid("an entity needs either `key` or a valid `key_hex`"))?;
        let call = Call::Put(entity.kind.clone(), entity.content()?);
        self.send(|| Request::key(key.clone(), call.encode()), TIMEOUT)
            .await
            .map(drop)
    }

    /// Lists the failing timers of a shard. Its owner reads all its entities for that.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    pub async fn failing_timers(&self, shard: ShardId) -> Result<Vec<FailingTimer>, Error> {
        let (mut timers, mut next) = (Vec::new(), Some(Bytes::new()));
        while let Some(after) = next {
            let request = || Request::shard(shard, Call::FailingTimers(after.clone()).encode());
            let page: FailingTimers = decode(&self.send(request, TIMEOUT).await?)?;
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
    pub fn export(
        &self,
        shard: ShardId,
    ) -> impl Stream<Item = Result<Exported, Error>> + Send + '_ {
        let pages = stream::try_unfold(Some(Bytes::new()), move |after| async move {
            let Some(after) = after else {
                return Ok::<_, Error>(None);
            };
            let page: Page = decode(
                &self
                    .send(
                        || Request::shard(shard, Call::Page(after.clone()).encode()),
                        TIMEOUT,
                    )
                    .await?,
            )?;
            let entities = page.entities.into_iter().filter_map(|(key, content)| {
                let (kind, key) = key.as_entity()?;
                Some(Ok(Exported::new(kind, &key, content)))
            });
            Ok(Some((stream::iter(entities), page.next)))
        });
        pages.try_flatten()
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
