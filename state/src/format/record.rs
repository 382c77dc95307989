//! What the store holds for a key: format 1 of `docs/internals/entities.md`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::format::head::Head;
use crate::format::index;
use crate::format::key_type::KeyType;
use crate::format::periods::StoredReceipt;
use crate::types::error::{Error, ErrorKind};
use crate::types::limits::{
    MAX_KEY_BYTES, MAX_KIND_BYTES, MAX_RECEIPTS, MAX_REPLIES_BYTES, MAX_STATE_BYTES,
    MAX_TIMER_NAME_BYTES, MAX_TIMERS,
};

/// Recorded replies of at most this size are not worth a write of their own to remove them.
const SMALL_REPLIES_BYTES: usize = 1 << 10;
/// A reply of at most this size costs about as much as its receipt, and is always kept with it.
pub(crate) const TINY_REPLY_BYTES: usize = 256;
/// An upper bound of the encoded size of a record with one receipt, without its reply.
const RECEIPT_BYTES: usize = 64;
/// The version of a state that is not JSON.
pub(crate) const BYTES_VERSION: u32 = 0;
/// The default kind of `funk proxy --state`.
pub(crate) const PROXY_KIND: &str = "proxy";
/// Whether this process is a proxy whose keys may be credentials, such as session cookies.
pub(crate) static ARE_KEYS_SECRET: AtomicBool = AtomicBool::new(false);
const FORMAT: u8 = 1;
/// After a record of format 1: its [`Head`] follows.
const WITH_HEAD: u8 = 1;
/// The same for a record that has only its state. The rest has a key of its own.
const SPLIT: u8 = 2;
/// A record with a head and a larger state is split, so that changes of its rows do not write the state again.
const MAX_UNSPLIT_BYTES: usize = 1 << 10;

/// How much of a stored value counts against the budget for replies (rule E12).
pub(crate) fn budgeted_bytes(key: &[u8], value: &[u8]) -> usize {
    match KeyType::of(key) {
        Some(KeyType::Reply) => value.len(),
        Some(KeyType::IdempotencyKey) if value.len() > RECEIPT_BYTES + TINY_REPLY_BYTES => {
            value.len() - RECEIPT_BYTES
        }
        Some(KeyType::Period) => StoredReceipt::in_row(key, value)
            .map_or(0, |receipt| budgeted_bytes(receipt.key, receipt.record)),
        _ => 0,
    }
}

/// The shard of a stored key in a cluster with so many shards, for a restore. `None` if no backup can have the key.
pub(crate) fn shard_of(key: &[u8], shards: u32) -> Option<funk::ShardId> {
    use KeyType::*;
    let suffix = match KeyType::of(key)? {
        Entity => 0,
        IdempotencyKey => usize::from(*key.last()?) + 1,
        Reply => size_of::<u64>() + size_of::<u32>(),
        Period => return None,
        Term | Mark | Catalog | Limit => return Some(index::SHARD),
        Rest | Arrival | Inbox | Job | Waiting | Row | Garbage => {
            return crate::format::keys::shard_of(key, shards);
        }
    };
    let key = key.get(2 + usize::from(*key.get(1)?)..key.len().checked_sub(suffix)?)?;
    Some(funk::key::shard_of(key, shards))
}

/// The key of a record in the store.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct RecordKey(pub(crate) Bytes);

impl RecordKey {
    /// `kind` is the name of a registered kind, or has been checked like one.
    pub(crate) fn entity(kind: &str, key: &[u8]) -> Result<Self, Error> {
        Error::check_size("the key's length in bytes", key.len(), MAX_KEY_BYTES)?;
        Ok(Self(
            [
                &[KeyType::Entity as u8, kind.len() as u8],
                kind.as_bytes(),
                key,
            ]
            .concat()
            .into(),
        ))
    }

    /// The same for a kind that an operator has named.
    pub(crate) fn checked(kind: &str, key: &[u8]) -> Result<Self, Error> {
        let what = "the length of the kind's name in bytes";
        Error::check_size(what, kind.len(), MAX_KIND_BYTES)?;
        Self::entity(kind, key)
    }

    /// The record that holds the receipt for an idempotency key of this entity.
    pub(crate) fn with_idempotency_key(&self, key: &[u8]) -> Self {
        Self(
            [
                &[KeyType::IdempotencyKey as u8],
                &self.0[1..],
                key,
                &[key.len() as u8],
            ]
            .concat()
            .into(),
        )
    }

    /// The record that holds a large reply of this entity to the latest call of a caller's slot.
    pub(crate) fn with_reply_to(&self, call: CallId) -> Self {
        let (caller, slot) = (call.caller.to_be_bytes(), call.slot.to_be_bytes());
        Self(
            [&[KeyType::Reply as u8], &self.0[1..], &caller, &slot]
                .concat()
                .into(),
        )
    }

    /// The entity whose receipt or reply this record holds.
    pub(crate) fn receipt_owner(&self) -> Option<Self> {
        let suffix = match self.key_type()? {
            KeyType::IdempotencyKey => usize::from(*self.0.last()?) + 1,
            KeyType::Reply => size_of::<u64>() + size_of::<u32>(),
            _ => return None,
        };
        let name = self.0.get(1..self.0.len().checked_sub(suffix)?)?;
        Some(Self([&[KeyType::Entity as u8], name].concat().into()))
    }

    /// Kind and key, if this is an entity.
    pub(crate) fn as_entity(&self) -> Option<(&str, Bytes)> {
        let kind = self.entity_kind()?;
        Some((kind, self.0.slice(2 + kind.len()..)))
    }

    pub(crate) fn entity_kind(&self) -> Option<&str> {
        let (Some(KeyType::Entity), [_, length, rest @ ..]) = (self.key_type(), &self.0[..]) else {
            return None;
        };
        str::from_utf8(rest.get(..usize::from(*length))?).ok()
    }
}

impl fmt::Display for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.as_entity() {
            Some((kind, key)) => write!(f, "{kind} {}", shown_key(&key)),
            None => match (self.key_type(), self.as_part()) {
                (Some(KeyType::Inbox), Some((entity, _))) => write!(f, "the inbox of {entity}"),
                (Some(KeyType::Job | KeyType::Waiting), Some((entity, _))) => {
                    write!(f, "a job of {entity}")
                }
                (Some(KeyType::Garbage), _) => f.write_str("a deleted collection"),
                (Some(KeyType::Catalog), _) => f.write_str("the catalog of indexes"),
                (Some(KeyType::Limit), _) => f.write_str("the record of a limit"),
                (Some(KeyType::Period), _) => f.write_str("the directory of receipts"),
                _ => f.write_str("a receipt"),
            },
        }
    }
}

/// Stands for a secret key in logs and errors. The hash is truncated, because xxh3 of a short input can be inverted.
pub(crate) fn redact(key: &[u8]) -> String {
    format!("#{:08x}", xxh3_64(key) >> 32)
}

pub(crate) fn quote(key: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(key))
}

/// How logs and errors name a key.
pub(crate) fn shown_key(key: &[u8]) -> String {
    match ARE_KEYS_SECRET.load(Relaxed) {
        true => redact(key),
        false => quote(key),
    }
}

/// An entity's state: JSON with the version of its kind, or any bytes with [`BYTES_VERSION`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct State {
    pub(crate) version: u32,
    pub(crate) data: Bytes,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Timer {
    /// Milliseconds since 1970.
    pub(crate) due_ms: u64,
    pub(crate) failures: u32,
}

impl Timer {
    pub(crate) fn at(due_ms: u64) -> Self {
        Self {
            due_ms,
            failures: 0,
        }
    }

    /// Whether it runs before a request that arrives at this time (rule E10).
    pub(crate) fn precedes(&self, arrived_ms: u64) -> bool {
        self.failures == 0 && self.due_ms <= arrived_ms
    }
}

/// The part of a record that handlers change.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Content {
    pub(crate) state: Option<State>,
    pub(crate) timers: BTreeMap<String, Timer>,
    /// Never empty. Encoded apart, because the first form of a record lacks it.
    #[serde(skip)]
    pub(crate) head: Option<Arc<Head>>,
}

impl Content {
    pub(crate) fn is_empty(&self) -> bool {
        self.state.is_none() && self.timers.is_empty() && self.head.is_none()
    }

    /// The state, if it is stored apart from the rest of the record.
    pub(crate) fn split_state(&self) -> Option<&State> {
        self.state
            .as_ref()
            .filter(|state| self.head.is_some() && state.data.len() > MAX_UNSPLIT_BYTES)
            .filter(|_| !self.head().has_only_terms())
    }

    pub(crate) fn bytes(&self) -> usize {
        let timers = self
            .timers
            .keys()
            .map(|name| name.len() + size_of::<Timer>());
        self.state.as_ref().map_or(0, |state| state.data.len())
            + self.head().term_bytes()
            + timers.sum::<usize>()
            + self.head.as_deref().map_or(0, Head::bytes)
    }

    pub(crate) fn check_limits(&self) -> Result<(), Error> {
        let state = self.state.as_ref().map_or(0, |state| state.data.len());
        let longest = self.timers.keys().map(String::len).max().unwrap_or(0);
        self.head.as_deref().map_or(Ok(()), Head::check_limits)?;
        Error::check_size("the state's size in bytes", state, MAX_STATE_BYTES)?;
        Error::check_size("the number of timers", self.timers.len(), MAX_TIMERS)?;
        Error::check_size(
            "the length of a timer's name in bytes",
            longest,
            MAX_TIMER_NAME_BYTES,
        )
    }
}

/// Identifies a call. A caller's slot has one call for a key at a time, so a higher number replaces the slot's receipt.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct CallId {
    pub(crate) caller: u64,
    pub(crate) slot: u32,
    pub(crate) number: u64,
}

/// Hashes of a request, to notice an idempotency key that is reused. A body that had not ended has none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Fingerprint {
    pub(crate) head: u64,
    pub(crate) body: Option<u64>,
}

/// What a receipt is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Subject {
    Call(CallId),
    /// The request that used the idempotency key of this record.
    Request(Fingerprint),
}

impl Subject {
    fn shares_receipt_with(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Call(a), Self::Call(b)) => (a.caller, a.slot) == (b.caller, b.slot),
            (Self::Request(_), Self::Request(_)) => true,
            _ => false,
        }
    }
}

/// Proof that a request has taken effect (rule E6).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Receipt {
    pub(crate) subject: Subject,
    pub(crate) expires_ms: u64,
    pub(crate) reply: Option<Bytes>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) content: Content,
    /// Oldest first.
    pub(crate) receipts: Vec<Receipt>,
}

fn formatted(value: &impl Serialize) -> Bytes {
    postcard::to_extend(value, vec![FORMAT])
        .expect("plain data always encodes")
        .into()
}

impl Record {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        match bytes {
            [FORMAT, rest @ ..] => match postcard::take_from_bytes::<Self>(rest) {
                Ok((record, [])) => Ok(record),
                Ok((mut record, [WITH_HEAD, head @ ..])) => {
                    let stored = Head::decode(head)?;
                    record.content.edit_head(|head| *head = stored);
                    Ok(record)
                }
                _ => Err("its record is corrupt".to_owned()),
            },
            [format, ..] if *format > FORMAT => {
                Err(format!("its record has format {format}; upgrade this node"))
            }
            _ => Err("its record is corrupt".to_owned()),
        }
    }

    /// `None` if nothing needs to be stored.
    pub(crate) fn encode(&self) -> Option<Bytes> {
        let is_empty = self.content.is_empty() && self.receipts.is_empty();
        let encoded = || match self.content.head.as_deref() {
            None => formatted(self),
            Some(head) => {
                let mut bytes = Vec::from(formatted(&(self, WITH_HEAD, head)));
                head.encode_sections(&mut bytes);
                bytes.into()
            }
        };
        (!is_empty).then(encoded)
    }

    /// The first half of a split record. It has no timers and no receipts.
    pub(crate) fn encode_split(state: &State) -> Bytes {
        formatted(&(Some(state), [0, 0, SPLIT]))
    }

    /// The state, if this is the first half of a split record.
    pub(crate) fn decode_split(bytes: &[u8]) -> Option<State> {
        match postcard::take_from_bytes(
            bytes
                .strip_prefix(&[FORMAT])?
                .strip_suffix(&[0, 0, SPLIT])?,
        ) {
            Ok((state, [])) => state,
            _ => None,
        }
    }

    /// Decodes the second half of a split record.
    pub(crate) fn join(state: State, rest: &[u8]) -> Result<Self, String> {
        let mut record = Self::decode(rest)?;
        record.content.state = Some(state);
        Ok(record)
    }

    /// An upper bound of the encoded size of its receipts.
    pub(crate) fn receipt_bytes(&self) -> usize {
        self.receipts.len() * RECEIPT_BYTES + self.reply_bytes()
    }

    /// When the record needs attention: its first timer, its expiry, or the expiry of receipts that are all it holds or have large replies.
    pub(crate) fn due_ms(&self) -> Option<u64> {
        self.due_ms_with(self.content.head().expires_ms)
    }

    /// The same, with this time in place of its expiry.
    pub(crate) fn due_ms_with(&self, expires_ms: Option<u64>) -> Option<u64> {
        let is_worth_removing = self.content.is_empty() || self.reply_bytes() > SMALL_REPLIES_BYTES;
        let expiry = self.receipts.iter().map(|receipt| receipt.expires_ms).max();
        let timers = self.content.timers.values().map(|timer| timer.due_ms);
        timers
            .chain(expires_ms)
            .chain(expiry.filter(|_| is_worth_removing))
            .min()
    }

    pub(crate) fn reply_bytes(&self) -> usize {
        let replies = self.receipts.iter().flat_map(|receipt| &receipt.reply);
        replies.map(Bytes::len).sum()
    }

    pub(crate) fn has_receipts(&self, now_ms: u64) -> bool {
        self.receipts
            .iter()
            .any(|receipt| receipt.expires_ms > now_ms)
    }

    /// The recorded reply, if the request has taken effect before.
    pub(crate) fn reply_for(&self, subject: &Subject, now_ms: u64) -> Result<Option<Bytes>, Error> {
        let mut current = self
            .receipts
            .iter()
            .filter(|receipt| receipt.expires_ms > now_ms);
        let Some(receipt) = current.find(|receipt| receipt.subject.shares_receipt_with(subject))
        else {
            return Ok(None);
        };
        match (receipt.subject, subject) {
            (Subject::Call(had), Subject::Call(call)) if had.number < call.number => {
                return Ok(None);
            }
            (Subject::Call(had), Subject::Call(call)) if had.number > call.number => {
                return Err(Error::new(
                    ErrorKind::Ambiguous,
                    "the caller has abandoned this call",
                ));
            }
            (Subject::Request(had), Subject::Request(request))
                if had.head != request.head
                    || had.body.zip(request.body).is_some_and(|(a, b)| a != b) =>
            {
                return Err(Error::key_reused());
            }
            (Subject::Request(had), Subject::Request(request))
                if had.body.is_none() && request.body.is_some() =>
            {
                let message = "a request with this idempotency key has taken effect, but its body was a stream and cannot be compared; read the state instead";
                return Err(Error::new(ErrorKind::ReplyLost, message));
            }
            _ => {}
        }
        let message = "an earlier attempt has taken effect, but its reply was not recorded; read the state instead";
        let lost = || Error::new(ErrorKind::ReplyLost, message);
        receipt.reply.clone().map(Some).ok_or_else(lost)
    }

    /// An estimate of its size on the heap. A map allocates room for eleven items at a time.
    pub(crate) fn memory_bytes(&self) -> usize {
        let replies = self
            .receipts
            .iter()
            .flat_map(|receipt| &receipt.reply)
            .map(|reply| reply.len() + 32);
        let timers = self.content.timers.len().div_ceil(6) * 500;
        self.content.bytes()
            + timers
            + self.content.head.as_ref().map_or(0, |_| 1_000)
            + self.receipts.capacity() * size_of::<Receipt>()
            + replies.sum::<usize>()
    }

    pub(crate) fn drop_expired_receipts(&mut self, now_ms: u64) {
        self.receipts.retain(|receipt| receipt.expires_ms > now_ms);
    }

    /// Adds a receipt, or fails without changing any unexpired one.
    pub(crate) fn add_receipt(&mut self, mut new: Receipt, now_ms: u64) -> Result<(), Error> {
        self.drop_expired_receipts(now_ms);
        let mut receipts = self.receipts.iter();
        if let Some(at) = receipts.position(|old| old.subject.shares_receipt_with(&new.subject)) {
            // An abandoned call of the slot may still arrive, and must find a receipt until its own deadline.
            new.expires_ms = new.expires_ms.max(self.receipts.remove(at).expires_ms);
        } else if self.receipts.len() >= MAX_RECEIPTS {
            let message = format!(
                "{MAX_RECEIPTS} callers have changed this entity recently; share one `EntityClient` instead of creating one for each call"
            );
            return Err(Error::new(ErrorKind::Overloaded, message));
        }
        // Most records have one receipt, and a vector would make room for four.
        self.receipts.reserve_exact(1);
        self.receipts.push(new);
        let mut bytes = 0;
        for receipt in self.receipts.iter_mut().rev() {
            bytes += receipt.reply.as_ref().map_or(0, Bytes::len);
            if bytes > MAX_REPLIES_BYTES {
                receipt.reply = None;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::limits::{MAX_COMMIT_BYTES, MAX_IDEMPOTENCY_KEY_BYTES, MAX_REPLY_BYTES};

    fn call(slot: u32, number: u64) -> Subject {
        let caller = u64::MAX;
        Subject::Call(CallId {
            caller,
            slot,
            number,
        })
    }

    fn receipt(subject: Subject, expires_ms: u64, reply: &[u8]) -> Receipt {
        let reply = Some(Bytes::copy_from_slice(reply));
        Receipt {
            subject,
            expires_ms,
            reply,
        }
    }

    #[test]
    fn golden_bytes() {
        let key = RecordKey::entity("cart", b"ann").unwrap();
        assert_eq!(key.0, &b"\x00\x04cartann"[..]);
        assert_eq!(
            key.with_idempotency_key(b"k1").0,
            &b"\x01\x04cartannk1\x02"[..]
        );
        let call = CallId {
            caller: 7,
            slot: 8,
            number: 9,
        };
        assert_eq!(
            key.with_reply_to(call).0,
            &b"\x02\x04cartann\0\0\0\0\0\0\0\x07\0\0\0\x08"[..]
        );
        let call = Subject::Call(call);
        let request = Subject::Request(Fingerprint {
            head: 5,
            body: Some(6),
        });
        let record = Record {
            content: Content {
                state: Some(State {
                    version: 2,
                    data: "{}".into(),
                }),
                timers: [(
                    "t".to_owned(),
                    Timer {
                        due_ms: 300,
                        failures: 3,
                    },
                )]
                .into(),
                head: None,
            },
            receipts: vec![receipt(call, 10, b"ok"), receipt(request, 11, b"")],
        };
        let golden = b"\x01\x01\x02\x02{}\x01\x01t\xac\x02\x03\x02\x00\x07\x08\x09\x0a\x01\x02ok\x01\x05\x01\x06\x0b\x01\x00";
        assert_eq!(record.encode().unwrap(), &golden[..]);
        assert_eq!(Record::decode(golden).unwrap(), record);
        for end in 0..golden.len() {
            assert!(Record::decode(&golden[..end]).is_err());
        }
        assert!(Record::decode(b"\x02").unwrap_err().contains("upgrade"));
    }

    #[test]
    fn golden_bytes_of_a_value_that_is_not_json() {
        let mut record = Record::default();
        record.content.state = Some(State {
            version: BYTES_VERSION,
            data: Bytes::from_static(b"\xff\x00\n"),
        });
        let golden = b"\x01\x01\x00\x03\xff\x00\n\x00\x00";
        assert_eq!(record.encode().unwrap(), &golden[..]);
        assert_eq!(Record::decode(golden).unwrap(), record);
        let key = RecordKey::entity(crate::internal::blob::KIND, b"ann").unwrap();
        assert_eq!(key.0, &b"\x00\x05proxyann"[..]);
    }

    #[test]
    fn a_slot_keeps_the_receipt_of_its_latest_call_until_all_its_calls_have_expired() {
        let mut record = Record::default();
        record
            .add_receipt(receipt(call(0, 1), 900, b"one"), 0)
            .unwrap();
        assert_eq!(record.reply_for(&call(0, 1), 0), Ok(Some("one".into())));
        assert_eq!(record.reply_for(&call(0, 2), 0), Ok(None));
        assert_eq!(record.reply_for(&call(1, 1), 0), Ok(None));
        record
            .add_receipt(receipt(call(0, 2), 100, b"two"), 0)
            .unwrap();
        assert_eq!(record.receipts.len(), 1);
        assert!(record.reply_for(&call(0, 1), 899).is_err());
        assert_eq!(record.reply_for(&call(0, 2), 900), Ok(None));
    }

    #[test]
    fn the_largest_change_fits_one_commit() {
        let mut record = Record::default();
        let data = vec![b' '; MAX_STATE_BYTES].into();
        record.content.state = Some(State {
            version: u32::MAX,
            data,
        });
        let timer = Timer {
            due_ms: u64::MAX,
            failures: u32::MAX,
        };
        let names = (0..MAX_TIMERS).map(|n| format!("{n:MAX_TIMER_NAME_BYTES$}"));
        record.content.timers = names.map(|name| (name, timer)).collect();
        record.content.check_limits().unwrap();
        let mut add = |n| {
            record.add_receipt(
                receipt(call(u32::MAX - n, u64::MAX), u64::MAX, &[0; 512]),
                0,
            )
        };
        (0..MAX_RECEIPTS as u32).try_for_each(&mut add).unwrap();
        assert_eq!(
            add(MAX_RECEIPTS as u32).unwrap_err().kind(),
            ErrorKind::Overloaded
        );
        let oldest = record.reply_for(&call(u32::MAX, u64::MAX), 0);
        assert_eq!(oldest.unwrap_err().kind(), ErrorKind::ReplyLost);
        let receipts = 2 * (MAX_IDEMPOTENCY_KEY_BYTES + crate::format::causes::MAX_WORK_BYTES);
        let keys = 3 * (MAX_KIND_BYTES + MAX_KEY_BYTES) + receipts;
        assert!(record.encode().unwrap().len() + MAX_REPLY_BYTES + keys + 1_000 < MAX_COMMIT_BYTES);
    }
}
