//! The nodes, and each of their problems once. It costs one status of each node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use funk::health::Effect;
use funk::status::MemberStatus;
use funk::{MemberState, NodeId, NodeStatus};
use funk_http::internal::NodeSummary;
use futures_util::FutureExt;
use futures_util::future::{join_all, select_ok};
use serde::Serialize;
use serde_json::{Value, json};

use super::http::respond;
use super::session::Session;
use crate::state::jobs::now_ms;

/// A member with its own status, or with the reason why that is unknown.
type Report = (MemberStatus, Result<NodeStatus, String>);

#[derive(Default, Serialize)]
struct Problem {
    /// Whether it keeps a node from serving.
    is_severe: bool,
    /// Each text with the nodes that report it.
    reasons: BTreeMap<String, Vec<NodeId>>,
    first_seen_ms: u64,
}

/// It also responds while the cluster is unreachable, with an `error`.
pub(super) async fn describe(State(session): State<Arc<Session>>) -> Response {
    let mut view = match survey(&session).await {
        Ok((first, reports)) => summarize(&session, &first, &reports),
        Err(reason) => json!({"error": reason}),
    };
    view["is_dev"] = session.access.is_dev.into();
    view["may_change"] = session.access.may_change.into();
    view["flags"] = session.link().connection.flags().into();
    respond(&view)
}

async fn status_at(session: &Session, address: SocketAddr) -> Result<NodeStatus, String> {
    let link = session.link();
    let client = link.client_for(address).await;
    let status = client.map_err(|failure| failure.message)?.status(address);
    (status.await).map_err(|error| link.connection.explain(&error))
}

/// The address and the status of any node that has joined. Only if the last contact fails are all known addresses tried.
async fn first_status(session: &Session) -> Result<(SocketAddr, NodeStatus), String> {
    let joined = |address| async move {
        match status_at(session, address).await? {
            status if status.shards > 0 => Ok((address, status)),
            status => Err(format!("{} has not joined a cluster yet", status.node)),
        }
    };
    let mut addresses = session.memory().contacts.clone();
    if let Some(last) = addresses.first()
        && let Ok(found) = joined(*last).await
    {
        return Ok(found);
    }
    let link = session.link();
    let (_, seeds) = link.client().await.map_err(|failure| failure.message)?;
    addresses.extend(seeds);
    let tries = Vec::from_iter(addresses.into_iter().map(|address| joined(address).boxed()));
    select_ok(tries).await.map(|(found, _)| found)
}

async fn report(session: &Session, first: &NodeStatus, member: &MemberStatus) -> Report {
    let status = match member.state {
        _ if member.node == first.node => Ok(first.clone()),
        MemberState::Alive | MemberState::Leaving => status_at(session, member.addr).await,
        MemberState::Suspect => Err("it has stopped responding to the other nodes".to_owned()),
        MemberState::Failed | MemberState::Left => Err("it is down".to_owned()),
    };
    (member.clone(), status)
}

async fn survey(session: &Session) -> Result<(NodeStatus, Vec<Report>), String> {
    let (reached_at, first) = first_status(session).await?;
    let mut reports = Vec::new();
    for member in &first.members {
        if member.state != MemberState::Left {
            reports.push(report(session, &first, member));
        }
    }
    let reports = join_all(reports).await;
    // A node without a leader may be cut off, so the next survey begins with another.
    let mut responding = Vec::from_iter(reports.iter().flat_map(|(_, status)| status));
    responding.sort_by_key(|status| status.leader.is_none());
    // Behind a NAT, a node's own address differs from the one that reaches it.
    let address = |status: &NodeStatus| match status.node == first.node {
        true => reached_at,
        false => status.addr,
    };
    session.memory().contacts = responding.into_iter().map(address).collect();
    Ok((first, reports))
}

/// By the names of the conditions, and of three problems that no node reports of itself.
fn problems(reports: &[Report]) -> BTreeMap<String, Problem> {
    let mut all = BTreeMap::<String, Problem>::new();
    for (member, status) in reports {
        let mut add = |name: &str, is_severe: bool, reason: &str| {
            let problem = all.entry(name.to_owned()).or_default();
            problem.is_severe |= is_severe;
            let nodes = problem.reasons.entry(reason.to_owned()).or_default();
            nodes.push(member.node.clone());
        };
        let status = match status {
            Ok(status) => status,
            Err(reason) if matches!(member.state, MemberState::Alive | MemberState::Leaving) => {
                add("node-unreachable", false, reason);
                continue;
            }
            Err(reason) => {
                add("node-down", true, reason);
                continue;
            }
        };
        for condition in &status.conditions {
            if condition.effect != Effect::Unsettled {
                let is_severe = condition.effect > Effect::Unsettled;
                add(&condition.name, is_severe, &condition.reason);
            }
        }
        if let (None, Err(reason)) = (&status.unhealthy, status.ready()) {
            add("node-not-ready", true, &reason);
        }
    }
    all
}

fn summarize(session: &Session, first: &NodeStatus, reports: &[Report]) -> Value {
    let mut problems = problems(reports);
    let first_seen_ms = &mut session.memory().first_seen_ms;
    first_seen_ms.retain(|name, _| problems.contains_key(name));
    for (name, problem) in &mut problems {
        problem.first_seen_ms = *first_seen_ms.entry(name.clone()).or_insert_with(now_ms);
    }
    let nodes = reports.iter();
    let nodes = nodes.map(|(member, own)| NodeSummary::new(member, first, own.as_ref().ok()));
    let mut statuses = reports.iter().flat_map(|(_, status)| status);
    json!({
        "name": first.cluster,
        "shards": first.shards,
        "has_leader": statuses.any(|status| status.leader.is_some()),
        "fault_tolerance": first.fault_tolerance,
        "nodes": Vec::from_iter(nodes),
        "problems": problems,
    })
}
