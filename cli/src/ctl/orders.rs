//! The admin commands of `funk ctl`, each of which sends an [`Order`], and `funk ctl orders`.

use std::slice;

use funk::{NodeId, NodeStatus, Order, OrderError};
use serde_json::json;

use super::{CommonArgs, json};
use crate::client;
use crate::failure::Failure;

pub(super) const EXAMPLES: &str = "\
Examples:
  funk ctl pin 17 n3             and back: funk ctl unpin 17
  funk ctl freeze                before work on the network; funk ctl thaw afterwards
  funk ctl step-down --to n2
  funk ctl remove n4             permanently: the cluster stops waiting for it

Any node accepts these commands; the leader executes them. Pins and a freeze are standing orders: they survive restarts and changes
of leader until they are undone, and `funk ctl orders` lists them. With --tls, these commands need a certificate from
`funk ca issue DIR NAME --operator`, and --client NAME.

A node that is removed while it runs exits with status 0. If its supervisor starts it again, it joins again: disable the service.

Exit status: 0 it is done; 1 it is not, or no node responded; 2 invalid arguments.";

pub(super) async fn give(common: &CommonArgs, order: Order) -> Result<Vec<String>, Failure> {
    let (client, addresses) = common.client.start(slice::from_ref(&common.connect))?;
    // A query waits for a slow node, because an order that has timed out may have taken effect.
    _ = client::status(&client, &addresses).await;
    let mut given = Err(OrderError::Unreachable("there is no address".to_owned()));
    for addr in &addresses {
        given = client.order(*addr, order.clone()).await;
        if !matches!(given, Err(OrderError::Unreachable(_))) {
            break;
        }
    }
    let status = match given {
        Ok(()) => client::status(&client, &addresses).await.ok(),
        Err(_) => None,
    };
    let owner = match (&order, &status) {
        (Order::Pin { shard, .. }, Some(status)) => {
            let map = client.shard_map(status.addr).await.ok();
            map.and_then(|map| Some(map.owner(*shard)?.node.clone()))
        }
        _ => None,
    };
    client.close().await;
    given.map_err(Failure::error)?;
    // A removed node may no longer respond.
    Ok(vec![done(
        common.json,
        &order,
        status.as_ref(),
        owner.as_ref(),
    )])
}

/// Lists the standing orders.
pub(super) async fn list(common: &CommonArgs) -> Result<Vec<String>, Failure> {
    let asked = common.ask(async |client, addr| client.status(addr).await);
    let orders = asked.await?.orders;
    if common.json {
        return Ok(vec![json(&orders)]);
    }
    let frozen = orders.frozen.then(|| "shards are frozen".to_owned());
    let pins = orders
        .pins
        .iter()
        .map(|(shard, node)| format!("shard {shard} is pinned to {node}"));
    let admitted = orders
        .admitted
        .iter()
        .map(|node| format!("{node} may join"));
    let all: Vec<_> = frozen.into_iter().chain(pins).chain(admitted).collect();
    Ok(match all.is_empty() {
        true => vec!["no standing orders".to_owned()],
        false => all,
    })
}

/// Describes the result of an order.
fn done(
    as_json: bool,
    order: &Order,
    status: Option<&NodeStatus>,
    owner: Option<&NodeId>,
) -> String {
    let leader = status.and_then(|status| status.leader.as_ref());
    let (what, text) = match order {
        Order::Pin { shard, .. } => {
            let node = status.and_then(|status| status.orders.pins.get(shard));
            let to = node.map(|node| format!(" to {node}")).unwrap_or_default();
            let what = json!({ "order": "pin", "shard": shard, "node": node, "owner": owner });
            let yet = match owner {
                Some(owner) if Some(owner) != node => {
                    format!(", which cannot have it at present: {owner} has it until then")
                }
                _ => String::new(),
            };
            (what, format!("shard {shard} is pinned{to}{yet}"))
        }
        Order::Unpin { shard } => {
            let what = json!({ "order": "unpin", "shard": shard });
            (what, format!("shard {shard} is no longer pinned"))
        }
        Order::Freeze => (
            json!({ "order": "freeze" }),
            "shards stay where they are".to_owned(),
        ),
        Order::Thaw => (json!({ "order": "thaw" }), "shards may move".to_owned()),
        Order::StepDown { .. } => {
            let what = json!({ "order": "step-down", "leader": leader });
            let who = leader.map_or("another node", |leader| leader.as_str());
            (what, format!("{who} leads"))
        }
        Order::Remove { node } => {
            let what = json!({ "order": "remove", "node": node });
            (what, format!("{node} is no longer a member"))
        }
        Order::Admit { node } => {
            let what = json!({ "order": "admit", "node": node });
            (what, format!("{node} may join"))
        }
        order => (json!({ "order": format!("{order:?}") }), "done".to_owned()),
    };
    match as_json {
        true => json(&what),
        false => text,
    }
}
