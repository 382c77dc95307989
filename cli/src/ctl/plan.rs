//! `funk ctl plan`: previews the moves that a change of nodes or capacities would cause.

use clap::Args;
use funk::{Cordon, NodeId, Plan, PlanError};

use super::{CommonArgs, direction, json, shards};
use crate::arguments::node_name;
use crate::failure::Failure;

pub(super) const EXAMPLES: &str = "\
Examples:
  funk ctl plan --without n3                   # what a drain of n3 would move, and where to
  funk ctl plan --with n4 --with n5:2          # two more nodes, the second twice as large
  funk ctl plan --with n1:2 --json | jq .shards

A restart moves the same shards twice: away, and back.

Exit status: 0 the plan is possible; 1 it is not, or no node responded; 2 invalid arguments.";

/// Arguments of `funk ctl plan`.
#[derive(Args, Clone, Debug)]
pub(super) struct PlanArgs {
    /// A node that would leave or be drained; can be repeated
    #[arg(long, value_name = "NODE", value_parser = node_name)]
    without: Vec<NodeId>,
    /// A node that would join, or change to this capacity (default: 1); can be repeated
    #[arg(long, value_name = "NODE[:CAPACITY]", value_parser = sized)]
    with: Vec<(NodeId, u32)>,
    #[command(flatten)]
    common: CommonArgs,
}

fn sized(text: &str) -> Result<(NodeId, u32), String> {
    let (node, capacity) = text.split_once(':').unwrap_or((text, "1"));
    let capacity = capacity.parse();
    let capacity = capacity.map_err(|_| "expected a capacity, for example n4:2".to_owned())?;
    Ok((node_name(node)?, capacity))
}

pub(super) async fn run(arguments: &PlanArgs) -> Result<Vec<String>, Failure> {
    let asked = arguments
        .common
        .ask(async |client, addr| Ok((client.shard_map(addr).await?, client.status(addr).await?)));
    let (map, status) = asked.await?;
    let mut plan = Plan::new(&map);
    for member in &status.members {
        if member.cordon == Some(Cordon::Cordoned) {
            plan.cordoned(&member.node);
        }
    }
    let planned = change(&mut plan, arguments).map_err(Failure::error)?;
    if arguments.common.json {
        return Ok(vec![json(&planned)]);
    }
    let moved = planned.moves.iter().map(|moved| moved.shards.len()).sum();
    let mut out = vec![format!("{} of {} would move", shards(moved), map.shards())];
    if status.orders.frozen {
        let note = "shards are frozen: those that could stay move after `funk ctl thaw`";
        out.push(crate::hints::complete(note));
    }
    for moved in &planned.moves {
        out.push(format!(
            "  {:<36} {:>7}",
            direction(moved),
            moved.shards.len()
        ));
    }
    out.push(String::new());
    out.push(format!("{:<16} {:>7} {:>7}", "node", "now", "then"));
    for (node, (now, then)) in &planned.shards {
        out.push(format!("{:<16} {now:>7} {then:>7}", node.as_str()));
    }
    Ok(out)
}

fn change(plan: &mut Plan, arguments: &PlanArgs) -> Result<funk::Planned, PlanError> {
    for node in &arguments.without {
        plan.without(node)?;
    }
    for (node, capacity) in &arguments.with {
        plan.with(node, *capacity)?;
    }
    plan.outcome()
}
