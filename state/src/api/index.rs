//! [`Index`]: the declaration of an index, and how a kind derives its terms.

use std::any::TypeId;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;

use crate::api::kind::EntityState;
use crate::format::head::Terms;
use crate::format::index::{Derived, STALE, check_term};
use crate::format::json;
use crate::format::record::{RecordKey, State};
use crate::shell::registry::{Indexer, Registry, Schema};
use crate::types::error::{Error, ErrorKind};
use crate::types::limits::{MAX_INDEX_NAME_BYTES, MAX_INDEXES, MAX_TERMS};
use crate::types::term::ToTerm;

/// Names an index of a kind. [`Kind::index`](crate::Kind::index) says what its terms are, and
/// [`EntityClient::find`](crate::EntityClient::find) queries it.
///
/// ```
/// use funk_state::{EntityClient, Error, Index, Kind};
///
/// #[derive(Default, serde::Serialize, serde::Deserialize)]
/// struct Order { is_paid: bool, cents: u64 }
///
/// const UNPAID: Index = Index::new("order", "unpaid");
///
/// let orders = Kind::<Order>::new("order").index(UNPAID, |order| (!order.is_paid).then_some(order.cents));
///
/// async fn print_largest(client: &EntityClient) -> Result<(), Error> {
///     let page = client.find(UNPAID).from(10_000).reverse().limit(50).states::<Order>().await?;
///     for found in page.entries {
///         println!("{:?} owes {}", found.key, found.value.cents);
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Index {
    pub(crate) kind: &'static str,
    pub(crate) name: &'static str,
    pub(crate) version: u32,
}

impl Index {
    /// Names an index of version 1.
    ///
    /// # Panics
    ///
    /// If its name is empty or longer than [`MAX_INDEX_NAME_BYTES`].
    pub const fn new(kind: &'static str, name: &'static str) -> Self {
        assert!(
            !name.is_empty() && name.len() <= MAX_INDEX_NAME_BYTES,
            "the name of an index has 1 to 64 bytes"
        );
        Self {
            kind,
            name,
            version: 1,
        }
    }

    /// Sets the version. Raise it whenever the terms of some state change: the index is then built again.
    ///
    /// # Panics
    ///
    /// If it is 0 or `u32::MAX`.
    #[must_use]
    pub const fn version(self, version: u32) -> Self {
        assert!(version > 0 && version < STALE, "versions start at 1");
        Self { version, ..self }
    }
}

type Derive<T> = dyn Fn(&T) -> Result<BTreeSet<Bytes>, Error> + Send + Sync;

/// The indexes of a kind.
pub(crate) struct Derivations<T>(Vec<(Index, Box<Derive<T>>)>);

impl<T: EntityState> Derivations<T> {
    pub(super) fn new() -> Self {
        Self(Vec::new())
    }

    pub(super) fn add<I: IntoIterator<Item: ToTerm>>(
        &mut self,
        index: Index,
        terms: impl Fn(&T) -> I + Send + Sync + 'static,
    ) {
        let Index { kind, name, .. } = index;
        assert!(
            self.0.iter().all(|(other, _)| other.name != name),
            "two indexes of {kind} are called {name:?}"
        );
        assert!(
            self.0.len() < MAX_INDEXES,
            "{kind} has more than {MAX_INDEXES} indexes"
        );
        let derive = move |state: &T| {
            let mut all = BTreeSet::new();
            for term in terms(state) {
                all.insert(term.to_term()?.0);
                Error::check_size("the number of an entity's terms", all.len(), MAX_TERMS)?;
            }
            Ok(all)
        };
        self.0.push((index, Box::new(derive)));
    }

    /// An index whose terms fail leaves the entity out if `may_skip` allows that for its name and version (rule X5).
    pub(super) fn derive(
        &self,
        state: &T,
        may_skip: &dyn Fn(&str, u32) -> bool,
    ) -> Result<Derived, Error> {
        let mut derived = Derived::new();
        let mut count = 0;
        for &(Index { name, version, .. }, ref derive) in &self.0 {
            let panicked = |_| Err(Error::new(ErrorKind::Panicked, "its function panicked"));
            let terms = catch_unwind(AssertUnwindSafe(|| derive(state)))
                .unwrap_or_else(panicked)
                .and_then(|terms| {
                    terms.iter().try_for_each(|term| check_term(term))?;
                    Error::check_size(
                        "the number of an entity's terms",
                        count + terms.len(),
                        MAX_TERMS,
                    )?;
                    Ok(terms)
                });
            let own = match terms {
                Ok(terms) => Terms::new(version, terms),
                Err(error) if may_skip(name, version) => Terms::failed(version, &error),
                Err(error) => {
                    return Err(error.map_message(|text| format!("the index {name:?}: {text}")));
                }
            };
            count += own.terms.len();
            derived.insert(name, own);
        }
        Ok(derived)
    }
}

/// The program's code runs outside a handler here.
fn guarded<R>(entity: &RecordKey, run: impl FnOnce() -> Result<R, Error>) -> Result<R, Error> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| {
        let message = format!("reading or indexing {entity} panicked");
        Err(Error::new(ErrorKind::Panicked, message))
    })
}

impl Registry {
    pub(super) fn add_indexes<T: EntityState>(
        &mut self,
        schema: &Arc<Schema>,
        all: Derivations<T>,
    ) {
        let versions = Vec::from_iter(all.0.iter().map(|(index, _)| (index.name, index.version)));
        let (all, name) = (Arc::new(all), schema.name.clone());
        if !versions.is_empty() {
            self.derivations.insert(TypeId::of::<T>(), all.clone());
        }
        let (reader, schema) = (schema.clone(), schema.clone());
        let derive = move |entity: &RecordKey, state: &State, may_skip: bool| {
            guarded(entity, || {
                let derived = all.derive(&reader.decode(entity, state)?, &|_, _| may_skip);
                derived.map_err(|error| error.map_message(|text| format!("{entity}: {text}")))
            })
        };
        let migrate = move |entity: &RecordKey, state: State| {
            if state.version == schema.version {
                return Ok(state.data);
            }
            guarded(entity, || {
                let encoded = json::encode_plain(&schema.decode::<T>(entity, &state)?);
                encoded.map(Bytes::from).map_err(|problem| {
                    Error::new(ErrorKind::Unreadable, format!("{entity}: {problem}"))
                })
            })
        };
        let indexer = Indexer {
            versions,
            derive: Box::new(derive),
            migrate: Box::new(migrate),
        };
        self.indexers.insert(name, indexer);
    }

    /// `None` if the kind has no index.
    pub(super) fn derivations<T: EntityState>(&self) -> Option<Arc<Derivations<T>>> {
        let found = self.derivations.get(&TypeId::of::<T>())?;
        found.clone().downcast().ok()
    }
}
