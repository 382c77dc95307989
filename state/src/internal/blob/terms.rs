//! The terms of the proxy's entities (`docs/internals/indexes.md`).

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use funk::transport::BoxFuture;

use super::{Admission, Blob, BlobRef};
use crate::api::entities::EntitiesBuilder;
use crate::format::head::Terms;
use crate::format::index::{EXPLICIT, IndexId, check_version};
use crate::format::record::RecordKey;
use crate::types::error::Error;

/// Has the program set the terms of all its declared indexes for an entity, and commits them.
pub type OnIndex = dyn Fn(Admission) -> BoxFuture<'static, Result<(), String>> + Send + Sync;

/// After an error the transaction cannot be committed.
impl Blob {
    /// The entity's terms in an index, with this transaction's changes.
    pub fn terms(&self, index: &str) -> BTreeSet<Bytes> {
        let own = self.content().head().indexes.get(index);
        own.map(|own| own.terms.clone()).unwrap_or_default()
    }

    /// Fails if an index is declared, or is being dropped.
    pub async fn check_undeclared(&self, index: &str) -> Result<(), Error> {
        let id = IndexId::new(self.entity.kind.as_str(), index);
        match self
            .entity
            .shell
            .declarations
            .takes_explicit_terms(&self.transaction.held, &id)
            .await?
        {
            true => Ok(()),
            false => Err(Error::invalid(format!(
                "{id} is declared or is being dropped, so its terms cannot be set one by one; send them with its version, or remove it with `funk state drop-index KIND NAME`"
            ))),
        }
    }

    /// Declares an index, unless it has this version or a newer one.
    pub async fn declare_index(&self, index: &str, version: u32) -> Result<(), Error> {
        check_version(version)?;
        let kind = self.entity.kind.as_str();
        let id = IndexId::new(kind, index);
        self.entity.shell.declarations.note_use(&id, version);
        if self.transaction.held.index_version(kind, index) >= Some(version) {
            return Ok(());
        }
        self.entity
            .shell
            .declarations
            .declare_for(&self.transaction.held, id, version)
            .await
    }

    /// Replaces the terms in an index that is [not declared](Self::check_undeclared).
    pub fn set_terms(&mut self, index: &str, terms: BTreeSet<Bytes>) -> Result<(), Error> {
        self.entity.shell.gateway.check_indexes()?;
        let version = EXPLICIT;
        self.content_mut().edit_head(|head| match terms.is_empty() {
            true => head.indexes.remove(index),
            false => head
                .indexes
                .insert(index.to_owned(), Terms::new(version, terms)),
        });
        self.content().check_limits()
    }

    /// Sets the terms that this version of a [declared](Self::declare_index) index derives from the transaction's value, or why it cannot.
    ///
    /// During an upgrade this succeeds too. The terms are then discarded, and the build asks for them again.
    pub fn derive_terms(
        &mut self,
        index: &str,
        version: u32,
        terms: Result<BTreeSet<Bytes>, String>,
    ) -> Result<(), Error> {
        check_version(version)?;
        self.derived.insert(index.to_owned());
        let terms =
            terms.map_err(|reason| Error::invalid(format!("the index {index:?}: {reason}")));
        let checked = terms.and_then(|terms| self.replace_terms(index, Terms::new(version, terms)));
        match checked {
            Err(error) if self.stored.lacks_terms(index, version) => {
                self.replace_terms(index, Terms::failed(version, &error))
            }
            checked => checked,
        }
    }

    fn replace_terms(&mut self, index: &str, terms: Terms) -> Result<(), Error> {
        self.content_mut()
            .edit_head(|head| head.indexes.insert(index.to_owned(), terms));
        self.content().check_limits()
    }

    /// Rule W25: the transaction stores another value than the program has written. The terms that the program derives in it are not committed.
    pub fn note_merge(&mut self) {
        self.is_merged = true;
    }

    /// Whether a merged value would have terms that are set one by one. The program cannot be asked for those.
    pub fn has_doubtful_terms(&self) -> bool {
        let (old, new) = (&self.stored.head().indexes, &self.content().head().indexes);
        let mut all = old.values().chain(new.values());
        self.is_merged && all.any(|own| own.version == EXPLICIT)
    }

    /// The stored terms are still right if the merge has changed nothing.
    fn restore_derived_terms(&mut self) {
        for index in std::mem::take(&mut self.derived) {
            let stored = self.stored.head().indexes.get(&index).cloned();
            self.content_mut().edit_head(|head| match stored {
                Some(terms) => head.indexes.insert(index, terms),
                None => head.indexes.remove(&index),
            });
        }
    }

    /// Rule X4: if the value has changed, only those derived terms stay that this transaction has set.
    pub(super) fn discard_outdated_terms(&mut self) {
        if self.is_merged {
            self.restore_derived_terms();
        }
        let derived = &self.derived;
        let is_current =
            |name: &String, own: &Terms| own.version == EXPLICIT || derived.contains(name);
        let mut indexes = self.content().head().indexes.iter();
        let has_others = indexes.any(|(name, own)| !is_current(name, own));
        if has_others && self.content().state != self.stored.state {
            self.transaction
                .draft_mut()
                .content
                .edit_head(|head| head.indexes.retain(|name, own| is_current(name, own)));
        }
    }
}

impl EntitiesBuilder {
    /// Lets the proxy's program derive the terms of entities that have a mark.
    #[doc(hidden)]
    pub fn blob_indexes(mut self, on_index: Arc<OnIndex>) -> Self {
        self.kinds.ask_for_terms = Some(Box::new(move |shell, owned, entity: RecordKey| {
            let (kind, key) = entity.as_entity().unwrap_or_default();
            let entity = kind.parse().map(|kind| BlobRef {
                shell,
                owned,
                kind,
                key,
            });
            match entity {
                Ok(entity) => on_index(entity.into()),
                Err(reason) => Box::pin(std::future::ready(Err(reason))),
            }
        }));
        self
    }
}
