//! The rows of indexes, and the [`Catalog`] of those that are declared: "Stored format" in `docs/internals/indexes.md`.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use funk::ShardId;
use serde::{Deserialize, Serialize};

use crate::format::head::{Head, Terms};
use crate::format::key_type::KeyType;
use crate::format::keys::{prefixed, successor};
use crate::format::record::{BYTES_VERSION, Content, Record, RecordKey, State};
use crate::mutants::{Mutant, mutated};
use crate::store::batch::row_bytes;
use crate::types::error::{Error, ErrorKind};
use crate::types::limits::{
    MAX_DECLARED_INDEXES, MAX_INDEX_NAME_BYTES, MAX_INDEXES, MAX_KIND_BYTES, MAX_TERM_BYTES,
    MAX_TERMS,
};

/// Holds all keys of these types. Every cluster has it, so backups and restores need no special case.
pub(crate) const SHARD: ShardId = ShardId(0);
pub(crate) const CATALOG_KEY: RecordKey = RecordKey(Bytes::from_static(&[KeyType::Catalog as u8]));
/// The name of the index that lists a kind. An entity's only term in it is its key.
pub(crate) const LISTING: &str = "";
/// The version of terms that the program sets one by one.
pub(crate) const EXPLICIT: u32 = 0;
/// In place of a version: the entity has a mark, and no terms.
pub(crate) const STALE: u32 = u32::MAX;

/// Follows a zero byte of a term. It is greater than `END`, so a term precedes all that it is a prefix of.
const ESCAPE: u8 = 0xff;
const END: u8 = 1;
/// In place of `END`, after an empty term: the index leaves the entity out. These rows precede all others.
const SKIPPED: u8 = 0;
const MAX_REASON_BYTES: usize = 256;
/// Why an index leaves out an entity whose state has had two sets of terms (rule X7). Records hold this text, so it must not change.
const CHANGED_FUNCTION: &str =
    "its state has got other terms in the same version of the index; raise that version";

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct IndexId {
    pub(crate) kind: String,
    pub(crate) name: String,
}

impl fmt::Display for IndexId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.is_listing() {
            true => write!(f, "the listing of {}", self.kind),
            false => write!(f, "the index {:?} of {}", self.name, self.kind),
        }
    }
}

fn check_name(name: &str) -> Result<(), Error> {
    let what = "the length of an index's name in bytes";
    Error::check_size(what, name.len(), MAX_INDEX_NAME_BYTES)
}

pub(crate) fn check_term(term: &[u8]) -> Result<(), Error> {
    Error::check_size("the length of a term in bytes", term.len(), MAX_TERM_BYTES)
}

pub(crate) fn check_version(version: u32) -> Result<(), Error> {
    let invalid = || Error::invalid(format!("the version of an index is 1 to {}", STALE - 1));
    (1..STALE)
        .contains(&version)
        .then_some(())
        .ok_or_else(invalid)
}

impl IndexId {
    pub(crate) fn new(kind: &str, name: &str) -> Self {
        Self {
            kind: kind.to_owned(),
            name: name.to_owned(),
        }
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        let what = "the length of the kind's name in bytes";
        Error::check_size(what, self.kind.len(), MAX_KIND_BYTES)?;
        check_name(&self.name)
    }

    pub(crate) fn is_listing(&self) -> bool {
        self.name == LISTING
    }

    fn prefix(&self, key_type: KeyType) -> Vec<u8> {
        let (kind, name) = (self.kind.as_bytes(), self.name.as_bytes());
        [
            &[key_type as u8, kind.len() as u8],
            kind,
            &[name.len() as u8],
            name,
        ]
        .concat()
    }

    /// The index of a row or a mark, and the rest of its key.
    pub(crate) fn of(key: &[u8]) -> Option<(Self, &[u8])> {
        fn text(bytes: &[u8]) -> Option<(&str, &[u8])> {
            let (length, rest) = bytes.split_first()?;
            let (text, rest) = rest.split_at_checked(usize::from(*length))?;
            Some((str::from_utf8(text).ok()?, rest))
        }
        let (Some(KeyType::Term | KeyType::Mark), [_, rest @ ..]) = (KeyType::of(key), key) else {
            return None;
        };
        let (kind, rest) = text(rest)?;
        let (name, rest) = text(rest)?;
        Some((Self::new(kind, name), rest))
    }

    fn escaped(&self, term: &[u8]) -> Vec<u8> {
        let mut key = self.prefix(KeyType::Term);
        for byte in term {
            key.push(*byte);
            key.extend((*byte == 0 && !self.is_listing()).then_some(ESCAPE));
        }
        key
    }

    pub(crate) fn row(&self, term: &[u8], key: &[u8]) -> Bytes {
        match self.is_listing() {
            true => self.escaped(key).into(),
            false => [&self.escaped(term)[..], &[0, END], key].concat().into(),
        }
    }

    /// The inverse of [`row`](Self::row): the term and the entity's key.
    pub(crate) fn parse(&self, row: &Bytes) -> Option<(Bytes, Bytes)> {
        let (_, mut rest) = Self::of(row)?;
        if self.is_listing() {
            return Some((row.slice_ref(rest), row.slice_ref(rest)));
        }
        let mut term = Vec::new();
        loop {
            rest = match rest {
                [0, END, key @ ..] => return Some((term.into(), row.slice_ref(key))),
                [byte @ 0, ESCAPE, rest @ ..] | [byte @ 1..=u8::MAX, rest @ ..] => {
                    term.push(*byte);
                    rest
                }
                _ => return None,
            };
        }
    }

    /// The rows with this term.
    pub(crate) fn equal(&self, term: &[u8]) -> Range<Bytes> {
        match self.is_listing() {
            true => self.row(term, term)..successor(&self.row(term, term)),
            false => prefixed(self.row(term, b"")),
        }
    }

    /// The rows whose terms start with these bytes.
    pub(crate) fn starting_with(&self, prefix: &[u8]) -> Range<Bytes> {
        prefixed(self.escaped(prefix).into())
    }

    /// The row of an entity whose terms cannot be derived (rule X5).
    pub(crate) fn skipped(&self, key: &[u8]) -> Bytes {
        [&self.prefix(KeyType::Term)[..], &[0, SKIPPED], key]
            .concat()
            .into()
    }

    /// The rows of all such entities. A listing has none.
    pub(crate) fn all_skipped(&self) -> Option<Range<Bytes>> {
        (!self.is_listing()).then(|| prefixed(self.skipped(b"")))
    }

    /// The rows of all terms.
    pub(crate) fn terms(&self) -> Range<Bytes> {
        self.row(b"", b"")..self.starting_with(b"").end
    }

    pub(crate) fn mark(&self, key: &[u8]) -> Bytes {
        [&self.prefix(KeyType::Mark), key].concat().into()
    }

    pub(crate) fn marks(&self) -> Range<Bytes> {
        prefixed(self.mark(b""))
    }
}

/// Limits and sizes. A mark does not count, so that it cannot make a change fail.
impl Head {
    fn known_terms(&self) -> impl Iterator<Item = (&String, &Terms)> {
        self.indexes.iter().filter(|(_, own)| own.version != STALE)
    }

    pub(super) fn check_terms(&self) -> Result<(), Error> {
        let (mut indexes, mut terms) = (0, 0);
        for (name, own) in self.known_terms() {
            if name == LISTING {
                return Err(Error::invalid("the name of an index cannot be empty"));
            }
            check_name(name)?;
            own.terms.iter().try_for_each(|term| check_term(term))?;
            (indexes, terms) = (indexes + 1, terms + own.terms.len());
        }
        Error::check_size("the number of an entity's indexes", indexes, MAX_INDEXES)?;
        Error::check_size("the number of an entity's terms", terms, MAX_TERMS)
    }

    /// An upper bound of what the terms take in the record, encoded or in memory.
    pub(super) fn term_bytes(&self) -> usize {
        let bytes = |(name, own): (&String, &Terms)| {
            let terms = own.terms.iter().map(|term| term.len() + size_of::<Bytes>());
            name.len()
                + own.failure.as_ref().map_or(0, String::len)
                + size_of::<Terms>()
                + terms.sum::<usize>()
        };
        self.known_terms().map(bytes).sum()
    }

    /// About what their rows count against the limit of the log store.
    pub(crate) fn term_row_bytes(&self, entity: &RecordKey) -> usize {
        let bytes = |(name, own): (&String, &Terms)| -> usize {
            let rows = own.terms.iter().map(|term| row_bytes(&entity.0, term));
            rows.map(|bytes| bytes + name.len()).sum()
        };
        self.known_terms().map(bytes).sum()
    }

    /// Whether only terms make the record need a head. They change with the state, so splitting the record would save nothing.
    pub(super) fn has_only_terms(&self) -> bool {
        !self.indexes.is_empty()
            && self.maps.is_empty()
            && self.logs.is_empty()
            && self.jobs.is_empty()
            && self.expires_ms.is_none()
    }
}

/// The terms that a program has derived from a state, by the name of their index.
pub(crate) type Derived = BTreeMap<&'static str, Terms>;

impl Terms {
    /// Leaves the entity out of this version of an index.
    pub(crate) fn failed(version: u32, error: &Error) -> Self {
        let mut reason = error.to_string();
        reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
        Self {
            version,
            failure: Some(reason),
            ..Self::default()
        }
    }
}

impl Content {
    /// The value of the entity's rows, which says whether it can expire. The time is left out, so that renewing it changes no row.
    pub(crate) fn row_value(&self) -> Bytes {
        match self.head().expires_ms {
            Some(_) => Bytes::from_static(&[1]),
            None => Bytes::new(),
        }
    }

    /// Rule X5: whether the stored state has no terms of this version, so that a change is not to blame if it has none either.
    pub(crate) fn lacks_terms(&self, index: &str, version: u32) -> bool {
        let own = self.head().indexes.get(index);
        self.state.is_some()
            && own.is_none_or(|own| own.version != version || own.failure.is_some())
    }

    /// Rule X7: leaves the entity out of a version of an index that has given its state other terms, now or before.
    pub(crate) fn note_changed_functions(&mut self, stored: &Self) {
        for (name, old) in &stored.head().indexes {
            let new = self.head().indexes.get(name);
            let Some(new) = new.filter(|new| new.version == old.version && *new != old) else {
                continue;
            };
            let has_changed = match &old.failure {
                Some(failure) => failure == CHANGED_FUNCTION,
                None => new.version != EXPLICIT && self.state == stored.state,
            };
            if has_changed && !mutated(Mutant::ChangedFunctionUnnoticed) {
                let failed = Terms::failed(old.version, &Error::invalid(CHANGED_FUNCTION));
                self.edit_head(|head| head.indexes.insert(name.clone(), failed));
            }
        }
    }

    /// Replaces all terms that were derived from an earlier state (rule X4).
    pub(crate) fn set_derived(&mut self, derived: Derived) {
        let stored = self.head().indexes.iter();
        let stored = stored.filter(|(_, own)| own.version != EXPLICIT);
        let stored = stored.map(|(name, own)| (name.as_str(), own));
        if stored.eq(derived.iter().map(|(name, own)| (*name, own))) {
            return;
        }
        self.edit_head(|head| {
            head.indexes.retain(|_, own| own.version == EXPLICIT);
            let named = derived
                .into_iter()
                .map(|(name, own)| (name.to_owned(), own));
            head.indexes.extend(named);
        });
    }
}

/// How far a visit of all entities of a kind has come.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Pass {
    /// The number of shards, or 0 at first. A restore can change it, and the pass then starts again.
    pub(crate) shards: u32,
    /// The first shard that is not finished.
    pub(crate) shard: u32,
    /// The least key of a record in that shard that has not been visited.
    pub(crate) from: Bytes,
    pub(crate) entities: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Declared {
    pub(crate) version: u32,
    /// The revision of the catalog that has declared or dropped it.
    pub(crate) since: u64,
    pub(crate) is_dropped: bool,
    /// `None` once it is built. A dropped index leaves the catalog instead.
    pub(crate) pass: Option<Pass>,
}

/// The derived indexes and the listings of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Catalog {
    /// Grows with each change that owners must follow. The progress of a pass is none.
    pub(crate) revision: u64,
    /// By kind and name. No inner map is empty.
    pub(crate) kinds: BTreeMap<String, BTreeMap<String, Declared>>,
}

/// An immutable catalog, which the shards of a node share.
pub(crate) type SharedCatalog = std::sync::Arc<Catalog>;

fn corrupt() -> Error {
    let message = "the catalog of indexes is corrupt; restore a backup";
    Error::new(ErrorKind::Unreadable, message)
}

impl Catalog {
    /// Reads the stored record.
    pub(crate) fn decode(value: &[u8]) -> Result<Self, Error> {
        Self::of(&Record::decode(value).map_err(|_| corrupt())?.content)
    }

    pub(crate) fn of(content: &Content) -> Result<Self, Error> {
        match (content.state.as_ref()).map(|state| postcard::take_from_bytes(&state.data)) {
            None => Ok(Self::default()),
            Some(Ok((catalog, []))) => Ok(catalog),
            Some(_) => Err(corrupt()),
        }
    }

    pub(crate) fn to_state(&self) -> State {
        let data = postcard::to_extend(self, Vec::new()).expect("plain data always encodes");
        State {
            version: BYTES_VERSION,
            data: data.into(),
        }
    }

    pub(crate) fn get(&self, kind: &str, name: &str) -> Option<&Declared> {
        self.kinds.get(kind)?.get(name)
    }

    /// The version of an index that is not dropped.
    pub(crate) fn version(&self, kind: &str, name: &str) -> Option<u32> {
        let declared = self.get(kind, name)?;
        (!declared.is_dropped).then_some(declared.version)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (IndexId, &Declared)> {
        self.kinds.iter().flat_map(|(kind, indexes)| {
            let indexes = indexes.iter();
            indexes.map(move |(name, declared)| (IndexId::new(kind, name), declared))
        })
    }

    /// Starts a build, unless the index has this version or a newer one.
    pub(crate) fn declare(&mut self, id: &IndexId, version: u32) -> Result<(), Error> {
        id.check().and_then(|()| check_version(version))?;
        if self.version(&id.kind, &id.name) >= Some(version) {
            return Ok(());
        }
        if self.get(&id.kind, &id.name).is_none() {
            let names = self
                .kinds
                .get(&id.kind)
                .into_iter()
                .flat_map(BTreeMap::keys);
            let of_kind = names.chain([&id.name]).filter(|name| *name != LISTING);
            let all = self.kinds.values().map(BTreeMap::len).sum::<usize>() + 1;
            let what = "the number of declared indexes and listings";
            Error::check_size(
                "the number of a kind's indexes",
                of_kind.count(),
                MAX_INDEXES,
            )
            .and_then(|()| Error::check_size(what, all, MAX_DECLARED_INDEXES))
            .map_err(|error| {
                error.map_message(|text| {
                    text + "; remove one with `funk state drop-index KIND NAME`"
                })
            })?;
        }
        self.begin_pass(id, version, false);
        Ok(())
    }

    /// Rule X6: starts a build of an older version, if the index still has the newer one.
    pub(crate) fn revert(&mut self, id: &IndexId, newer: u32, older: u32) -> Result<(), Error> {
        check_version(older)?;
        if self.version(&id.kind, &id.name) == Some(newer) && older < newer {
            self.begin_pass(id, older, false);
        }
        Ok(())
    }

    /// Starts to remove an index. Returns whether it is declared.
    pub(crate) fn drop_index(&mut self, id: &IndexId) -> bool {
        if let Some(version) = self.version(&id.kind, &id.name) {
            self.begin_pass(id, version, true);
        }
        self.get(&id.kind, &id.name).is_some()
    }

    /// Starts to remove the terms that were set one by one, unless the index is declared.
    pub(crate) fn drop_explicit(&mut self, id: &IndexId) {
        if self.get(&id.kind, &id.name).is_none() {
            self.begin_pass(id, EXPLICIT, true);
        }
    }

    fn begin_pass(&mut self, id: &IndexId, version: u32, is_dropped: bool) {
        self.revision += 1;
        let declared = Declared {
            version,
            since: self.revision,
            is_dropped,
            pass: Some(Pass::default()),
        };
        let indexes = self.kinds.entry(id.kind.clone()).or_default();
        indexes.insert(id.name.clone(), declared);
    }

    /// Records progress, unless the index has changed since it was `seen`. Returns whether that has ended the pass.
    pub(crate) fn advance(&mut self, id: &IndexId, seen: &Declared, pass: Pass) -> bool {
        let indexes = self.kinds.get_mut(&id.kind);
        let Some(indexes) = indexes.filter(|indexes| indexes.get(&id.name) == Some(seen)) else {
            return false;
        };
        let (is_finished, mut declared) = (pass.shard >= pass.shards, seen.clone());
        declared.pass = (!is_finished).then_some(pass);
        match is_finished && seen.is_dropped {
            true => indexes.remove(&id.name),
            false => indexes.insert(id.name.clone(), declared),
        };
        self.kinds.retain(|_, indexes| !indexes.is_empty());
        // Its name is free again.
        self.revision += u64::from(is_finished && seen.is_dropped);
        is_finished
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::format::record::shard_of;
    use crate::store::batch::Change;
    use crate::types::limits::{MAX_COMMIT_BYTES, MAX_INDEX_KEY_BYTES, MAX_KEY_BYTES};

    #[test]
    fn golden_bytes() {
        let (id, listing) = (IndexId::new("ab", "i"), IndexId::new("ab", LISTING));
        for (key, golden) in [
            (id.row(b"t\0", b"k"), &b"\x09\x02ab\x01it\0\xff\0\x01k"[..]),
            (listing.row(b"", b"k\0"), b"\x09\x02ab\0k\0"),
            (id.mark(b"k"), b"\x0a\x02ab\x01ik"),
            (CATALOG_KEY.0, b"\x0b"),
        ] {
            assert_eq!((&key[..], shard_of(&key, 7)), (golden, Some(SHARD)));
        }
        let mut catalog = Catalog::default();
        catalog.declare(&id, 3).unwrap();
        let pass = Pass {
            shards: 7,
            shard: 5,
            from: "f".into(),
            entities: 9,
        };
        catalog.advance(&id, &catalog.get("ab", "i").unwrap().clone(), pass);
        let golden = b"\x01\x01\x02ab\x01\x01i\x03\x01\0\x01\x07\x05\x01f\x09";
        assert_eq!(catalog.to_state().data, &golden[..]);
        let record = [b"\x01\x01\0\x11", &golden[..], b"\0\0"].concat();
        assert_eq!(Catalog::decode(&record), Ok(catalog));
    }

    #[test]
    fn the_largest_entity_can_be_deleted_in_one_commit() {
        let id = IndexId::new(
            &"k".repeat(MAX_KIND_BYTES),
            &"n".repeat(MAX_INDEX_NAME_BYTES),
        );
        let row = id.row(&[0; MAX_TERM_BYTES], &[0; MAX_KEY_BYTES]);
        assert!(row.len() <= MAX_INDEX_KEY_BYTES);
        let rows = MAX_TERMS + MAX_INDEXES + 1;
        assert!(rows * Change::new(row, None, None).bytes() < MAX_COMMIT_BYTES / 4);
    }

    #[test]
    fn a_version_only_rises_unless_the_index_is_dropped() {
        let (id, mut catalog) = (IndexId::new("k", "i"), Catalog::default());
        catalog.declare(&id, 2).unwrap();
        let seen = catalog.get("k", "i").unwrap().clone();
        catalog.declare(&id, 1).unwrap();
        assert_eq!((catalog.version("k", "i"), catalog.revision), (Some(2), 1));
        assert!(catalog.drop_index(&id));
        catalog.declare(&id, 1).unwrap();
        assert_eq!(catalog.version("k", "i"), Some(1));
        assert!(!catalog.advance(&id, &seen, Pass::default()));
        let mut more = (0..MAX_INDEXES).map(|n| IndexId::new("k", &n.to_string()));
        let error = more.try_for_each(|id| catalog.declare(&id, 1)).unwrap_err();
        assert!(error.to_string().contains("drop-index"));
    }

    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![0, 1, 2, 0xff]), 0..4)
    }

    proptest! {
        #[test]
        fn rows_are_ordered_by_term_and_key(a in (bytes(), bytes()), b in (bytes(), bytes())) {
            let id = IndexId::new("k", "i");
            let row = id.row(&a.0, &a.1);
            prop_assert_eq!(row.cmp(&id.row(&b.0, &b.1)), a.cmp(&b));
            prop_assert_eq!(id.equal(&b.0).contains(&row), a.0 == b.0);
            prop_assert_eq!(id.starting_with(&b.0).contains(&row), a.0.starts_with(&b.0));
            prop_assert_eq!(id.parse(&row), Some((a.0.into(), a.1.into())));
        }
    }
}
