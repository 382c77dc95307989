//! Changes as JSON, and values as the program's types.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::format::record::{Content, State};
use crate::operator::export::Exported;
use crate::types::error::{Error, ErrorKind};
use crate::types::feed::position::Position;
use crate::types::feed::{Change, Event, Value};

#[derive(Serialize)]
struct Line<'a> {
    time_ms: u64,
    #[serde(rename = "type")]
    event: &'static str,
    /// The kind, the key and the value, as in an export.
    #[serde(flatten)]
    entity: Exported,
    #[serde(flatten)]
    details: serde_json::Value,
    position: &'a Position,
}

impl Event {
    /// The `type` in JSON, such as `value` or `map-cleared`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Value(_) => "value",
            Self::Row { .. } => "row",
            Self::Entry { .. } => "entry",
            Self::MapCleared { .. } => "map-cleared",
            Self::LogCleared { .. } => "log-cleared",
            Self::LogTrimmed { .. } => "log-trimmed",
            Self::Deleted => "deleted",
            Self::Expired => "expired",
        }
    }

    fn details(&self) -> serde_json::Value {
        use serde_json::json;
        match self {
            Self::Row { map, item, .. } => match str::from_utf8(item) {
                Ok(item) => json!({"map": map, "item": item}),
                Err(_) => {
                    json!({"map": map, "item_hex": Exported::new("", item, Ok(Content::default())).key_hex})
                }
            },
            Self::Entry { log, index, .. } => json!({"log": log, "index": index}),
            Self::MapCleared { map } => json!({"map": map}),
            Self::LogCleared { log } => json!({"log": log}),
            Self::LogTrimmed { log, first } => json!({"log": log, "index": first}),
            Self::Value(_) | Self::Deleted | Self::Expired => json!({}),
        }
    }
}

impl Change {
    /// Returns the line that `funk state changes --json` prints.
    pub fn to_json(&self) -> String {
        let state = self.event.value().map(|value| State {
            version: value.version,
            data: value.data.clone(),
        });
        let line = Line {
            time_ms: self.time_ms,
            event: self.event.name(),
            entity: Exported::new(
                &self.kind,
                &self.key,
                Ok(Content {
                    state,
                    ..Content::default()
                }),
            ),
            details: self.event.details(),
            position: &self.position,
        };
        serde_json::to_string(&line).expect("all keys are strings")
    }
}

impl Value {
    /// Decodes the JSON as it is stored. [`Kind::read`](crate::Kind::read) also migrates an entity's value of an older version.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unreadable`] if it is not of this type.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, Error> {
        // Serde's message may quote the value, and this error is logged.
        let unreadable = |error: serde_json::Error| {
            format!(
                "the value is no {}, at byte {}",
                std::any::type_name::<T>(),
                error.column()
            )
        };
        serde_json::from_slice(&self.data)
            .map_err(|error| Error::new(ErrorKind::Unreadable, unreadable(error)))
    }
}
