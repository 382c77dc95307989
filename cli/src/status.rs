//! `funk status`: a node's own state, and its view of the other members.

use std::collections::BTreeMap;
use std::slice;

use clap::Args;
use funk::NodeStatus;
use funk::status::MemberStatus;
use funk::{MemberState, NodeId, Orders, Role};
use funk_http::internal::status::without_passwords;
use futures_util::future::join_all;

use crate::arguments::{HostPort, host_port};
use crate::client::{self, ClientArgs};
use crate::failure::Failure;
use crate::hints::complete;
use crate::output::json;

const EXAMPLES: &str = "\
Examples:
  funk status --connect 127.0.0.1:7401
  funk status --connect 127.0.0.1:7401 --json --all | jq '[.node, .warnings]'
  funk status --connect 127.0.0.1:7401 --json | jq '.members[] | [.node, .state, .shards]'

The table lists the members as this node sees them. `kind` is what the node was started as, `role` what it does now: one leader,
followers that vote, non-voters that may get a vote later. `worker` is its number in the current shard map, and `shards` how many
it owns there.
Remarks say why a member gets no shards: it is cordoned or drained, its services are not ready, or it joined and left
too often. With --json the object also has counters of rare events.

Warnings come from all running members. With --json or --ready only this node is asked, unless you add --all.
As a readiness probe use --ready.

Exit status: 0 the node responded; 1 it did not; 2 invalid arguments; 3 with --ready, the node does not serve.";

/// With `--ready`: the node does not serve.
const NOT_READY: u8 = 3;

/// Arguments of `funk status`.
#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct StatusArgs {
    /// Address of the node to ask
    #[arg(long, value_name = "ADDR", value_parser = host_port, default_value = "127.0.0.1:7401")]
    connect: HostPort,
    #[command(flatten)]
    client: ClientArgs,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Also print the object of each other running member, one per line
    #[arg(long, requires = "json")]
    all: bool,
    /// Exit with status 3 if the node does not serve: it has not joined a cluster, knows no leader or has no lease
    #[arg(long)]
    ready: bool,
}

pub(crate) async fn run(arguments: StatusArgs) -> Result<u8, Failure> {
    let (client, addresses) = arguments
        .client
        .start(slice::from_ref(&arguments.connect))?;
    let asked = client::status(&client, &addresses).await;
    client.close().await;
    let status = asked.map_err(|error| Failure::error(arguments.client.explain(&error)))?;
    let status = without_passwords(status);
    let others = match arguments.all || !(arguments.json || arguments.ready) {
        true => others(&arguments.client, &status).await,
        false => Vec::new(),
    };
    let line = |(node, asked): &Other| match asked {
        Ok(other) => json(other),
        Err(reason) => json(&serde_json::json!({"node": node, "error": reason})),
    };
    let written = crate::write_out(match arguments.json {
        true => [json(&status)]
            .into_iter()
            .chain(others.iter().map(line))
            .collect(),
        false => Vec::from_iter(table(&status, &others).iter().map(|line| complete(line))),
    })?;
    if arguments.ready
        && let Err(why) = status.ready()
    {
        return Err(Failure::new(
            NOT_READY,
            format!("{} is not ready: {why}", status.node),
        ));
    }
    Ok(written)
}

/// Another member's own status, or why it is unknown.
type Other = (NodeId, Result<NodeStatus, String>);

/// Asks the other running members, because only the owner of a key knows that its work fails.
async fn others(arguments: &ClientArgs, status: &NodeStatus) -> Vec<Other> {
    let is_other =
        |member: &&MemberStatus| member.node != status.node && member.state == MemberState::Alive;
    let members = Vec::from_iter(status.members.iter().filter(is_other));
    if members.is_empty() {
        return Vec::new();
    }
    // A new client, because one that was started for a loopback address reaches no other machine.
    let started = arguments.start(&Vec::from_iter(
        members.iter().map(|member| HostPort::Address(member.addr)),
    ));
    let ask = async |member: &MemberStatus| {
        let asked = match &started {
            Ok((client, _)) => client
                .status(member.addr)
                .await
                .map(without_passwords)
                .map_err(|error| error.to_string()),
            Err(failure) => Err(failure.message.clone()),
        };
        (member.node.clone(), asked)
    };
    let others = join_all(members.into_iter().map(ask)).await;
    if let Ok((client, _)) = started {
        client.close().await;
    }
    others
}

fn table(status: &NodeStatus, others: &[Other]) -> Vec<String> {
    let mut out = Vec::new();
    let id = status
        .cluster_id
        .map_or("none yet".to_owned(), |id| id.to_string());
    let leader = status
        .leader
        .as_ref()
        .map_or("none known", |leader| leader.as_str());
    out.push(format!(
        "node      {} at {} (incarnation {})",
        status.node, status.addr, status.boot
    ));
    out.push(format!("cluster   {} (id {id})", status.cluster));
    out.push(format!("state     {}, {}", status.state, status.role));
    out.push(format!("leader    {leader}, term {}", status.term));
    if let Some(tolerance) = fault_tolerance(status) {
        out.push(format!("voters    {tolerance}"));
    }
    match status.pending {
        Some(pending) => out.push(format!("map       {}, pending {pending}", status.map_index)),
        None => out.push(format!("map       {}", status.map_index)),
    }
    out.push(format!("shards    {}", status.shards));
    out.push(format!("lease     {} ms left", status.lease_left_ms));
    if let Some(failover) = &status.failover {
        let (lease, cause) = (failover.lease_ms, &failover.cause);
        out.push(format!("failover  about {lease} ms, because {cause}"));
    }
    if let Some(waits_for) = &status.waits_for {
        out.push(format!("waits     {waits_for}"));
    }
    if let Some(orders) = orders(&status.orders) {
        out.push(format!("orders    {orders}"));
    }
    let mut versions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for member in status
        .members
        .iter()
        .filter(|member| member.worker.is_some())
    {
        if let Some(version) = status.app_versions.get(&member.node) {
            versions
                .entry(version)
                .or_default()
                .push(member.node.as_str());
        }
    }
    for (version, nodes) in versions {
        out.push(format!("version   {version:?} on {}", nodes.join(", ")));
    }
    for warning in &status.warnings {
        out.push(format!("warning   {warning}"));
    }
    for (node, asked) in others {
        match asked {
            Ok(other) => out.extend(
                other
                    .warnings
                    .iter()
                    .map(|warning| format!("warning   on {node}: {warning}")),
            ),
            Err(reason) => out.push(format!("unknown   whether {node} has problems: {reason}")),
        }
    }
    out.push(String::new());
    out.extend(members(status));
    out
}

/// How many more voters can fail, and why none should be stopped.
pub(crate) fn fault_tolerance(status: &NodeStatus) -> Option<String> {
    let tolerance = format!("{} more can fail", status.fault_tolerance?);
    Some(match &status.quorum_risk {
        Some(risk) => format!("{tolerance}; {risk}"),
        None => tolerance,
    })
}

/// A summary of the standing orders.
fn orders(orders: &Orders) -> Option<String> {
    let frozen = orders.frozen.then(|| "shards are frozen".to_owned());
    let pins = match orders.pins.len() {
        0 => None,
        1 => Some("1 shard is pinned".to_owned()),
        count => Some(format!("{count} shards are pinned")),
    };
    let all: Vec<String> = frozen.into_iter().chain(pins).collect();
    (!all.is_empty()).then(|| all.join(", ") + " (`funk ctl orders`)")
}

/// A table of the members.
pub(crate) fn members(status: &NodeStatus) -> Vec<String> {
    let mut out = vec![format!(
        "{:<16} {:<10} {:<10} {:<10} {:>6} {:>7}  {:<21} {:<16} remarks",
        "member", "state", "kind", "role", "worker", "shards", "address", "incarnation"
    )];
    for member in &status.members {
        let worker = member
            .worker
            .map_or("-".to_owned(), |worker| worker.to_string());
        let line = format!(
            "{:<16} {:<10} {:<10} {:<10} {:>6} {:>7}  {:<21} {:<16} {}",
            member.node.as_str(),
            member.state,
            format!("{:?}", member.kind).to_lowercase(),
            member.role,
            worker,
            member.shards,
            member.addr.to_string(),
            member.boot.to_string(),
            remarks(member, status.role != Role::NonMember)
        );
        out.push(line.trim_end().to_owned());
    }
    out
}

/// Why a member gets no shards. A non-member has no log, and so does not know the roles of the others.
fn remarks(member: &MemberStatus, knows_roles: bool) -> String {
    let cordon = member.cordon.map(|cordon| cordon.to_string());
    let unready = (!member.ready).then(|| "not ready".to_owned());
    let waits = member.waits_ms as f64 / 1e3;
    let waits = (member.waits_ms > 0)
        .then(|| format!("joined and left too often: no shards for {waits:.1} s"));
    let is_outside =
        knows_roles && member.role == Role::Unknown && member.state == MemberState::Alive;
    let outside = is_outside.then(|| {
        let node = &member.node;
        complete(&format!(
            "not a member yet; it may need `funk ctl admit {node}`"
        ))
    });
    let all: Vec<String> = [cordon, unready, waits, outside]
        .into_iter()
        .flatten()
        .collect();
    all.join(", ")
}
