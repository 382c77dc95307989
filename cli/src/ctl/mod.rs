//! `funk ctl`: questions about a running cluster, which change nothing, and the orders of operators.

mod diagnosis;
mod events;
mod history;
mod orders;
mod places;
mod plan;

use std::net::SocketAddr;
use std::slice;

use clap::{Args, Subcommand};
use funk::{CallError, Client, Cordon, MapChange, NodeId, Order, ShardId, ShardMove};
use serde::Serialize;

use crate::arguments::{Place, node_name, place};
use crate::client::ClientArgs;
use crate::cordon::{self, CordonArgs};
use crate::failure::Failure;

/// Arguments of `funk ctl`.
#[derive(Args, Clone, Debug)]
pub(crate) struct CtlArgs {
    #[command(subcommand)]
    question: Question,
}

#[derive(Subcommand, Clone, Debug)]
enum Question {
    /// List the nodes: who is there, who leads, and how many shards each owns
    Nodes(Asking),
    /// List the addresses that the nodes offer for other purposes, such as HTTP
    Endpoints {
        /// Only endpoints whose name contains this
        #[arg(value_name = "FILTER", default_value = "")]
        filter: String,
        #[command(flatten)]
        asking: Asking,
    },
    /// List the shards with their owners and fencing tokens
    Shards {
        /// Only those of this node
        #[arg(long, value_name = "NODE", value_parser = node_name)]
        node: Option<NodeId>,
        #[command(flatten)]
        asking: Asking,
    },
    /// Find out which node owns a key, since when, and why
    #[command(after_help = places::EXAMPLES)]
    Shard(places::ShardArgs),
    /// Show what would move if nodes came, went, or got another capacity. This changes nothing
    #[command(after_help = plan::EXAMPLES)]
    Plan(plan::PlanArgs),
    /// Show the last changes of the shard map: why shards moved, which, and how long it took
    #[command(after_help = history::EXAMPLES)]
    History(history::HistoryArgs),
    /// List the orders that stand: pinned shards, a freeze, admitted nodes
    Orders(Asking),
    /// Show what has happened on a node lately
    #[command(after_help = events::EXAMPLES)]
    Events(events::EventsArgs),
    /// Write what a bug report needs into one file: what all nodes say of themselves, without secrets
    #[command(after_help = diagnosis::EXAMPLES)]
    Diag(diagnosis::DiagnosisArgs),
    /// Give a node no new shards; it keeps the ones it owns
    #[command(after_help = cordon::CORDON)]
    Cordon(CordonTarget),
    /// Move all shards of a node to other nodes; it stays a member of the cluster
    #[command(after_help = cordon::DRAIN)]
    Drain(CordonTarget),
    /// Allow a cordoned or drained node to own shards again
    #[command(after_help = cordon::UNCORDON)]
    Uncordon(CordonTarget),
    /// Order: move a shard to a node and keep it there, whatever the balance
    #[command(after_help = orders::EXAMPLES)]
    Pin {
        /// Number of the shard; `funk ctl shard KEY` tells it
        #[arg(value_name = "SHARD")]
        shard: u32,
        /// The node (default: the one that has it)
        #[arg(value_name = "NODE", value_parser = node_name)]
        node: Option<NodeId>,
        #[command(flatten)]
        asking: Asking,
    },
    /// Order: let a pinned shard be anywhere again
    #[command(after_help = orders::EXAMPLES)]
    Unpin {
        /// Number of the shard
        #[arg(value_name = "SHARD")]
        shard: u32,
        #[command(flatten)]
        asking: Asking,
    },
    /// Order: keep all shards where they are, unless their node is gone, leaves or is drained
    #[command(after_help = orders::EXAMPLES)]
    Freeze(Asking),
    /// Order: let shards move again after `freeze`
    #[command(after_help = orders::EXAMPLES)]
    Thaw(Asking),
    /// Order: have another node lead
    #[command(after_help = orders::EXAMPLES)]
    StepDown {
        /// The node that is to lead (default: the one that is best prepared)
        #[arg(long, value_name = "NODE", value_parser = node_name)]
        to: Option<NodeId>,
        #[command(flatten)]
        asking: Asking,
    },
    /// Order: take a node out of the cluster. One that runs hands its shards over first and then ends; a dead one goes at once
    #[command(after_help = orders::EXAMPLES)]
    Remove {
        /// The node
        #[arg(value_name = "NODE", value_parser = node_name)]
        node: NodeId,
        #[command(flatten)]
        asking: Asking,
    },
    /// Order: allow a node to join a cluster whose nodes run with `--admit-by-hand`
    #[command(after_help = orders::EXAMPLES)]
    Admit {
        /// The node, which need not be there yet
        #[arg(value_name = "NODE", value_parser = node_name)]
        node: NodeId,
        #[command(flatten)]
        asking: Asking,
    },
}

/// Whom to ask, and how to show the answer.
#[derive(Args, Clone, Debug)]
struct Asking {
    /// Address of any node of the cluster
    #[arg(long, value_name = "ADDR", value_parser = place, default_value = "127.0.0.1:7401")]
    connect: Place,
    #[command(flatten)]
    client: ClientArgs,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

/// The arguments of `funk cordon`, except that `--connect` has a default, as in all `ctl` commands.
#[derive(Args, Clone, Debug)]
struct CordonTarget {
    /// Name of the node to change
    #[arg(value_name = "NODE", value_parser = node_name)]
    node: NodeId,
    #[command(flatten)]
    asking: Asking,
}

impl CordonTarget {
    async fn set(self, state: Option<Cordon>) -> Result<u8, Failure> {
        let arguments = CordonArgs {
            node: self.node,
            connect: self.asking.connect,
            client: self.asking.client,
            json: self.asking.json,
        };
        cordon::run(arguments, state).await
    }
}

pub(crate) async fn run(arguments: CtlArgs) -> Result<u8, Failure> {
    let text = match arguments.question {
        Question::Nodes(asking) => places::nodes(&asking).await?,
        Question::Endpoints { filter, asking } => places::endpoints(&asking, &filter).await?,
        Question::Shards { node, asking } => places::shards(&asking, node.as_ref()).await?,
        Question::Shard(arguments) => places::shard(&arguments).await?,
        Question::Plan(arguments) => plan::run(&arguments).await?,
        Question::History(arguments) => history::run(&arguments).await?,
        Question::Orders(asking) => orders::list(&asking).await?,
        Question::Events(arguments) => return events::run(&arguments).await,
        Question::Diag(arguments) => diagnosis::run(&arguments).await?,
        Question::Cordon(target) => return target.set(Some(Cordon::Cordoned)).await,
        Question::Drain(target) => return target.set(Some(Cordon::Drained)).await,
        Question::Uncordon(target) => return target.set(None).await,
        Question::Pin {
            shard,
            node,
            asking,
        } => {
            let shard = ShardId(shard);
            orders::give(&asking, Order::Pin { shard, node }).await?
        }
        Question::Unpin { shard, asking } => {
            let shard = ShardId(shard);
            orders::give(&asking, Order::Unpin { shard }).await?
        }
        Question::Freeze(asking) => orders::give(&asking, Order::Freeze).await?,
        Question::Thaw(asking) => orders::give(&asking, Order::Thaw).await?,
        Question::StepDown { to, asking } => orders::give(&asking, Order::StepDown { to }).await?,
        Question::Remove { node, asking } => orders::give(&asking, Order::Remove { node }).await?,
        Question::Admit { node, asking } => orders::give(&asking, Order::Admit { node }).await?,
    };
    crate::write_out(&text)
}

impl Asking {
    /// Asks the node, at the first of its addresses that answers.
    async fn ask<T>(
        &self,
        question: impl AsyncFn(&Client, SocketAddr) -> Result<T, CallError>,
    ) -> Result<T, Failure> {
        let (client, addresses) = self.client.start(slice::from_ref(&self.connect))?;
        let mut asked = Err(CallError::Unreachable("there is no address".to_owned()));
        for addr in addresses {
            asked = question(&client, addr).await;
            if asked.is_ok() {
                break;
            }
        }
        client.close().await;
        asked.map_err(|error| Failure::error(self.client.explain(&error)))
    }
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("text and numbers always encode") + "\n"
}

/// `n1 -> n2`.
fn direction(moved: &ShardMove) -> String {
    let name = |node: &Option<NodeId>| node.as_ref().map_or("nobody".to_owned(), NodeId::to_string);
    format!("{} -> {}", name(&moved.from), name(&moved.to))
}

fn shards(count: usize) -> String {
    match count {
        1 => "1 shard".to_owned(),
        count => format!("{count} shards"),
    }
}

/// How long ago this node heard of the change.
fn age(change: &MapChange) -> String {
    ago(change.at_ms)
}

/// How long ago that was, in milliseconds since 1970.
fn ago(at_ms: u64) -> String {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now_ms = now.map_or(0, |now| now.as_millis() as u64);
    let seconds = now_ms.saturating_sub(at_ms) / 1_000;
    match seconds {
        0..120 => format!("{seconds} s ago"),
        120..7_200 => format!("{} min ago", seconds / 60),
        7_200..172_800 => format!("{} h ago", seconds / 3_600),
        _ => format!("{} days ago", seconds / 86_400),
    }
}
