//! `funk ctl`: read-only queries about a running cluster, and admin commands.

mod cordon;
mod diagnosis;
mod events;
mod history;
mod orders;
mod ownership;
mod plan;

use std::net::SocketAddr;
use std::slice;

use clap::{Args, Subcommand};
use funk::{CallError, Client, Cordon, MapChange, NodeId, Order, ShardId, ShardMove};

use crate::arguments::{HostPort, host_port, node_name};
use crate::client::ClientArgs;
use crate::failure::Failure;
use crate::output::json;

/// Arguments of `funk ctl`.
#[derive(Args, Clone, Debug)]
pub(crate) struct CtlArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Clone, Debug)]
enum Command {
    /// List the nodes with their state, role and number of shards
    Nodes(CommonArgs),
    /// List the addresses that the nodes offer for other purposes, such as HTTP
    Endpoints {
        /// Only endpoints whose name contains this
        #[arg(value_name = "FILTER", default_value = "")]
        filter: String,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// List the shards with their owners and fencing tokens
    Shards {
        /// Only the shards of this node
        #[arg(long, value_name = "NODE", value_parser = node_name)]
        node: Option<NodeId>,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Find out which node owns a key, since when, and why
    #[command(after_help = ownership::EXAMPLES)]
    Shard(ownership::ShardArgs),
    /// Show which shards would move if nodes joined, left or changed their capacity. This changes nothing
    #[command(after_help = plan::EXAMPLES)]
    Plan(plan::PlanArgs),
    /// Show the last changes of the shard map: why shards moved, which, and how long it took
    #[command(after_help = history::EXAMPLES)]
    History(history::HistoryArgs),
    /// List the standing orders: pinned shards, a freeze, admitted nodes
    Orders(CommonArgs),
    /// Show the recent events of a node
    #[command(after_help = events::EXAMPLES)]
    Events(events::EventsArgs),
    /// Collect the status, events and history of all nodes in one file for a bug report, without secrets
    #[command(after_help = diagnosis::EXAMPLES)]
    Diag(diagnosis::DiagnosisArgs),
    /// Give a node no new shards; it keeps the ones it owns
    #[command(after_help = cordon::CORDON)]
    Cordon(cordon::CordonArgs),
    /// Move all shards of a node to other nodes; it stays a member of the cluster
    #[command(after_help = cordon::DRAIN)]
    Drain(cordon::CordonArgs),
    /// Allow a cordoned or drained node to own shards again
    #[command(after_help = cordon::UNCORDON)]
    Uncordon(cordon::CordonArgs),
    /// Move a shard to a node and keep it there, regardless of the balance
    #[command(after_help = orders::EXAMPLES)]
    Pin {
        /// Number of the shard; `funk ctl shard KEY` prints it
        #[arg(value_name = "SHARD")]
        shard: u32,
        /// The node (default: the current owner)
        #[arg(value_name = "NODE", value_parser = node_name)]
        node: Option<NodeId>,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Allow a pinned shard to move again
    #[command(after_help = orders::EXAMPLES)]
    Unpin {
        /// Number of the shard
        #[arg(value_name = "SHARD")]
        shard: u32,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Stop rebalancing: shards move only if their node fails, leaves or is drained
    #[command(after_help = orders::EXAMPLES)]
    Freeze(CommonArgs),
    /// Resume rebalancing after `freeze`
    #[command(after_help = orders::EXAMPLES)]
    Thaw(CommonArgs),
    /// Transfer the leadership to another node
    #[command(after_help = orders::EXAMPLES)]
    StepDown {
        /// The new leader (default: the best-prepared node)
        #[arg(long, value_name = "NODE", value_parser = node_name)]
        to: Option<NodeId>,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Remove a node from the cluster. A running node hands over its shards first and then exits; a dead one is removed at once
    #[command(after_help = orders::EXAMPLES)]
    Remove {
        /// The node
        #[arg(value_name = "NODE", value_parser = node_name)]
        node: NodeId,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Allow a node to join a cluster whose nodes run with `--admit-by-hand`
    #[command(after_help = orders::EXAMPLES)]
    Admit {
        /// The node, which need not be running yet
        #[arg(value_name = "NODE", value_parser = node_name)]
        node: NodeId,
        #[command(flatten)]
        common: CommonArgs,
    },
}

/// The arguments of every `ctl` command: the node to contact, and the output format.
#[derive(Args, Clone, Debug)]
struct CommonArgs {
    /// Address of any node of the cluster
    #[arg(long, value_name = "ADDR", value_parser = host_port, default_value = "127.0.0.1:7401")]
    connect: HostPort,
    #[command(flatten)]
    client: ClientArgs,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(arguments: CtlArgs) -> Result<u8, Failure> {
    let lines = match arguments.command {
        Command::Nodes(common) => ownership::nodes(&common).await?,
        Command::Endpoints { filter, common } => ownership::endpoints(&common, &filter).await?,
        Command::Shards { node, common } => ownership::shards(&common, node.as_ref()).await?,
        Command::Shard(arguments) => ownership::shard(&arguments).await?,
        Command::Plan(arguments) => plan::run(&arguments).await?,
        Command::History(arguments) => history::run(&arguments).await?,
        Command::Orders(common) => orders::list(&common).await?,
        Command::Events(arguments) => return events::run(&arguments).await,
        Command::Diag(arguments) => diagnosis::run(&arguments).await?,
        Command::Cordon(target) => return cordon::run(target, Some(Cordon::Cordoned)).await,
        Command::Drain(target) => return cordon::run(target, Some(Cordon::Drained)).await,
        Command::Uncordon(target) => return cordon::run(target, None).await,
        Command::Pin {
            shard,
            node,
            common,
        } => {
            let shard = ShardId(shard);
            orders::give(&common, Order::Pin { shard, node }).await?
        }
        Command::Unpin { shard, common } => {
            let shard = ShardId(shard);
            orders::give(&common, Order::Unpin { shard }).await?
        }
        Command::Freeze(common) => orders::give(&common, Order::Freeze).await?,
        Command::Thaw(common) => orders::give(&common, Order::Thaw).await?,
        Command::StepDown { to, common } => orders::give(&common, Order::StepDown { to }).await?,
        Command::Remove { node, common } => orders::give(&common, Order::Remove { node }).await?,
        Command::Admit { node, common } => orders::give(&common, Order::Admit { node }).await?,
    };
    crate::write_out(lines)
}

impl CommonArgs {
    /// Sends the request to each address of the node in turn, until one responds.
    async fn ask<T>(
        &self,
        request: impl AsyncFn(&Client, SocketAddr) -> Result<T, CallError>,
    ) -> Result<T, Failure> {
        let (client, addresses) = self.client.start(slice::from_ref(&self.connect))?;
        let asked = crate::client::retry_timeouts(|| async {
            let mut asked = Err(CallError::Unreachable("there is no address".to_owned()));
            for &addr in &addresses {
                asked = request(&client, addr).await;
                if asked.is_ok() {
                    break;
                }
            }
            asked
        })
        .await;
        client.close().await;
        asked.map_err(|error| Failure::error(self.client.explain(&error)))
    }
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

/// Formats the age of a time that is given in milliseconds since 1970.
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
