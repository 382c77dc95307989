//! Lets a program save when a hand-over closes its WebSockets.
//!
//! A shard that drains gives out no new guards. So the guard of a socket is kept a little longer, and transactions outside a request
//! borrow it. That is as safe as any request that is still running: the hand-over waits for the guard.
//!
//! A drain is short, and holds up the requests of all moving shards. So a proxy that stops closes its sockets before it leaves (rule E31).

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use funk::internal::lock;
use funk::runtime::Environment;
use funk::{Epoch, ShardId};
use funk_http::Shard;
use tokio::sync::watch;

use super::slots::Slots;
use crate::mutants::{Mutant, mutated};

/// How long the next save is awaited after the last socket or transaction has ended.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// What each socket adds to that, because a program may handle all their closes before its first save.
const IDLE_TIMEOUT_PER_SOCKET: Duration = Duration::from_millis(5);
/// A program that saves begins its next transaction within this time.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a guard is kept at most once its shard drains. The node cancels it after 4.5 s.
const MAX_DRAIN: Duration = Duration::from_secs(4);
/// So many saves wait for a key's lock. The others wait before that, so that they cannot fill its queue.
const SAVES_AT_LOCK: usize = 16;
pub(super) const MAX_WAITING_SAVES: usize = 65_536;

/// Keeps a guard, and a proxy that stops, while it exists.
pub(super) type Use = [watch::Receiver<()>; 2];

/// The sockets and transactions of a shard, or of all shards.
#[derive(Default)]
struct Activity {
    /// Each that is open has a receiver.
    open: watch::Sender<()>,
    begun: AtomicUsize,
    most_open: AtomicUsize,
}

impl Activity {
    fn begin_use(&self) -> watch::Receiver<()> {
        self.begun.fetch_add(1, Relaxed);
        self.most_open
            .fetch_max(self.open.receiver_count(), Relaxed);
        self.open.subscribe()
    }

    /// Whether none is open now, and none begins for this long.
    async fn stays_idle(&self, duration: Duration) -> bool {
        let begun = self.begun.load(Relaxed);
        if !self.open.is_closed() {
            return false;
        }
        // In steps, so that the last save is followed by one timeout and not by two.
        for _ in 0..duration.as_millis() / BUSY_INTERVAL.as_millis() {
            Environment::current().sleep(BUSY_INTERVAL).await;
            if self.begun.load(Relaxed) != begun {
                return false;
            }
        }
        true
    }

    /// The idle timeout takes at most half of the time that all saves have.
    async fn idle(&self, limit: Duration) {
        let longest = IDLE_TIMEOUT.max(limit / 2);
        loop {
            self.open.closed().await;
            let timeout =
                IDLE_TIMEOUT + IDLE_TIMEOUT_PER_SOCKET * self.most_open.load(Relaxed) as u32;
            if self.stays_idle(timeout.min(longest)).await {
                return;
            }
        }
    }

    /// Warns, unless only the idle timeout was cut short.
    async fn give_up(&self, waited: Duration, advice: &str) {
        if !self.stays_idle(BUSY_INTERVAL).await {
            tracing::warn!(
                ?waited,
                still_open = self.open.receiver_count(),
                "gave up waiting for the saves of closed WebSockets, and further ones will fail; {advice}"
            );
        }
    }
}

struct Kept {
    shard: Shard,
    activity: Arc<Activity>,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Stage {
    #[default]
    Serving,
    /// The proxy is about to leave, and has closed its sockets.
    Saving,
    Leaving,
}

/// A guard of each shard that has WebSockets.
pub(super) struct SocketGuards {
    pub(super) turns: Arc<Slots>,
    kept: Mutex<BTreeMap<(ShardId, Epoch), Kept>>,
    activity: Activity,
    stage: watch::Sender<Stage>,
}

impl Default for SocketGuards {
    fn default() -> Self {
        Self {
            turns: Slots::with_queue(SAVES_AT_LOCK, MAX_WAITING_SAVES),
            kept: Mutex::default(),
            activity: Activity::default(),
            stage: watch::Sender::default(),
        }
    }
}

impl SocketGuards {
    fn kept(&self) -> MutexGuard<'_, BTreeMap<(ShardId, Epoch), Kept>> {
        lock(&self.kept)
    }

    /// Notes a socket, which is open until the result is dropped.
    pub(super) fn open(self: &Arc<Self>, shard: &Shard) -> Use {
        let mut all = self.kept();
        let kept = all.entry((shard.shard(), shard.epoch()));
        let kept = kept.or_insert_with(|| {
            let activity = Arc::<Activity>::default();
            Environment::current().spawn(self.clone().keep(shard.clone(), activity.clone()));
            Kept {
                shard: shard.clone(),
                activity,
            }
        });
        [&*kept.activity, &self.activity].map(Activity::begin_use)
    }

    /// The guard of a shard whose sockets are open or have just closed, for a transaction.
    pub(super) fn borrow(&self, shard: ShardId) -> Option<(Shard, Use)> {
        let all = self.kept();
        let mut epochs = all.range((shard, Epoch(0))..=(shard, Epoch(u64::MAX)));
        let (_, kept) = epochs.next_back()?;
        Some((
            kept.shard.clone(),
            [&*kept.activity, &self.activity].map(Activity::begin_use),
        ))
    }

    pub(super) fn awaits_saves(&self) -> bool {
        *self.stage.borrow() == Stage::Saving
    }

    /// Before the node leaves: has the sockets closed, and waits while the program saves. Unlike a drain, that delays no request.
    pub(super) async fn await_saves(&self, close_sockets: impl FnOnce(), timeout: Duration) {
        if self.kept().is_empty() || mutated(Mutant::LeavesBeforeSaves) {
            return;
        }
        let (activity, environment) = (&self.activity, Environment::current());
        activity
            .most_open
            .store(activity.open.receiver_count(), Relaxed);
        self.stage.send_replace(Stage::Saving);
        close_sockets();
        if environment
            .timeout(timeout, activity.idle(timeout))
            .await
            .is_none()
        {
            activity.give_up(timeout, "raise --shutdown-timeout").await;
        }
        self.stage.send_replace(Stage::Leaving);
    }

    async fn keep(self: Arc<Self>, mut shard: Shard, activity: Arc<Activity>) {
        let mut stage = self.stage.subscribe();
        let id = (shard.shard(), shard.epoch());
        loop {
            let is_expired = tokio::select! {
                () = self.remove_when_idle(id, &activity) => return,
                _ = stage.wait_for(|stage| *stage == Stage::Leaving) => false,
                () = shard.ended() => true,
                () = async {
                    shard.draining().await;
                    Environment::current().sleep(MAX_DRAIN).await;
                    activity.give_up(MAX_DRAIN, "their shard has to move").await;
                } => false,
            };
            // A socket outlasts a lease that returns under the same epoch.
            let successor = match is_expired {
                true => funk::ShardGuard::successor(&shard).await,
                false => None,
            };
            let mut all = self.kept();
            let (Some(guard), Some(kept)) = (successor, all.get_mut(&id)) else {
                all.remove(&id);
                return;
            };
            shard = funk_http::internal::proxy::shard(guard, shard.key().clone());
            kept.shard = shard.clone();
        }
    }

    async fn remove_when_idle(&self, id: (ShardId, Epoch), activity: &Activity) {
        loop {
            activity.idle(MAX_DRAIN).await;
            let mut all = self.kept();
            // The program may save one shard after the other.
            if activity.open.is_closed() && !self.awaits_saves() {
                all.remove(&id);
                return;
            }
        }
    }
}
