//! Calls of clients: the node that gets one delivers it as if it were its own, and says what became of it.
//!
//! From protocol version 2 on the client remains the origin of its call: it gives it its identity and names the epoch that
//! it is for. A node that wakes up late can so bring it to no other owner (rule C3).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::call_ids::CallId;
use super::clocks::ClockReading;
use super::messages::EXACT_CALLS_VERSION;
use super::outgoing::{ClientCall, Delivered, Delivery, Progress, deliver};
use crate::node::Node;
use crate::transport::Peer;
use crate::types::call::{Answer, CallError, Request, Target};
use crate::types::context::{Caller, Metadata};
use crate::types::ids::{ClusterId, Epoch, LogIndex, NodeId, ShardId};
use crate::types::time::Time;
use crate::wire::{decode, decode_shared, encode};

/// Longest time that a client's call is tried and remembered, whatever the client says: it holds a task and a place for so long.
pub(crate) const MAX_CALL_DURATION: Duration = Duration::from_secs(3_600);

/// A call of a client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ClientRequest {
    target: Target,
    service: String,
    #[serde(deserialize_with = "crate::wire::shared")]
    body: Bytes,
    idempotent: bool,
    /// How long the client waits, in microseconds: clocks are not compared.
    time_left_us: u64,
}

/// What makes a client's call exact. Since version 2, in which `time_left_us` of the request says how long the client waits
/// for this node before it asks another one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ClientTicket {
    pub(crate) id: CallId,
    /// The client's cluster: another one of the same name has other epochs.
    pub(crate) cluster: ClusterId,
    /// The epoch of the call's shard by the client's map.
    pub(crate) epoch: Epoch,
    /// That map.
    pub(crate) map: LogIndex,
    /// When the call has ended at the latest, on the clock of the node that reads this (rule C4).
    pub(crate) until: Time,
    /// How long the client waits for the call yet, whichever node it asks, in microseconds.
    pub(crate) left_us: u64,
}

/// A response of version 2.
pub(crate) type TimedResponse = (ClockReading, ClientResponse);

/// What became of it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ClientResponse {
    /// The service's answer.
    Answer {
        owner: NodeId,
        shard: ShardId,
        epoch: Epoch,
        #[serde(deserialize_with = "crate::wire::shared")]
        body: Bytes,
    },
    /// The service's own error.
    ServiceError(Bytes),
    /// Certainly not executed, for a reason that may be another one elsewhere or later.
    NotExecuted(String),
    /// Certainly not executed: no such service on the owner.
    NoSuchService { node: NodeId, service: String },
    /// Certainly not executed: no such shard.
    NoSuchShard { shard: ShardId, shards: u32 },
    /// It may have been executed. In version 2: it has ended, and nobody can tell more.
    Ambiguous(String),
    /// Certainly not executed for this copy: the shard has another epoch than the client thinks. With the reason, if an
    /// earlier copy may have been executed. (Since version 2.)
    EpochPassed(Option<String>),
    /// It may have been executed, or be executed yet. The owner can tell: ask again, any node. (Since version 2.)
    Open(String),
}

impl ClientRequest {
    pub(crate) fn new(request: &Request, time_left: Duration) -> Self {
        Self {
            target: request.target.clone(),
            service: request.service.clone(),
            body: request.body.clone(),
            idempotent: request.idempotent,
            time_left_us: u64::try_from(time_left.as_micros()).unwrap_or(u64::MAX),
        }
    }

    fn into_request(self) -> Request {
        Request {
            target: self.target,
            service: self.service,
            body: self.body,
            deadline: Duration::from_micros(self.time_left_us).min(MAX_CALL_DURATION),
            idempotent: self.idempotent,
            metadata: Metadata::default(),
        }
    }
}

impl From<Result<Answer, CallError>> for ClientResponse {
    fn from(result: Result<Answer, CallError>) -> Self {
        match result {
            Ok(answer) => Self::Answer {
                owner: answer.owner,
                shard: answer.shard,
                epoch: answer.epoch,
                body: answer.body,
            },
            Err(CallError::Service(error)) => Self::ServiceError(error),
            Err(CallError::Ambiguous(reason)) => Self::Ambiguous(reason),
            Err(CallError::NoSuchService { node, service }) => {
                Self::NoSuchService { node, service }
            }
            Err(CallError::NoSuchShard { shard, shards }) => Self::NoSuchShard { shard, shards },
            // The client says itself that its deadline passed.
            Err(CallError::Deadline { waited_for }) => Self::NotExecuted(waited_for),
            Err(
                error @ (CallError::Overloaded(_)
                | CallError::TooLarge { .. }
                | CallError::Unreachable(_)
                | CallError::Stopped),
            ) => Self::NotExecuted(format!("a node that can take it ({error})")),
        }
    }
}

/// Delivers one call of a client; `None`: the bytes are no call.
pub(crate) async fn serve(node: &Arc<Node>, from: &Peer, request: &Bytes) -> Option<Bytes> {
    let caller = Caller {
        name: from.instance.node.clone(),
        kind: from.kind,
    };
    if from.version < EXACT_CALLS_VERSION {
        let request: ClientRequest = decode(request)?;
        let call = super::outgoing::call_for(node, request.into_request(), caller);
        let (result, stats) = call.await;
        node.record_call(&result, &stats);
        return Some(encode(&ClientResponse::from(result)));
    }
    let (request, ticket, metadata): (ClientRequest, ClientTicket, Metadata) =
        decode_shared(request)?;
    let mut request = request.into_request();
    request.metadata = metadata;
    let response = match request.check_size() {
        Ok(()) => deliver_for_client(node, &request, caller, &ticket).await,
        Err(error) => Err(error).into(),
    };
    let response: TimedResponse = (node.clock_reading(), response);
    Some(encode(&response))
}

async fn deliver_for_client(
    node: &Arc<Node>,
    request: &Request,
    caller: Caller,
    ticket: &ClientTicket,
) -> ClientResponse {
    let now = node.environment.now();
    let delivery = Delivery {
        request,
        caller,
        until: ticket.until.min(now + MAX_CALL_DURATION),
        client: Some(ClientCall {
            id: ticket.id,
            cluster: ticket.cluster,
            epoch: ticket.epoch,
            map: ticket.map,
            left: Duration::from_micros(ticket.left_us).min(MAX_CALL_DURATION),
        }),
    };
    let timeout = request.deadline.min(delivery.until.since(now));
    let mut progress = Progress::new(now);
    let delivered = deliver(node, &delivery, &mut progress);
    let delivered = node.environment.timeout(timeout, delivered).await;
    if let Some(Delivered::Result(result)) = &delivered {
        node.record_call(result, &progress.stats);
    }
    let maybe_executed = progress
        .maybe_executed
        .as_ref()
        .map(|maybe_executed| maybe_executed.reason.clone());
    match delivered {
        Some(Delivered::EpochPassed) => ClientResponse::EpochPassed(maybe_executed),
        Some(Delivered::Result(Err(error))) if error.is_retryable() => match maybe_executed {
            Some(reason) => ClientResponse::Open(reason),
            None => Err(error).into(),
        },
        Some(Delivered::Result(result)) => result.into(),
        None if maybe_executed.is_some() || progress.is_sent => ClientResponse::Open(
            maybe_executed.unwrap_or_else(|| "the owner works on it".to_owned()),
        ),
        None => Err(progress.timed_out()).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_not_executed_never_looks_as_if_it_may_have_been() {
        let deadline = CallError::Deadline {
            waited_for: "an owner".into(),
        };
        let late = ClientResponse::from(Err(deadline));
        assert_eq!(late, ClientResponse::NotExecuted("an owner".into()));
        for error in [CallError::Stopped, CallError::Overloaded("x".into())] {
            assert!(error.is_retryable());
            let response = ClientResponse::from(Err(error.clone()));
            let reason = format!("a node that can take it ({error})");
            assert_eq!(response, ClientResponse::NotExecuted(reason));
        }
        let ambiguous = CallError::Ambiguous("perhaps".into());
        assert!(!ambiguous.is_retryable());
        assert_eq!(
            ClientResponse::from(Err(ambiguous)),
            ClientResponse::Ambiguous("perhaps".into())
        );
    }

    #[test]
    fn a_request_survives_the_wire_and_prefixes_do_not() {
        let request = Request::key("k", "body")
            .service("other")
            .deadline(Duration::from_millis(1_500))
            .idempotent();
        let bytes = encode(&ClientRequest::new(&request, request.deadline));
        let read: ClientRequest = decode(&bytes).unwrap();
        assert_eq!(read.into_request(), request);
        for length in 0..bytes.len() {
            assert_eq!(decode::<ClientRequest>(&bytes[..length]), None);
        }
    }

    #[test]
    fn no_client_waits_for_ever() {
        let request = Request::key("k", "");
        let forever = ClientRequest::new(&request, Duration::MAX);
        assert_eq!(forever.into_request().deadline, MAX_CALL_DURATION);
    }
}
