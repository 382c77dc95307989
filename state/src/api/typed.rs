//! Runs the handler of one type of message, for a call or for a durable message.

use std::any::type_name;
use std::marker::PhantomData;

use bytes::Bytes;
use funk::internal::decode_checked;
use funk::transport::BoxFuture;
use funk::typed::Message;

use crate::api::collections::from_json;
use crate::api::entity::Entity;
use crate::api::kind::EntityState;
use crate::api::snapshot::Snapshot;
use crate::format::json;
use crate::format::record::State;
use crate::shell::execution::Returned;
use crate::shell::registry::{Asked, Handle, Schema};
use crate::types::error::Error;
use crate::wire::message::{encode_reply, is_err};

/// Rust cannot dispatch on whether a type is a `Result`. Its name tells, since both names come from the same compiler.
fn is_result<R>() -> bool {
    let path = |name: &'static str| name.split('<').next();
    path(type_name::<R>()) == path(type_name::<Result<(), ()>>())
}

/// How a handler gets its entity.
pub(super) trait Argument: Sized + Send + 'static {
    const IS_LOCKED: bool;

    fn get() -> impl Future<Output = Result<Self, Error>> + Send;
}

impl<T: EntityState> Argument for Entity<T> {
    const IS_LOCKED: bool = true;

    fn get() -> impl Future<Output = Result<Self, Error>> + Send {
        Self::current()
    }
}

impl<T: EntityState> Argument for Snapshot<T> {
    const IS_LOCKED: bool = false;

    fn get() -> impl Future<Output = Result<Self, Error>> + Send {
        Self::current()
    }
}

pub(super) struct Typed<H, T, M> {
    handler: H,
    can_fail: bool,
    types: PhantomData<fn(T, M)>,
}

impl<H, T, M: Message> Typed<H, T, M> {
    pub(super) fn new(handler: H) -> Self {
        Self {
            handler,
            can_fail: is_result::<M::Reply>(),
            types: PhantomData,
        }
    }
}

impl<H, T: Argument, M: Message, F> Handle for Typed<H, T, M>
where
    H: Fn(T, M) -> F + Send + Sync,
    F: Future<Output = M::Reply> + Send,
{
    fn call<'a>(&'a self, asked: Asked<'a>) -> BoxFuture<'a, Result<Returned, Error>> {
        Box::pin(async move {
            let message = decode_checked::<M>(asked.bytes, asked.form).map_err(|reason| {
                Error::invalid(format!(
                    "the owner reads {} differently: {reason}",
                    M::name()
                ))
            })?;
            let reply = (self.handler)(T::get().await?, message).await;
            let reply = encode_reply::<M>(&reply, asked.adds_form)?;
            Error::check_size(
                "the reply's size in bytes",
                reply.len(),
                funk::limits::MAX_REQUEST_BYTES - 16,
            )?;
            // Postcard starts an enum with the index of its variant.
            let has_failed = self.can_fail && reply.first() == Some(&1);
            Ok(if has_failed {
                Returned::Failure(reply)
            } else {
                Returned::Success(reply)
            })
        })
    }

    fn deliver<'a>(
        &'a self,
        schema: &'a Schema,
        message: State,
    ) -> BoxFuture<'a, Result<Returned, Error>> {
        Box::pin(async move {
            // A migration may leave the fields that the type has dropped.
            let decode = match message.version == schema.version {
                true => json::decode_message::<M>,
                false => json::decode_entry::<M>,
            };
            let message = from_json::<M, _>(&message, schema.versions(), decode)?;
            let reply = (self.handler)(T::get().await?, message).await;
            if self.can_fail && is_err(&reply) {
                let reply = serde_json::to_string(&reply).unwrap_or_else(|_| "an error".to_owned());
                return Ok(Returned::Failure(
                    format!("its handler returned {reply}").into(),
                ));
            }
            Ok(Returned::Success(Bytes::new()))
        })
    }
}
