//! Calls from clients. The receiving node delivers the call like one of its own and reports the outcome.
//!
//! The client remains the origin: it chooses the call's id and epoch. A forwarding node that resumes
//! after a suspension therefore cannot deliver the call to a later owner (rule C3).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::access::rejection;
use super::call_ids::CallId;
use super::clocks::ClockReading;
use super::outgoing::{ClientCall, Delivered, Delivery, Progress, deliver};
use crate::node::Node;
use crate::transport::Peer;
use crate::types::call::{Answer, CallError, Request, Target};
use crate::types::context::{Caller, Metadata};
use crate::types::ids::{ClusterId, Epoch, LogIndex, NodeId, ShardId};
use crate::types::time::Time;
use crate::wire::{Encoded, decode_shared};

/// Upper bound on how long a client's call is retried and remembered, since it holds a task and a permit for that time.
pub(crate) const MAX_CALL_DURATION: Duration = Duration::from_secs(3_600);

/// A call from a client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ClientRequest {
    target: Target,
    service: String,
    #[serde(deserialize_with = "crate::wire::shared")]
    body: Bytes,
    idempotent: bool,
    /// How long the client waits for this node before it tries another, in microseconds.
    time_left_us: u64,
}

/// The id, epoch and deadline that make a client's call exact.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ClientTicket {
    pub(crate) id: CallId,
    /// The client's cluster. Epochs of another cluster with the same name are unrelated.
    pub(crate) cluster: ClusterId,
    /// The shard's epoch in the client's map.
    pub(crate) epoch: Epoch,
    /// The index of that map.
    pub(crate) map: LogIndex,
    /// The deadline, on the receiving node's clock (rule C4).
    pub(crate) until: Time,
    /// The time left for the whole call, across all nodes that the client tries, in microseconds.
    pub(crate) left_us: u64,
}

/// The response frame.
pub(crate) type TimedResponse = (ClockReading, ClientResponse);

/// The outcome of a client's call.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ClientResponse {
    /// The service's response.
    Answer {
        owner: NodeId,
        shard: ShardId,
        epoch: Epoch,
        #[serde(deserialize_with = "crate::wire::shared")]
        body: Bytes,
    },
    /// The service's own error.
    ServiceError(Bytes),
    /// Not executed. A retry, later or through another node, may succeed.
    NotExecuted(String),
    /// Not executed: the owner has no such service.
    NoSuchService { node: NodeId, service: String },
    /// Not executed: there is no such shard.
    NoSuchShard { shard: ShardId, shards: u32 },
    /// May have executed. The call is no longer running and no node can tell its outcome.
    Ambiguous(String),
    /// This attempt was not executed: the shard's epoch differs from the ticket's. Has a reason if an earlier attempt may have
    /// executed.
    EpochPassed(Option<String>),
    /// May have executed, or may still execute. The owner knows the outcome, so the client retries through any node.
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
            is_repeated_by_caller: false,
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
            // The client builds its own deadline error from this.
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

/// Delivers one call from a client. Returns `None` if the request is malformed.
pub(crate) async fn serve(node: &Arc<Node>, from: &Peer, request: &Bytes) -> Option<Encoded> {
    let caller = Caller {
        name: from.instance.node.clone(),
        kind: from.kind,
    };
    let (request, ticket, metadata): (ClientRequest, ClientTicket, Metadata) =
        decode_shared(request)?;
    let mut request = request.into_request();
    request.metadata = metadata;
    let response = match request.check_size() {
        Ok(()) => match rejection(node, from, &request.service, &request.body) {
            Some(response) => response,
            None => deliver_for_client(node, &request, caller, &ticket).await,
        },
        Err(error) => Err(error).into(),
    };
    let response: TimedResponse = (node.clock_reading(), response);
    let body = match &response.1 {
        ClientResponse::Answer { body, .. } => Some(body),
        _ => None,
    };
    Some(Encoded::around(&response, body))
}

async fn deliver_for_client(
    node: &Arc<Node>,
    request: &Request,
    caller: Caller,
    ticket: &ClientTicket,
) -> ClientResponse {
    let now = node.environment.now();
    let until = ticket.until.min(now + MAX_CALL_DURATION);
    let timeout = request.deadline.min(until.since(now));
    let delivery = Delivery {
        request,
        caller,
        until,
        client: Some(ClientCall {
            id: ticket.id,
            cluster: ticket.cluster,
            epoch: ticket.epoch,
            map: ticket.map,
            left: Duration::from_micros(ticket.left_us).min(MAX_CALL_DURATION),
            respond_by: now + timeout,
        }),
    };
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
            maybe_executed.unwrap_or_else(|| "the owner is still working on it".to_owned()),
        ),
        None => Err(progress.timed_out()).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{decode, encode};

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
