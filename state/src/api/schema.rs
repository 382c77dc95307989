//! Reads a stored state in the version of its kind.

use crate::api::kind::EntityState;
use crate::format::json::{self, Decode, Problem, Versions};
use crate::format::record::{RecordKey, State};
use crate::shell::registry::Schema;
use crate::types::error::{Error, ErrorKind};

impl Schema {
    pub(crate) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            version: 1,
            migrate: None,
            revert: None,
        }
    }

    pub(crate) fn versions(&self) -> Versions<'_> {
        Versions {
            current: self.version,
            migrate: self.migrate.as_deref(),
            revert: self.revert.as_deref(),
        }
    }

    pub(super) fn set_revert(&mut self, revert: Box<json::Revert>) {
        assert!(self.version > 1, "`revert` follows a version of at least 2");
        self.revert = Some(revert);
    }

    pub(crate) fn decode<T: EntityState>(
        &self,
        key: &RecordKey,
        state: &State,
    ) -> Result<T, Error> {
        self.decode_with(key, state, json::decode)
    }

    pub(crate) fn decode_with<T>(
        &self,
        key: &RecordKey,
        state: &State,
        decode: Decode<T>,
    ) -> Result<T, Error> {
        self.read(state.version, &state.data, decode)
            .map_err(|problem| {
                let what = format!("{key}, version {}, cannot be read", state.version);
                tracing::warn!("{what}: {problem:#}");
                Error::new(ErrorKind::Unreadable, format!("{what}: {problem}"))
            })
    }

    pub(super) fn read<T>(
        &self,
        version: u32,
        data: &[u8],
        decode: Decode<T>,
    ) -> Result<T, Problem> {
        decode(&self.versions().upgrade(version, data)?)
    }
}
