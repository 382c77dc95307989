//! Detects restarts of the upstream program, and sends each new process its shards.
//!
//! The proxy keeps one connection to the program open and in use. When that breaks, or a connection is refused, the process has
//! exited, and its successor knows of no shards.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::internal::lock;
use funk::runtime::Environment;
use funk::{Epoch, OwnedShard, ShardId};
use serde_json::json;
use tokio::sync::{RwLock, watch};

use crate::upstream::Upstream;
use crate::upstream::client::{HookConnection, Probe};

/// Programs close connections that are idle for a few seconds.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Backoff before another attempt to reach the program, or to send it its shards.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// How long a new process may take to make all shards ready.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request waits for a process that knows its shard.
const REQUEST_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The shards that were posted to the program's `--acquire` hook.
pub(crate) struct Acquired {
    /// `--acquire`. Without it the program need not know anything.
    path: Option<String>,
    /// Write-locked while a new process is sent all shards, so that the set does not change meanwhile.
    shards: RwLock<Mutex<BTreeMap<ShardId, Epoch>>>,
    /// The current process has not been sent its shards.
    is_new: watch::Sender<bool>,
    /// Rises when a process has ended.
    generation: AtomicU64,
    /// The connection that is kept open.
    kept: Mutex<Option<Arc<Probe>>>,
}

/// What is posted to `--acquire` and `--release`.
pub(crate) fn list(shards: &[OwnedShard]) -> String {
    list_with(shards, &BTreeSet::new())
}

fn list_with(shards: &[OwnedShard], current: &BTreeSet<ShardId>) -> String {
    let shard = |owned: &OwnedShard| {
        let mut shard = json!({"shard": owned.shard.0, "epoch": owned.epoch.0});
        if current.contains(&owned.shard) {
            shard["current"] = true.into();
        }
        shard
    };
    let shards: Vec<_> = shards.iter().map(shard).collect();
    json!({"shards": shards}).to_string()
}

impl Acquired {
    pub(crate) fn new(path: Option<String>) -> Self {
        Self {
            path,
            shards: RwLock::default(),
            is_new: watch::Sender::new(false),
            generation: AtomicU64::new(0),
            kept: Mutex::default(),
        }
    }

    /// Has the program make these shards ready. The `importer` process has the state of the `current` ones.
    pub(crate) async fn acquire(
        &self,
        program: &Upstream,
        shards: &[OwnedShard],
        (importer, mut current): (Option<u64>, BTreeSet<ShardId>),
    ) -> Result<(), String> {
        let Some(path) = &self.path else {
            return Ok(());
        };
        let acquired = self.shards.read().await;
        let content = || {
            if self.generation() != importer {
                current.clear();
            }
            Some(list_with(shards, &current))
        };
        program.ask_with(path, content).await?;
        let shards = shards.iter().map(|owned| (owned.shard, owned.epoch));
        lock(&acquired).extend(shards);
        Ok(())
    }

    /// Removes these shards while `notify` notifies the program that it loses them.
    pub(crate) async fn release<R>(
        &self,
        shards: &[OwnedShard],
        notify: impl Future<Output = R>,
    ) -> R {
        let acquired = self.shards.read().await;
        for owned in shards {
            lock(&acquired).remove(&owned.shard);
        }
        notify.await
    }

    /// Whether the process that runs now knows its shards.
    pub(crate) fn is_up_to_date(&self) -> bool {
        // The system knows at once that a process has ended. The task that follows the connection may hear of it only after a
        // request has reached the next one.
        if lock(&self.kept).as_deref().is_some_and(Probe::is_closed) {
            self.has_ended();
        }
        !*self.is_new.borrow()
    }

    /// Waits briefly for a new process to accept its shards; otherwise returns why it cannot take requests.
    pub(crate) async fn comes_up_to_date(&self, program: &Upstream) -> Result<(), String> {
        if self.is_up_to_date() {
            return Ok(());
        }
        let mut is_new = self.is_new.subscribe();
        let told = async {
            // The request holds its shard, so it does not wait for a process that is not there.
            program.connect().await.map_err(|error| error.to_string())?;
            let told = is_new.wait_for(|is_new| !is_new).await;
            told.map(drop).map_err(|error| error.to_string())
        };
        let told = Environment::current().timeout(REQUEST_WAIT_TIMEOUT, told);
        // Boxed: it is large, and part of every request.
        let told = Box::pin(told).await;
        told.unwrap_or_else(|| Err("it does not know of its shards yet".to_owned()))
    }

    /// The process has ended: whatever answers next is a new one.
    pub(crate) fn has_ended(&self) {
        if self.path.is_some() {
            self.generation.fetch_add(1, Ordering::SeqCst);
            self.is_new.send_replace(true);
        }
    }

    /// Whether the program has been seen to serve several requests on one connection.
    pub(crate) fn keeps_connections(&self) -> bool {
        lock(&self.kept).is_some()
    }

    /// Identifies the process that runs now; `None` if that does not know its shards yet.
    pub(crate) fn generation(&self) -> Option<u64> {
        let is_known = self.is_up_to_date();
        is_known.then(|| self.generation.load(Ordering::SeqCst))
    }

    /// Monitors the program for as long as the proxy runs.
    pub(crate) async fn keep(&self, program: &Upstream) {
        let Some(path) = &self.path else { return };
        let environment = Environment::current();
        loop {
            let pause = match self.follow(program, path).await {
                Ok(()) => PING_INTERVAL,
                Err(reason) => {
                    tracing::debug!(reason, "the program is unreachable");
                    RETRY_BACKOFF
                }
            };
            environment.sleep(pause).await;
        }
    }

    /// Uses one connection until it closes. `Ok`: the program always closes connections, so this does not indicate an exit.
    async fn follow(&self, program: &Upstream, path: &str) -> Result<(), String> {
        let mut connection = open(program, path).await?;
        // Checked before the shards are sent, so that a restart right afterwards is not mistaken for a program that always closes
        // connections. Some programs close without announcing it, which shows only at the second request.
        let is_kept = ping(&mut connection).await? && ping(&mut connection).await == Ok(true);
        if !is_kept {
            if !self.is_up_to_date() {
                let mut connection = open(program, path).await?;
                self.notify(&mut connection).await?;
            }
            return Ok(());
        }
        *lock(&self.kept) = Some(connection.probe());
        let used = self.keep_in_use(&mut connection).await;
        if used.is_err() {
            self.has_ended();
        }
        *lock(&self.kept) = None;
        used
    }

    /// Returns when the connection breaks, or the program says that it closes it.
    async fn keep_in_use(&self, connection: &mut HookConnection) -> Result<(), String> {
        let mut is_kept = true;
        while is_kept {
            if !self.is_up_to_date() {
                is_kept = self.notify(connection).await?;
                continue;
            }
            tokio::select! {
                () = connection.closed() => return Err("it closed the connection".to_owned()),
                () = Environment::current().sleep(PING_INTERVAL) => {}
            }
            is_kept = ping(connection).await?;
        }
        Ok(())
    }

    /// Sends all shards to a new process. Returns whether the connection stays open.
    async fn notify(&self, connection: &mut HookConnection) -> Result<bool, String> {
        let acquired = self.shards.write().await;
        let owned = |(&shard, &epoch)| OwnedShard { shard, epoch };
        let shards: Vec<_> = lock(&acquired).iter().map(owned).collect();
        let asked = connection.call(Some(list(&shards)));
        let response = Environment::current().timeout(ACQUIRE_TIMEOUT, asked).await;
        let response = response.ok_or("it did not accept its shards in time")??;
        response.result?;
        self.is_new.send_replace(false);
        tracing::info!(
            shards = shards.len(),
            "sent its shards to a new process of the program"
        );
        Ok(response.stays_open)
    }
}

async fn open(program: &Upstream, path: &str) -> Result<HookConnection, String> {
    program.open(path).await.map_err(|error| error.to_string())
}

/// Posts an empty list. Returns whether the connection stays open.
async fn ping(connection: &mut HookConnection) -> Result<bool, String> {
    Ok(connection.call(Some(list(&[]))).await?.stays_open)
}
