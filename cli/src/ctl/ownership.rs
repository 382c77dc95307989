//! `funk ctl nodes`, `endpoints`, `shards` and `shard`: membership and ownership.

use clap::Args;
use funk::key::shard_of;
use funk::{MapChange, NodeId, ShardId};
use funk_http::internal::status::without_passwords;
use serde_json::json;

use super::{CommonArgs, age, json};
use crate::failure::Failure;

pub(super) const EXAMPLES: &str = "\
Examples:
  funk ctl shard cart-17
  funk ctl shard --id 493 --json

The time and reason of a move may be missing: a node remembers only the last 1,000 changes since its own start.

With --json, `since_ms` is when the owner got the shard, in milliseconds since 1970.

Exit status: 0 there is such a shard; 1 there is none, or no node responded; 2 invalid arguments.";

/// Arguments of `funk ctl shard`.
#[derive(Args, Clone, Debug)]
pub(super) struct ShardArgs {
    /// The key that requests use
    #[arg(value_name = "KEY", required_unless_present = "id")]
    key: Option<String>,
    /// The number of the shard instead of a key
    #[arg(long, value_name = "SHARD", conflicts_with = "key")]
    id: Option<u32>,
    #[command(flatten)]
    common: CommonArgs,
}

pub(super) async fn nodes(common: &CommonArgs) -> Result<Vec<String>, Failure> {
    let asked = common.ask(async |client, addr| client.status(addr).await);
    let status = asked.await?;
    if common.json {
        let line = |member| {
            let mut line = json!(member);
            line["cluster_fault_tolerance"] = json!(status.fault_tolerance);
            json(&line)
        };
        return Ok(status.members.iter().map(line).collect());
    }
    let mut out = crate::status::members(&status);
    if let Some(tolerance) = crate::status::fault_tolerance(&status) {
        out.extend([String::new(), format!("voters: {tolerance}")]);
    }
    Ok(out)
}

pub(super) async fn endpoints(common: &CommonArgs, filter: &str) -> Result<Vec<String>, Failure> {
    let asked = common.ask(async |client, addr| client.status(addr).await);
    let endpoints = without_passwords(asked.await?).endpoints;
    let wanted = endpoints.iter().filter(|(name, _)| name.contains(filter));
    let lines = wanted.flat_map(|(name, nodes)| {
        nodes.iter().map(move |(node, value)| match common.json {
            true => json(&json!({ "endpoint": name, "node": node, "value": value })),
            false => format!("{name:<24} {:<16} {value}", node.as_str()),
        })
    });
    let text: Vec<_> = lines.collect();
    if text.is_empty() && !filter.is_empty() {
        return Err(Failure::error(format!(
            "no endpoint has {filter:?} in its name; `funk ctl endpoints` lists them"
        )));
    }
    Ok(match text.is_empty() && !common.json {
        true => vec!["no node offers an endpoint".to_owned()],
        false => text,
    })
}

pub(super) async fn shards(
    common: &CommonArgs,
    node: Option<&NodeId>,
) -> Result<Vec<String>, Failure> {
    let asked = common.ask(async |client, addr| client.shard_map(addr).await);
    let map = asked.await?;
    if let Some(node) = node
        && map.member(node).is_none()
    {
        let asked = common.ask(async |client, addr| client.status(addr).await);
        if asked
            .await?
            .members
            .iter()
            .all(|member| member.node != *node)
        {
            let hint = "`funk ctl nodes` lists those that are known";
            return Err(Failure::error(format!("there is no node {node}: {hint}")));
        }
    }
    let mut out = Vec::new();
    for shard in (0..map.shards()).map(ShardId) {
        let owner = map.owner(shard).map(|owner| &owner.node);
        if node.is_some() && owner != node {
            continue;
        }
        let epoch = map.epoch(shard);
        out.push(match common.json {
            true => json(&json!({ "shard": shard, "owner": owner, "epoch": epoch })),
            false => {
                let owner = owner.map_or("nobody", |owner| owner.as_str());
                format!("{:>7}  {owner:<16} {epoch}", shard.0)
            }
        });
    }
    Ok(out)
}

pub(super) async fn shard(arguments: &ShardArgs) -> Result<Vec<String>, Failure> {
    let asked = arguments.common.ask(async |client, addr| {
        let map = client.shard_map(addr).await?;
        let status = client.status(addr).await?;
        Ok((map, status, client.history(addr).await?))
    });
    let (map, status, history) = asked.await?;
    if map.shards() == 0 {
        return Err(Failure::error("the cluster has no shards yet"));
    }
    let shard = match (&arguments.key, arguments.id) {
        (Some(key), _) => shard_of(key.as_bytes(), map.shards()),
        (None, id) => ShardId(id.unwrap_or_default()),
    };
    if shard.0 >= map.shards() {
        let last = map.shards() - 1;
        return Err(Failure::error(format!(
            "there is no shard {shard}: the last one is {last}"
        )));
    }
    let owner = map.owner(shard).map(|owner| &owner.node);
    let mut members = status.members.iter();
    let addr = members
        .find(|member| Some(&member.node) == owner)
        .map(|member| member.addr);
    let came = last_move(&history, shard);
    if arguments.common.json {
        let (from, since_ms, reason) = match came {
            Some((change, from)) => (from, Some(change.at_ms), Some(&change.reason)),
            None => (None, None, None),
        };
        return Ok(vec![json(&json!({
            "shard": shard, "owner": owner, "addr": addr, "epoch": map.epoch(shard),
            "from": from, "since_ms": since_ms, "reason": reason,
        }))]);
    }
    let mut out = vec![format!("shard     {shard} of {}", map.shards())];
    let owner = owner.map_or("nobody", |owner| owner.as_str());
    let addr = addr.map(|addr| format!(" at {addr}")).unwrap_or_default();
    out.push(format!("owner     {owner}{addr}"));
    out.push(format!("token     {}", map.epoch(shard)));
    if let Some((change, from)) = came {
        let from = from.map_or("assigned".to_owned(), |from| format!("came from {from}"));
        out.push(format!("{from}, {}: {}", age(change), change.reason));
    }
    Ok(out)
}

/// The last change that gave the shard to another node, with the node that had it.
fn last_move(history: &[MapChange], shard: ShardId) -> Option<(&MapChange, Option<&NodeId>)> {
    let in_force = history
        .iter()
        .rev()
        .filter(|change| change.took_ms.is_some());
    in_force
        .filter_map(|change| {
            let mut moves = change.moves.iter();
            let moved = moves.find(|moved| moved.shards.binary_search(&shard).is_ok())?;
            Some((change, moved.from.as_ref()))
        })
        .next()
}
