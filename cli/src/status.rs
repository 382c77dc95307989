//! `funk status`: a node's own state, and its view of the other members.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::slice;

use clap::Args;
use funk::NodeStatus;
use funk::status::MemberStatus;
use funk::{MemberState, Orders, Role};

use crate::arguments::{HostPort, host_port};
use crate::client::{self, ClientArgs};
use crate::failure::Failure;

const EXAMPLES: &str = "\
Examples:
  funk status --connect 127.0.0.1:7401
  funk status --connect 127.0.0.1:7401 --json | jq '.members[] | [.node, .state, .shards]'

The table lists the members as this node sees them. `kind` is what the node was started as, `role` what it does now: one leader,
followers that vote, non-voters that may get a vote later. `worker` is its number in the current shard map, and `shards` how many
it owns there.
Remarks say why a member gets no shards: it is cordoned or drained, its services are not ready, or it joined and left
too often. With --json the object also has counters of rare events.

As a readiness probe use --ready.

Exit status: 0 the node responded; 1 it did not; 2 invalid arguments; 3 with --ready, the node does not serve.";

/// With `--ready`: the node does not serve.
const NOT_READY: u8 = 3;

/// Arguments of `funk status`.
#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct StatusArgs {
    /// Address of the node to ask
    #[arg(long, value_name = "ADDR", value_parser = host_port)]
    connect: HostPort,
    #[command(flatten)]
    client: ClientArgs,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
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
    let text = if arguments.json {
        let json = serde_json::to_string(&status);
        json.expect("text and numbers always encode") + "\n"
    } else {
        table(&status)
    };
    let written = crate::write_out(&text)?;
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

fn table(status: &NodeStatus) -> String {
    let mut out = String::new();
    // Writing to a string cannot fail.
    let _ = lines(&mut out, status);
    out
}

fn lines(out: &mut String, status: &NodeStatus) -> std::fmt::Result {
    let id = status
        .cluster_id
        .map_or("none yet".to_owned(), |id| id.to_string());
    let leader = status
        .leader
        .as_ref()
        .map_or("none known", |leader| leader.as_str());
    writeln!(
        out,
        "node      {} at {} (incarnation {})",
        status.node, status.addr, status.boot
    )?;
    writeln!(out, "cluster   {} (id {id})", status.cluster)?;
    writeln!(out, "state     {}, {}", status.state, status.role)?;
    writeln!(out, "leader    {leader}, term {}", status.term)?;
    if let Some(tolerance) = fault_tolerance(status) {
        writeln!(out, "voters    {tolerance}")?;
    }
    match status.pending {
        Some(pending) => writeln!(out, "map       {}, pending {pending}", status.map_index)?,
        None => writeln!(out, "map       {}", status.map_index)?,
    }
    writeln!(out, "shards    {}", status.shards)?;
    writeln!(out, "lease     {} ms left", status.lease_left_ms)?;
    if let Some(failover) = &status.failover {
        let (lease, cause) = (failover.lease_ms, &failover.cause);
        writeln!(out, "failover  about {lease} ms, because {cause}")?;
    }
    if let Some(waits_for) = &status.waits_for {
        writeln!(out, "waits     {waits_for}")?;
    }
    if let Some(orders) = orders(&status.orders) {
        writeln!(out, "orders    {orders}")?;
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
        writeln!(out, "version   {version:?} on {}", nodes.join(", "))?;
    }
    for warning in &status.warnings {
        writeln!(out, "warning   {warning}")?;
    }
    writeln!(out)?;
    members(out, &status.members)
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

/// A table of them.
pub(crate) fn members(out: &mut String, members: &[MemberStatus]) -> std::fmt::Result {
    writeln!(
        out,
        "{:<16} {:<10} {:<10} {:<10} {:>6} {:>7}  {:<21} {:<16} remarks",
        "member", "state", "kind", "role", "worker", "shards", "address", "incarnation"
    )?;
    for member in members {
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
            remarks(member)
        );
        writeln!(out, "{}", line.trim_end())?;
    }
    Ok(())
}

/// Why a member gets no shards.
fn remarks(member: &MemberStatus) -> String {
    let cordon = member.cordon.map(|cordon| cordon.to_string());
    let unready = (!member.ready).then(|| "not ready".to_owned());
    let waits = member.waits_ms as f64 / 1e3;
    let waits = (member.waits_ms > 0)
        .then(|| format!("joined and left too often: no shards for {waits:.1} s"));
    let is_outside = member.role == Role::Unknown && member.state == MemberState::Alive;
    let outside = is_outside.then(|| "not a member yet; it may need `funk ctl admit`".to_owned());
    let all: Vec<String> = [cordon, unready, waits, outside]
        .into_iter()
        .flatten()
        .collect();
    all.join(", ")
}
