//! Preparing shards: the leader's lists, and the task that runs the services' hooks for them (rule T1).

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;

use super::ledger::{Ledger, Step};
use super::stream::{self, List, Opening};
use super::{Error, Mover, bulk};
use crate::api::handle::Cluster;
use crate::engine::io::Round;
use crate::node::Node;
use crate::testing::mutants::{Mutant, mutated};
use crate::transport::Stream;
use crate::types::ids::{Epoch, Instance, ShardId};
use crate::types::moves::IncomingShard;

/// The leader's side: sends a node its list, and returns when there is no point in waiting any longer.
pub(crate) async fn request(
    node: &Node,
    to: &Instance,
    round: Round,
    shards: Vec<(ShardId, Epoch)>,
    timeout: Duration,
) {
    let list = List {
        round,
        timeout,
        shards,
    };
    if *to == node.instance {
        return accept(node, list).await;
    }
    let exchange = async {
        let mut stream = stream::open(node, to, &Opening::Prepare(list)).await?;
        stream::read::<()>(&mut stream).await
    };
    // Longer than the engine waits, so that a timeout is not taken for a response.
    let timeout = timeout.saturating_add(node.moves.timing.drain_timeout);
    if let Err(error) = stream::within(node, timeout, exchange).await {
        tracing::debug!(node = %node.instance, %to, %error, "a node did not confirm its preparation");
    }
}

pub(super) async fn serve(node: &Node, list: List, stream: Stream) -> Result<(), Error> {
    accept(node, list).await;
    stream::finish(node, stream).await
}

/// Records the list, and waits until its shards are prepared, it is replaced, or it expires.
async fn accept(node: &Node, list: List) {
    let moves = &node.moves;
    let lifetime = list.timeout.saturating_add(moves.timing.drain_timeout);
    let until = node.environment.now() + lifetime;
    moves.update(|ledger| ledger.want(list.round, list.shards, until));
    let prepared = moves.until(|ledger| ledger.has_prepared(list.round));
    node.environment.timeout(lifetime, prepared).await;
}

/// Runs the `prepare` and `cancel_prepare` hooks, one step at a time, for as long as the node runs.
pub(crate) async fn run(node: Arc<Node>) {
    let mut changes = node.changes.subscribe();
    let stopped = changes.wait_for(|_| node.is_stopped()).map(drop);
    tokio::select! {
        biased;
        () = stopped => {}
        () = expire_lists(&node) => {}
        () = run_steps(&node) => {}
    }
}

async fn expire_lists(node: &Node) {
    let moves = &node.moves;
    loop {
        let until = moves.ledger().wanted_until();
        let replaced = moves.until(|ledger| ledger.wanted_until() != until);
        let Some(until) = until else {
            replaced.await;
            continue;
        };
        tokio::select! {
            biased;
            () = replaced => {}
            () = node.environment.sleep_until(until) => moves.update(|ledger| ledger.expire(node.environment.now())),
        }
    }
}

async fn run_steps(node: &Arc<Node>) {
    let moves = &node.moves;
    let mut changes = moves.changes.subscribe();
    loop {
        let step = moves.ledger().start_step();
        let Some(step) = step else {
            let _ = changes.changed().await;
            continue;
        };
        let started_at = node.environment.now();
        let hooks = moves.movers.iter().map(|(name, mover)| {
            let step = &step;
            async move {
                match step {
                    Step::Prepare(shards) => prepare(node, name, mover, shards).await,
                    Step::Cancel(shards) => cancel(node, name, mover, shards).await,
                }
            }
        });
        let took = tokio::select! {
            biased;
            () = moves.until(Ledger::must_drop_step) => None,
            _ = join_all(hooks) => Some(node.environment.now().since(started_at)),
        };
        moves.update(|ledger| ledger.end_step(took));
    }
}

async fn prepare(
    node: &Arc<Node>,
    service: &str,
    mover: &Mover,
    by_owner: &BTreeMap<Instance, Vec<(ShardId, Epoch)>>,
) {
    let sources = by_owner.iter().filter(|_| mover.transfers);
    let fetches = sources.map(|(owner, shards)| bulk::fetch(node, service, owner, shards));
    let bulks: BTreeMap<_, _> = join_all(fetches).await.into_iter().flatten().collect();
    let mut incoming = Vec::new();
    for (owner, shards) in by_owner {
        incoming.extend(shards.iter().map(|&(shard, _)| IncomingShard {
            shard,
            from: owner.node.clone(),
            bulk: bulks.get(&shard).map(|bulk| bulk.bytes.clone()),
        }));
    }
    let hook = mover.hooks.prepare(Cluster::for_service(node), incoming);
    let reason = match AssertUnwindSafe(hook).catch_unwind().await {
        Ok(Ok(())) => {
            node.report_hook(service, "prepare", Ok(()));
            let mut ledger = node.moves.ledger();
            for (shard, bulk) in bulks {
                if let Some(mark) = bulk.mark {
                    ledger.accept_bulk(shard, service, mark);
                }
            }
            return;
        }
        Ok(Err(error)) => error.reason,
        Err(_) => "it panicked".to_owned(),
    };
    node.counters.add("prepare hooks failed");
    node.report_hook(service, "prepare", Err(&reason));
    tracing::warn!(node = %node.instance, %service, %reason, "a prepare hook failed; the shards move anyway");
}

async fn cancel(node: &Arc<Node>, service: &str, mover: &Mover, shards: &[ShardId]) {
    if mutated(Mutant::PreparationNeverCancelled) {
        return;
    }
    node.counters.add("preparations called off");
    let cluster = Cluster::for_service(node);
    let hook = AssertUnwindSafe(mover.hooks.cancel_prepare(cluster, shards.to_vec()));
    let timeout = node.moves.timing.acquire_timeout;
    let ended = node.environment.timeout(timeout, hook.catch_unwind()).await;
    let outcome = ended.and_then(Result::ok).ok_or("it panicked or timed out");
    node.report_hook(service, "cancel_prepare", outcome);
    if outcome.is_err() {
        tracing::warn!(node = %node.instance, %service, "a cancel_prepare hook panicked or timed out");
    }
}
