//! One attempt of a call: the request to the owner and its response, directly or through a relay.

use std::pin::pin;
use std::sync::Arc;

use super::abandon::unless_outdated;
use super::{Delivery, Owner};
use crate::node::Node;
use crate::node::routing::call_ids::CallId;
use crate::node::routing::messages::{CallRequest, CallResponse, CallTicket, TimedResponse};
use crate::node::routing::query_clock;
use crate::node::routing::relay::{self, Purpose};
use crate::node::routing::timeouts::CLOCK_QUERY_TIMEOUT;
use crate::types::ids::PeerAddr;
use crate::types::limits::MAX_FRAME_BYTES;
use crate::wire::{Encoded, PooledStream, RpcError, decode_shared};

pub(super) struct Exchange<'a> {
    /// The relay, if the owner cannot be reached directly.
    pub(super) via: Option<&'a PeerAddr>,
    pub(super) is_sent: &'a mut bool,
}

impl Exchange<'_> {
    async fn checkout(&self, node: &Node, to: &PeerAddr) -> Result<PooledStream, String> {
        let Some(via) = self.via else {
            return node
                .calls
                .checkout(to)
                .await
                .map_err(|error| error.to_string());
        };
        if let Some(pooled) = node.calls.take_idle(to, Some(via)) {
            return Ok(pooled);
        }
        // Boxed to keep the future of every call small.
        let (peer, stream) = Box::pin(relay::connect(node, to, via, Purpose::Call)).await?;
        Ok(node.calls.wrap(peer, stream, Some(via.clone())))
    }

    pub(super) async fn run(
        &mut self,
        node: &Arc<Node>,
        delivery: &Delivery<'_>,
        to: &PeerAddr,
        owner: &Owner,
        id: CallId,
        mut message: CallRequest<'_>,
    ) -> Result<CallResponse, String> {
        let describe = |error: RpcError| match error {
            RpcError::NotSent(reason) => reason.to_string(),
            RpcError::Lost(reason) => reason.to_string(),
        };
        let malformed = || {
            node.counters.add("malformed call responses");
            format!("malformed response from {}", owner.instance.node)
        };
        let shard = message.shard;
        let _permit = {
            let acquire = pin!(node.rpc.acquire(to, Some(&*delivery.request.service)));
            unless_outdated(node, shard, owner, acquire).await?
        };
        loop {
            let mut pooled = {
                let checkout = pin!(self.checkout(node, to));
                unless_outdated(node, shard, owner, checkout).await??
            };
            let (peer, is_used) = (pooled.peer.clone(), pooled.is_used());
            let now = node.environment.now();
            let left = match &delivery.client {
                Some(client) => client.left,
                None => delivery.until.since(now),
            };
            message.time_left_us = left.as_micros() as u64;
            let Some(until) = node.clocks.translate(&peer.instance, now, delivery.until) else {
                match self.via {
                    // A new relayed stream brings a fresh reading.
                    Some(_) if is_used => continue,
                    Some(_) => return Err("its clock reading is too old".to_owned()),
                    None => {}
                }
                let query = async {
                    let (peer, stream) = node.rpc.connect(to).await?;
                    Ok((query_clock(stream, &peer).await?, peer.instance))
                };
                let query = pin!(node.environment.timeout(CLOCK_QUERY_TIMEOUT, query));
                let response = unless_outdated(node, shard, owner, query).await?;
                let response = response.ok_or("the query for its clock timed out")?;
                let (reading, instance) = response.map_err(describe)?;
                let received_at = node.environment.now();
                node.clocks.record(&instance, reading, received_at);
                // Otherwise the stream leads to an earlier incarnation.
                if peer.instance == instance {
                    node.calls.checkin(to, pooled);
                }
                continue;
            };
            let ticket = CallTicket {
                id,
                epoch: owner.epoch,
                until,
                idempotent: delivery.request.idempotent,
            };
            let request =
                Encoded::around(&(&message, ticket, delivery.context()), Some(&message.body));
            let response = match pooled
                .ask(request.content(), MAX_FRAME_BYTES, self.is_sent)
                .await
            {
                // The pooled stream was already closed.
                Err(RpcError::NotSent(_)) if is_used => continue,
                response => response.map_err(describe)?,
            };
            let (reading, response): TimedResponse =
                decode_shared(&response).ok_or_else(malformed)?;
            let received_at = node.environment.now();
            node.clocks.record(&peer.instance, reading, received_at);
            node.calls.checkin(to, pooled);
            return Ok(response);
        }
    }
}
