//! Lets a program save when a hand-over closes its WebSockets.
//!
//! A shard that drains gives out no new guards. So the guard of a socket is kept a little longer, and transactions outside a request
//! borrow it. That is as safe as any request that is still running: the hand-over waits for the guard.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use funk::runtime::Environment;
use funk::{Epoch, ShardId};
use funk_http::Shard;
use tokio::sync::watch;

/// How long a guard is kept after its last socket or transaction has ended.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long it is kept at most once its shard drains. The leader postpones a hand-over after 5 s.
const MAX_DRAIN: Duration = Duration::from_secs(3);

/// Keeps a guard while it exists.
pub(super) type Use = watch::Receiver<()>;

struct Kept {
    shard: Shard,
    /// Each use is a receiver.
    uses: watch::Sender<()>,
    /// Counts the uses that have begun.
    begun: u64,
}

impl Kept {
    fn begin_use(&mut self) -> Use {
        self.begun += 1;
        self.uses.subscribe()
    }
}

/// A guard of each shard that has WebSockets.
#[derive(Default)]
pub(super) struct SocketGuards(Mutex<BTreeMap<(ShardId, Epoch), Kept>>);

impl SocketGuards {
    fn kept(&self) -> MutexGuard<'_, BTreeMap<(ShardId, Epoch), Kept>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a socket, which is open until the result is dropped.
    pub(super) fn open(self: &Arc<Self>, shard: &Shard) -> Use {
        let mut all = self.kept();
        let kept = all.entry((shard.shard(), shard.epoch()));
        let kept = kept.or_insert_with(|| {
            let uses = watch::Sender::new(());
            Environment::current().spawn(self.clone().keep(shard.clone(), uses.clone()));
            Kept {
                shard: shard.clone(),
                uses,
                begun: 0,
            }
        });
        kept.begin_use()
    }

    /// The guard of a shard whose sockets are open or have just closed, for a transaction.
    pub(super) fn borrow(&self, shard: ShardId) -> Option<(Shard, Use)> {
        let mut all = self.kept();
        let epochs = all.range_mut((shard, Epoch(0))..=(shard, Epoch(u64::MAX)));
        let kept = epochs
            .map(|(_, kept)| kept)
            .find(|kept| kept.shard.is_valid())?;
        Some((kept.shard.clone(), kept.begin_use()))
    }

    async fn keep(self: Arc<Self>, mut shard: Shard, uses: watch::Sender<()>) {
        let id = (shard.shard(), shard.epoch());
        loop {
            let is_expired = tokio::select! {
                () = self.remove_when_idle(id, &uses) => return,
                () = shard.ended() => true,
                () = async {
                    shard.draining().await;
                    Environment::current().sleep(MAX_DRAIN).await;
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

    async fn remove_when_idle(&self, id: (ShardId, Epoch), uses: &watch::Sender<()>) {
        loop {
            uses.closed().await;
            let begun = self.kept().get(&id).map(|kept| kept.begun);
            Environment::current().sleep(IDLE_TIMEOUT).await;
            let mut all = self.kept();
            if uses.is_closed() && all.get(&id).map(|kept| kept.begun) == begun {
                all.remove(&id);
                return;
            }
        }
    }
}
