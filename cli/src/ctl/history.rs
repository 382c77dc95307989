//! `funk ctl history`: changes of the shard map, with their reasons and durations.

use clap::Args;
use funk::{MapChange, MemberState, ShardId};
use futures_util::future::join_all;

use super::{CommonArgs, age, direction, json, shards};
use crate::failure::Failure;

pub(super) const EXAMPLES: &str = "\
Examples:
  funk ctl history
  funk ctl history --shard 17
  funk ctl history --last 1000 --json | jq 'select(.reason | contains(\"n3\"))'

A node remembers the last 1,000 changes that it has seen since its start. Query the one that has run longest. The duration of each phase
is that of the slowest node: the next owners prepare the shards while they are still served, the last requests complete (drained), the
final state is transferred, the services release the shards, and the next owners acquire them.

Exit status: 0 the node responded; 1 it did not, or there is no such shard; 2 invalid arguments.";

/// Arguments of `funk ctl history`.
#[derive(Args, Clone, Debug)]
pub(super) struct HistoryArgs {
    /// Only changes that moved this shard
    #[arg(long, value_name = "SHARD")]
    shard: Option<u32>,
    /// Show at most N changes
    #[arg(long, value_name = "N", default_value = "20")]
    last: usize,
    #[command(flatten)]
    common: CommonArgs,
}

pub(super) async fn run(arguments: &HistoryArgs) -> Result<Vec<String>, Failure> {
    let asked = arguments.common.ask(async |client, addr| {
        let mut history = client.history(addr).await?;
        let status = client.status(addr).await?;
        let mut others = status.members;
        others.retain(|member| member.addr != addr && member.state == MemberState::Alive);
        // Each node knows only the duration of its own part.
        for theirs in join_all(others.iter().map(|member| client.history(member.addr))).await {
            add_phases(&mut history, &theirs.unwrap_or_default());
        }
        Ok((history, status.shards))
    });
    let (mut history, shard_count) = asked.await?;
    if let Some(shard) = arguments.shard.map(ShardId) {
        if shard.0 >= shard_count {
            return Err(Failure::error(format!(
                "there is no shard {shard}: the cluster has {shard_count}, numbered from 0"
            )));
        }
        for change in &mut history {
            change
                .moves
                .retain(|moved| moved.shards.binary_search(&shard).is_ok());
        }
        history.retain(|change| !change.moves.is_empty());
    }
    let first = history.len().saturating_sub(arguments.last);
    let shown = history[first..].iter();
    Ok(match arguments.common.json {
        true => shown.map(json).collect(),
        false => shown.flat_map(text).collect(),
    })
}

fn add_phases(history: &mut [MapChange], theirs: &[MapChange]) {
    for change in history {
        if let Some(same) = theirs.iter().find(|same| same.map == change.map) {
            change.phases = change.phases.longest(same.phases);
        }
    }
}

fn text(change: &MapChange) -> Vec<String> {
    let became = match (change.took_ms, change.superseded_by) {
        (Some(took), _) => format!("committed after {took} ms"),
        (None, Some(later)) => format!("replaced by {later} before it was committed"),
        (None, None) => "not committed yet".to_owned(),
    };
    let (age, map, reason) = (age(change), change.map, &change.reason);
    let moved = shards(change.moved);
    let mut out = vec![
        format!("{age:>12}  map {map}: {reason}"),
        format!("{:14}{moved} moved, {became}", ""),
    ];
    let times = change.phases;
    let phases = [
        ("prepared", times.prepare_us),
        ("drained", times.drain_us),
        ("transferred", times.transfer_us),
        ("released", times.release_us),
        ("acquired", times.acquire_us),
    ];
    let phases = phases.into_iter().filter(|(_, micros)| *micros > 0);
    let phases: Vec<String> = phases
        .map(|(phase, micros)| format!("{phase} in {} ms", micros.div_ceil(1_000)))
        .collect();
    if !phases.is_empty() {
        out.push(format!("{:14}{}", "", phases.join(", ")));
    }
    for moved in &change.moves {
        out.push(format!(
            "{:14}{:<36} {:>7}",
            "",
            direction(moved),
            moved.shards.len()
        ));
    }
    out
}
