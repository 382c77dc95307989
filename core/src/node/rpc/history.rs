//! Serves the history of the shard map, and collects the other nodes' phase times.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;

use super::send::query_with;
use crate::node::Node;
use crate::telemetry::map_history::{MapChange, PhaseTimes, ShardMove};
use crate::types::ids::{LogIndex, PeerAddr};
use crate::wire::{StreamKind, decode, encode};

/// Timeout for another node's history.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The fields of a [`MapChange`] in the first list of a response.
type Fields = (
    (LogIndex, String, u64, Option<u64>),
    [u64; 3],
    (Option<LogIndex>, usize, Vec<ShardMove>),
);
/// The times of the phases of a planned move, in the second list.
type MoveTimes = [u64; 2];

/// Responds with all changes. A request with a number gets only so many, without their lists of shards.
pub(super) fn serve(node: &Node, request: &[u8]) -> Bytes {
    let count: Option<usize> = decode(request);
    let mut changes = node.history.latest(count.unwrap_or(usize::MAX));
    if count.is_some() {
        changes.iter_mut().for_each(|change| change.moves.clear());
    }
    write(changes)
}

fn write(changes: Vec<MapChange>) -> Bytes {
    let split = |change: MapChange| {
        let phases = change.phases;
        let fields = (
            (change.map, change.reason, change.at_ms, change.took_ms),
            [phases.drain_us, phases.release_us, phases.acquire_us],
            (change.superseded_by, change.moved, change.moves),
        );
        (fields, [phases.prepare_us, phases.transfer_us])
    };
    let both: (Vec<Fields>, Vec<MoveTimes>) = changes.into_iter().map(split).unzip();
    encode(&both)
}

pub(crate) fn read(response: &[u8]) -> Option<Vec<MapChange>> {
    let (fields, move_times): (Vec<Fields>, Vec<MoveTimes>) = decode(response)?;
    let join = |(fields, [prepare_us, transfer_us]): (Fields, MoveTimes)| {
        let ((map, reason, at_ms, took_ms), times, (superseded_by, moved, moves)) = fields;
        let [drain_us, release_us, acquire_us] = times;
        let phases = PhaseTimes {
            drain_us,
            release_us,
            acquire_us,
            prepare_us,
            transfer_us,
        };
        MapChange {
            map,
            reason,
            at_ms,
            took_ms,
            phases,
            superseded_by,
            moved,
            moves,
        }
    };
    Some(fields.into_iter().zip(move_times).map(join).collect())
}

/// Gives this node's latest changes the phase times of the slowest node that responds.
pub(crate) async fn collect_phase_times(node: &Node, count: usize) {
    let members = node.status.load().members.clone();
    let others = members.values();
    let others =
        others.filter(|member| member.state.is_there() && member.instance != node.instance);
    let queries = others.map(|member| async {
        let to = PeerAddr {
            node: Some(member.instance.node.clone()),
            addr: member.addr,
        };
        let kind = StreamKind::History;
        let response = query_with(&node.rpc, &to, kind, &count, RESPONSE_TIMEOUT, read);
        response.await.unwrap_or_default()
    });
    for theirs in join_all(queries).await {
        node.history.add_phases(&theirs);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_stand_still() {
        let golden =
            b"\x01\x05\x01r\x06\x01\x07\x01\x02\x03\x00\x01\x01\x00\x01\x01b\x01\x09\x01\x04\x00";
        let changes = read(golden).unwrap();
        let phases = changes[0].phases;
        assert_eq!((phases.acquire_us, phases.prepare_us), (3, 4));
        assert_eq!(write(changes), golden[..]);
    }
}
