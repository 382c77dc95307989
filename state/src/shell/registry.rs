//! The kinds and handlers of a program, without their types.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use funk::transport::BoxFuture;

use crate::engine::Due;
use crate::error::Error;
use crate::record::{Content, RecordKey};

/// The encoded reply, which is `Err` if the handler reported failure.
pub(crate) type Handled = BoxFuture<'static, Result<Result<Bytes, Bytes>, Error>>;
pub(crate) type Fire = dyn Fn(Due) -> Handled + Send + Sync;
type Check = dyn Fn(&RecordKey, &Content) -> Result<(), Error> + Send + Sync;

pub(crate) struct Handler {
    pub(crate) kind: String,
    pub(crate) handle: Box<dyn Handle>,
}

/// A handler of messages without its types. Unlike a closure's, its future can borrow it.
pub(crate) trait Handle: Send + Sync {
    fn call<'a>(&'a self, message: &'a [u8]) -> BoxFuture<'a, Result<Result<Bytes, Bytes>, Error>>;
}

/// A kind without its type.
pub(crate) struct Registered {
    pub(crate) name: String,
    pub(crate) fire: Box<Fire>,
    /// Whether this program can read a content.
    pub(crate) check: Box<Check>,
}

/// The kinds of a program.
#[derive(Default)]
pub(crate) struct Registry {
    kinds: BTreeMap<String, Registered>,
    /// How each type of state is read and written. Only the typed API looks inside.
    pub(crate) schemas: BTreeMap<TypeId, Arc<dyn Any + Send + Sync>>,
    pub(crate) handlers: BTreeMap<&'static str, Handler>,
}

impl Registry {
    pub(crate) fn register(&mut self, registered: Registered) {
        let name = registered.name.clone();
        assert!(
            self.kinds.insert(name.clone(), registered).is_none(),
            "two kinds are called {name:?}"
        );
    }

    pub(crate) fn by_name(&self, name: &str) -> Result<&Registered, Error> {
        let known = || self.kinds.keys().collect::<Vec<_>>();
        self.kinds.get(name).ok_or_else(|| {
            Error::invalid(format!(
                "the owner has no kind {name:?}; it has {:?}",
                known()
            ))
        })
    }

    pub(crate) fn handler(&self, message: &str) -> Result<&Handler, Error> {
        let missing = || {
            Error::invalid(format!(
                "the owner has no handler for {message:?}; add one with `Kind::on`"
            ))
        };
        self.handlers.get(message).ok_or_else(missing)
    }
}
