//! How a rejected message is kept, and how its sender is told (rule E29).

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};

use crate::format::head::StoredMessage;
use crate::format::record::{Content, RecordKey, State};

/// The receiver's map with its rejected messages. No program behind the proxy can name it.
pub(crate) const MAP: &str = "funk rejected";
/// The name of the message that holds a [`Notice`].
pub(crate) const NOTICE: &str = "funk.rejected";
/// In the name of a stored message, it precedes the sender that is to be told. So exports and backups keep that.
const SENDER: &str = " notify=";

/// The two rows of a rejected message: its body, which may fill a row, and its [`Rejection`] as JSON.
pub(crate) fn rows(id: u64) -> [String; 2] {
    ["body", "reason"].map(|part| format!("{id:020}/{part}"))
}

/// The inverse of [`rows`].
pub(crate) fn id_of(item: &[u8]) -> Option<u64> {
    str::from_utf8(item).ok()?.split_once('/')?.0.parse().ok()
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Rejection {
    /// The name under which the message was stored.
    pub(crate) message: String,
    pub(crate) status: Option<u16>,
    pub(crate) reason: String,
    pub(crate) rejected_ms: u64,
}

impl Rejection {
    /// The id and the rejection in a row of [`MAP`], unless that row is a body or is corrupt.
    pub(crate) fn of_row(item: &[u8], row: &State) -> Option<(u64, Self)> {
        let id = id_of(item).filter(|id| rows(*id)[1].as_bytes() == item)?;
        Some((id, serde_json::from_slice(&row.data).ok()?))
    }

    /// Whether the sender has got the message back.
    pub(crate) fn is_handled(&self) -> bool {
        self.message.contains(SENDER)
    }
}

/// Tells a sender of a rejection. Encoded by position.
#[derive(Serialize, Deserialize)]
pub(crate) struct Notice {
    pub(crate) receiver: RecordKey,
    pub(crate) status: Option<u16>,
    pub(crate) reason: String,
    pub(crate) message: StoredMessage,
}

/// The type in the name of a stored message.
pub(crate) fn type_of(name: &str) -> &str {
    name.rsplit_once(SENDER).map_or(name, |(name, _)| name)
}

impl StoredMessage {
    pub(crate) fn set_sender(&mut self, sender: &RecordKey) {
        self.name += SENDER;
        BASE64_STANDARD.encode_string(&sender.0, &mut self.name);
    }

    /// The entity that is to be told of a rejection.
    pub(crate) fn sender(&self) -> Option<RecordKey> {
        let (_, encoded) = self.name.rsplit_once(SENDER)?;
        let sender = RecordKey(BASE64_STANDARD.decode(encoded).ok()?.into());
        let (kind, key) = sender.as_entity()?;
        RecordKey::checked(kind, &key).ok()
    }
}

impl Content {
    /// Whether it holds anything of the program's. A rejection neither creates an entity, nor keeps one from being deleted.
    pub(crate) fn exists(&self) -> bool {
        if self.state.is_some() || !self.head().maps.contains_key(MAP) {
            return !self.is_empty();
        }
        let mut own = self.clone();
        own.edit_head(|head| {
            head.maps.remove(MAP);
            head.unhandled = None;
        });
        !own.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_of_a_rejection() {
        let entity = RecordKey::entity("k", b"a").unwrap();
        let mut message = StoredMessage::decode(b"\x01M\x03\x02{}").unwrap();
        message.set_sender(&entity);
        assert_eq!(
            (type_of(&message.name), message.sender()),
            ("M", Some(entity.clone()))
        );
        let (status, reason) = (Some(409), "no".to_owned());
        let rejection = Rejection {
            message: message.name.clone(),
            status,
            reason: reason.clone(),
            rejected_ms: 5,
        };
        assert_eq!(
            serde_json::to_string(&rejection).unwrap(),
            r#"{"message":"M notify=AAFrYQ==","status":409,"reason":"no","rejected_ms":5}"#
        );
        assert_eq!(
            postcard::to_stdvec(&Notice {
                receiver: entity,
                status,
                reason,
                message
            })
            .unwrap(),
            b"\x04\0\x01ka\x01\x99\x03\x02no\x11M notify=AAFrYQ==\x03\x02{}"
        );
        let head = crate::format::head::Head {
            unhandled: Some(7),
            ..Default::default()
        };
        assert_eq!(head.encode(), b"\0\0\0\0\x16\x02\x01\x07");
        assert_eq!(
            Vec::from_iter(head.note_rows("k", b"a")),
            [(
                b"\x09\0\x08rejected\0\xff\x01k\0\x01a"[..].into(),
                b"\x07"[..].into()
            )]
        );
        assert_eq!(
            rows(7),
            ["00000000000000000007/body", "00000000000000000007/reason"]
        );
    }
}
