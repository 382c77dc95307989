//! Which calls need an operator's certificate (rule C9).
//!
//! Only the node that a client is connected to sees its certificate, and that node may run without `funk-state`. So this file knows
//! three facts of that crate's wire format, which its `access_tests` check.

use super::clients::ClientResponse;
use crate::node::Node;
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::{Peer, PeerKind};
use crate::types::ids::{Epoch, ShardId};
use crate::wire::encode;

const ENTITY_SERVICE: &str = "funk.entities";
/// The first byte of a message for a handler. Every other request, present or future, bypasses the program's own checks.
const ASK: u8 = 0;
/// `ErrorKind::Invalid`. Clients of earlier releases show the message of this error, and do not retry.
const INVALID: u8 = 10;

const NOT_ALLOWED: &str = "only operators may read, export or import stored entities: issue a certificate with \
    `funk ca issue DIR NAME --operator`, and pass `--client NAME`";

/// The response for a client that may not make this call.
pub(super) fn rejection(
    node: &Node,
    from: &Peer,
    service: &str,
    body: &[u8],
) -> Option<ClientResponse> {
    let is_allowed = service != ENTITY_SERVICE
        || body.first() == Some(&ASK)
        || from.kind == PeerKind::Node
        || node.transport.may_operate(from);
    if is_allowed || mutated(Mutant::AnyClientOperates) {
        return None;
    }
    node.counters.add("calls that need an operator refused");
    // No owner has seen the call. The client of entities reads only the body.
    Some(ClientResponse::Answer {
        owner: node.instance.node.clone(),
        shard: ShardId(0),
        epoch: Epoch(0),
        body: encode(&Err::<(), _>((INVALID, NOT_ALLOWED))),
    })
}
