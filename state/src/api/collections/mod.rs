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
use crate::format::json;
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

/// How the values of a collection are stored.
pub(crate) struct Codec<T> {
    version: u32,
    migrate: Option<Migrate>,
    write: fn(&T, u32) -> Result<State, Error>,
    read: fn(&Self, State) -> Result<T, Error>,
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
        write: to_json,
        read: |codec, stored| from_json(&stored, codec.version, codec.migrate),
    };
}

impl Codec<Bytes> {
    const BYTES: Self = Self {
        version: BYTES_VERSION,
        migrate: None,
        write: |data, version| {
            Ok(State {
                version,
                data: data.clone(),
            })
        },
        read: |_, stored| Ok(stored.data),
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

    fn encode(&self, value: &T) -> Result<State, Error> {
        (self.write)(value, self.version)
    }

    pub(crate) fn decode(&self, row: &Bytes) -> Result<T, Error> {
        (self.read)(self, State::of_row(row)?)
    }
}

pub(crate) fn to_json<T: Serialize + DeserializeOwned>(
    value: &T,
    version: u32,
) -> Result<State, Error> {
    let invalid = |problem| {
        Error::invalid(format!(
            "{} cannot be stored as JSON: {problem}",
            std::any::type_name::<T>()
        ))
    };
    Ok(State {
        version,
        data: json::encode_plain(value).map_err(invalid)?.into(),
    })
}

pub(crate) fn from_json<T: DeserializeOwned>(
    stored: &State,
    version: u32,
    migrate: Option<impl Fn(u32, Value) -> Result<Value, BoxError>>,
) -> Result<T, Error> {
    let value = match migrate {
        _ if stored.version == BYTES_VERSION => Err(json::Reason::Bytes.into()),
        _ if stored.version == version => json::decode_plain(&stored.data),
        Some(migrate) if stored.version < version => {
            json::convert(&stored.data, |old| migrate(stored.version, old))
                .and_then(|new| json::decode_plain(&new))
        }
        _ => Err(json::Reason::Newer(version).into()),
    };
    value.map_err(|problem| {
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
