//! The sending side of typed calls.

use std::fmt;
use std::future::IntoFuture;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use funk_history::trace;

use super::encoding::{Form, decode_checked, encode_checked};
use super::{FORM_METADATA, Message};
use crate::api::client::Client;
use crate::api::cluster::Cluster;
use crate::transport::BoxFuture;
use crate::types::call::{CallError, Request};

/// Most messages fit into this many bytes, and are encoded without growing their buffer.
const INITIAL_MESSAGE_BYTES: usize = 128;

/// Why a message has no reply.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AskError {
    /// The call failed.
    #[error(transparent)]
    Call(CallError),
    /// The message failed to serialize, or [would not arrive as it is](Message#encoding). Nothing was sent.
    #[error("the message cannot be sent: {0}")]
    Unsendable(String),
    /// The owner does not know this message type, or encodes it differently. Check that all nodes run the same program.
    ///
    /// This is also the error if the handler has run, and its reply [would not arrive as it is](Message#encoding).
    #[error("the owner and this program disagree on the message type: {0}")]
    NotUnderstood(String),
}

impl AskError {
    /// Whether the message may have been handled: see [`CallError::may_be_executed`].
    pub fn may_be_executed(&self) -> bool {
        match self {
            Self::Call(error) => error.may_be_executed(),
            Self::Unsendable(_) => false,
            Self::NotUnderstood(_) => true,
        }
    }

    /// Whether the message was certainly not handled, and may succeed later: see [`CallError::is_retryable`].
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Call(error) if error.is_retryable())
    }
}

enum Sender {
    Cluster(Cluster),
    Client(Client),
}

/// A message that is sent when this is awaited. Created by [`Cluster::ask`] and [`Client::ask`].
///
/// # Errors
///
/// Awaiting it fails with an [`AskError`]; [`AskError::may_be_executed`] tells whether the message may have been handled.
///
/// # Cancel safety
///
/// Not cancel safe, like [`Cluster::call`]: if the future is dropped, the message may still be handled until its deadline.
#[must_use = "nothing is sent before this is awaited"]
pub struct Ask<M> {
    sender: Sender,
    request: Request,
    /// Why it cannot be sent.
    unsendable: Option<String>,
    message: PhantomData<fn(M)>,
}

impl<M> fmt::Debug for Ask<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ask({:?})", self.request)
    }
}

impl<M: Message> Ask<M> {
    fn new(sender: Sender, key: Bytes, message: &M) -> Self {
        let name = postcard::to_io(M::name(), Vec::with_capacity(INITIAL_MESSAGE_BYTES));
        let name = name.expect("plain data always encodes");
        let (mut body, unsendable) = match encode_checked(message, name) {
            Ok(body) => (body, None),
            Err(error) => (Vec::new(), Some(error.to_string())),
        };
        let trailer = Form::of(message).trailer();
        let request = match &sender {
            Sender::Cluster(cluster) if cluster.is_upgraded() => {
                body.extend(trailer);
                Request::key(key, body)
            }
            // An owner of protocol version 8 rejects a trailer, but ignores metadata. A client never learns the cluster's version.
            _ => Request::key(key, body).metadata(FORM_METADATA, trailer.to_vec()),
        };
        Self {
            sender,
            request,
            unsendable,
            message: PhantomData,
        }
    }

    /// Sets which service is called: see [`Request::service`].
    pub fn service(mut self, name: &str) -> Self {
        self.request = self.request.service(name);
        self
    }

    /// Sets how long to wait for the reply: see [`Request::deadline`].
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.request = self.request.deadline(deadline);
        self
    }

    /// Declares that handling the message twice does no harm: see [`Request::idempotent`].
    pub fn idempotent(mut self) -> Self {
        self.request = self.request.idempotent();
        self
    }

    /// Attaches a name and a value: see [`Request::metadata`].
    pub fn metadata(mut self, name: &str, value: impl Into<Bytes>) -> Self {
        self.request = self.request.metadata(name, value);
        self
    }
}

impl<M: Message> IntoFuture for Ask<M> {
    type Output = Result<M::Reply, AskError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            if let Some(reason) = self.unsendable {
                trace::defect(|| format!("a typed message cannot be sent: {reason}"));
                return Err(AskError::Unsendable(reason));
            }
            let request = self.request;
            let answer = match self.sender {
                Sender::Cluster(cluster) => cluster.call(request).await,
                Sender::Client(client) => client.call(request).await,
            };
            let answer = answer.map_err(|error| match error {
                CallError::Service(reason) => {
                    AskError::NotUnderstood(String::from_utf8_lossy(&reason).into_owned())
                }
                error => AskError::Call(error),
            })?;
            let (reply, form) = Form::split(&answer.body);
            decode_checked(reply, form).map_err(|reason| {
                let name = M::name();
                AskError::NotUnderstood(format!("the reply to {name} cannot be read: {reason}"))
            })
        })
    }
}

impl Cluster {
    /// Sends a typed message to the owner of a key. See [`typed`](crate::typed), and [`Ask`] for errors and cancel safety.
    pub fn ask<M: Message>(&self, key: impl Into<Bytes>, message: M) -> Ask<M> {
        Ask::new(Sender::Cluster(self.clone()), key.into(), &message)
    }
}

impl Client {
    /// Sends a typed message to the owner of a key. See [`typed`](crate::typed), and [`Ask`] for errors and cancel safety.
    pub fn ask<M: Message>(&self, key: impl Into<Bytes>, message: M) -> Ask<M> {
        Ask::new(Sender::Client(self.clone()), key.into(), &message)
    }
}
