//! [`Map`] and [`Log`]: the collections of an entity.
//!
//! The methods belong to the collection and take the entity, because methods of [`Entity`](crate::Entity) would hide those of its state.

mod log;
mod map;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::api::kind::BoxError;
use crate::format::json::{self, Decode, Problem, Versions};
use crate::format::record::{BYTES_VERSION, State};
use crate::shell::transaction::access;
use crate::types::error::{Error, ErrorKind};
pub use log::Log;
pub use map::Map;

/// What collections are read from: an [`Entity`](crate::Entity) or a [`Snapshot`](crate::Snapshot). Sealed.
#[allow(private_bounds)]
pub trait Readable: access::Read {}

/// What collections are changed through: an [`Entity`](crate::Entity). Sealed.
#[allow(private_bounds)]
pub trait Writable: access::Write {}

type Migrate = fn(u32, Value) -> Result<Value, BoxError>;
type Revert = fn(Value) -> Result<Value, BoxError>;
type ReadRow<T> = fn(Versions<'_>, &State) -> Result<(T, bool), Error>;

/// How the values of a collection are stored.
pub(crate) struct Codec<T> {
    version: u32,
    migrate: Option<Migrate>,
    revert: Option<Revert>,
    /// Also gets the row that the value replaces, if `read` has asked for that.
    write: fn(Versions<'_>, &T, Option<&State>) -> Result<State, Error>,
    /// Also returns whether a write can do without the stored row.
    read: ReadRow<T>,
}

impl<T> Clone for Codec<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Codec<T> {}

impl<T: Serialize + DeserializeOwned> Codec<T> {
    const JSON: Self = Self {
        version: 1,
        migrate: None,
        revert: None,
        write: to_row,
        read: |versions, stored| {
            let (value, is_known) = from_json::<T, _>(stored, versions, json::decode_row)?;
            let is_migrated = stored.version != versions.current;
            Ok((
                value,
                is_migrated || (is_known && versions.revert.is_none()),
            ))
        },
    };
}

impl Codec<Bytes> {
    const BYTES: Self = Self {
        version: BYTES_VERSION,
        migrate: None,
        revert: None,
        write: |_, data, _| {
            Ok(State {
                version: BYTES_VERSION,
                data: data.clone(),
            })
        },
        read: |_, stored| Ok((stored.data.clone(), true)),
    };
}

impl<T> Codec<T> {
    const fn set_version(&mut self, version: u32, migrate: Migrate) {
        assert!(
            version != BYTES_VERSION && self.version != BYTES_VERSION,
            "versions start at 1, and bytes have none"
        );
        self.version = version;
        self.migrate = Some(migrate);
    }

    const fn set_revert(&mut self, revert: Revert) {
        assert!(
            self.version > 1,
            "`revert` follows a `version` of at least 2"
        );
        self.revert = Some(revert);
    }

    fn versions(&self) -> Versions<'_> {
        Versions {
            current: self.version,
            migrate: self.migrate.as_ref().map(|migrate| migrate as _),
            revert: self.revert.as_ref().map(|revert| revert as _),
        }
    }

    fn encode(&self, value: &T, replaced: Option<&State>) -> Result<State, Error> {
        (self.write)(self.versions(), value, replaced)
    }

    /// Also returns the row, if its replacement must keep its unknown fields or its version (rules J4 and J6).
    fn decode_for_update(&self, row: &Bytes) -> Result<(T, Option<State>), Error> {
        let stored = State::of_row(row)?;
        let (value, is_replaceable) = (self.read)(self.versions(), &stored)?;
        Ok((value, (!is_replaceable).then_some(stored)))
    }

    pub(crate) fn decode(&self, row: &Bytes) -> Result<T, Error> {
        self.decode_for_update(row).map(|(value, _)| value)
    }
}

pub(crate) fn to_json<T: Serialize + DeserializeOwned>(
    value: &T,
    version: u32,
) -> Result<State, Error> {
    to_row(Versions::only(version), value, None)
}

/// Encodes a row or a message.
pub(crate) fn to_row<T: Serialize + DeserializeOwned>(
    versions: Versions<'_>,
    value: &T,
    replaced: Option<&State>,
) -> Result<State, Error> {
    let invalid = |problem: Problem| {
        Error::invalid(format!(
            "{} cannot be stored as JSON: {problem}",
            std::any::type_name::<T>()
        ))
    };
    let replaced = replaced.filter(|row| row.version == versions.current);
    json::encode_row(value, replaced.map(|row| &*row.data))
        .and_then(|json| versions.store(value, json, replaced, json::decode_entry))
        .map_err(invalid)
}

/// Errors name the type `T`, which `decode` returns or contains.
pub(crate) fn from_json<T, R>(
    stored: &State,
    versions: Versions<'_>,
    decode: Decode<R>,
) -> Result<R, Error> {
    let json = versions.upgrade(stored.version, &stored.data);
    json.and_then(|json| decode(&json)).map_err(|problem| {
        let name = std::any::type_name::<T>();
        Error::new(
            ErrorKind::Unreadable,
            format!(
                "a stored {name}, version {}, cannot be read: {problem}",
                stored.version
            ),
        )
    })
}
