//! `funk ctl cordon`, `funk ctl uncordon` and `funk ctl drain`: they control whether a node may own shards.

use std::slice;

use clap::Args;
use funk::{Cordon, CordonError, NodeId};

use super::CommonArgs;
use crate::arguments::node_name;
use crate::client;
use crate::failure::Failure;
use crate::output::errln;

pub(super) const CORDON: &str = "\
Examples:
  funk ctl cordon n3 --connect 127.0.0.1:7401
  funk ctl cordon n3 --connect 127.0.0.1:7401 --json

The node keeps the shards it owns and gets no new ones, until `funk ctl uncordon` or until it leaves the cluster. The
cordon survives restarts and changes of leader. --connect may name any node, not only the one to cordon.

Exit status: 0 the cordon is committed; 1 it is not, or no node responded; 2 invalid arguments.";

pub(super) const UNCORDON: &str = "\
Examples:
  funk ctl uncordon n3 --connect 127.0.0.1:7401

Undoes both `funk ctl cordon` and `funk ctl drain`: the node gets its share of the shards again.

Exit status: 0 the node may own shards again; 1 it may not, or no node responded; 2 invalid arguments.";

pub(super) const DRAIN: &str = "\
Examples:
  funk ctl drain n3 && systemctl restart database-of-n3 && funk ctl uncordon n3
  funk ctl drain n3 --connect 127.0.0.1:7401 --json | jq .shards

All shards of the node move to other nodes, and none come back until `funk ctl uncordon`. The node stays a member: it
votes, may lead, and forwards calls. The command returns when the node has no shards left. After a minute it stops
waiting, for example if no other node may own the shards or if requests on them do not complete. The drain itself continues,
and `funk status` shows how many shards are left. Before you stop a node, you need not drain it: on SIGTERM it hands
over its shards anyway.

Exit status: 0 the node has no shards; 1 it still has some, or no node responded; 2 invalid arguments.";

/// Arguments of all three.
#[derive(Args, Clone, Debug)]
pub(super) struct CordonArgs {
    /// Name of the node to change
    #[arg(value_name = "NODE", value_parser = node_name)]
    node: NodeId,
    #[command(flatten)]
    common: CommonArgs,
}

pub(super) async fn run(arguments: CordonArgs, cordon: Option<Cordon>) -> Result<u8, Failure> {
    let CordonArgs { node, common } = &arguments;
    let (client, addresses) = common.client.start(slice::from_ref(&common.connect))?;
    let mut set = Ok(());
    for addr in &addresses {
        set = client.set_cordon(*addr, node, cordon).await;
        if set.is_ok() {
            break;
        }
    }
    let status = match &set {
        Ok(()) => Some(client::status(&client, &addresses).await),
        Err(_) => None,
    };
    client.close().await;
    set.map_err(|error| Failure::error(explain(&error)))?;
    let status = status.and_then(Result::ok);
    // A drain usually precedes a stop.
    if let (Some(Cordon::Drained), Some(risk)) = (
        cordon,
        status
            .as_ref()
            .and_then(|status| status.quorum_risk.as_ref()),
    ) {
        errln!("warning: stop no voter now: {risk}");
    }
    let owned = status.and_then(|status| {
        let mut members = status.members.into_iter();
        let member = members.find(|member| member.node == *node)?;
        Some(member.shards)
    });
    let text = if common.json {
        let json = serde_json::json!({ "node": node, "cordon": cordon, "shards": owned });
        json.to_string()
    } else {
        let owned = owned.map_or("an unknown number of".to_owned(), |owned| owned.to_string());
        match cordon {
            Some(Cordon::Cordoned) => {
                format!("{node} is cordoned: it keeps its {owned} shards and gets no others.")
            }
            Some(Cordon::Drained) => format!("{node} is drained: it has {owned} shards."),
            None => format!("{node} may own shards again; it has {owned} shards."),
        }
    };
    crate::write_out([text])
}

fn explain(error: &CordonError) -> String {
    match error {
        CordonError::Unknown(_) => format!("{error}; `funk status` lists the nodes"),
        error => error.to_string(),
    }
}
