//! Slows down writes that outrun an update (rule D13). The leader names a rate in a tag, and each owner delays its commits.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use funk::NodeId;
use funk::internal::lock;
use funk::runtime::Environment;
use funk::time::Time;

use super::update::page_bytes;
use crate::mutants::{Mutant, mutated};

/// By how many pages the writes may get ahead of an update.
const TOLERATED_PAGES: u64 = 8;
/// The lowest limit, in bytes a second. A member whose disk hangs must not stop the cluster.
const MIN_RATE: u64 = 128 << 10;
/// How long a limit outlasts the latest reply of its member, or that member's joining.
const LIMIT_DURATION: Duration = Duration::from_secs(5);
/// For how long after its latest reply a member may take to catch up with the log and to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(25);
/// The longest delay of one commit: well below the time after which the store counts as unavailable.
const MAX_DELAY: Duration = Duration::from_millis(1_500);

/// Compares the speed of one update with that of the writes.
pub(super) struct Race {
    /// By how much the new work exceeds nine tenths of the finished work.
    lead_bytes: u64,
    is_limiting: bool,
    /// Whether only changed rows are left. A limit then lasts, because busy keys would undo the progress at once.
    pub(super) is_ending: bool,
    /// The sizes of the recorded changes and of the table at the latest judgement.
    changed_bytes: u64,
    total_bytes: u64,
    /// The changes that were taken for sending since then.
    taken_bytes: u64,
    /// Moving sums of the rows that were sent, and of the time that they took.
    sent_bytes: u64,
    sent_in: Duration,
}

impl Race {
    pub(super) fn new(total_bytes: u64) -> Self {
        Self {
            lead_bytes: 0,
            is_limiting: false,
            is_ending: false,
            changed_bytes: 0,
            total_bytes,
            taken_bytes: 0,
            sent_bytes: 0,
            sent_in: Duration::ZERO,
        }
    }

    pub(super) fn measure(&mut self, bytes: u64, duration: Duration) {
        self.sent_bytes = self.sent_bytes / 8 * 7 + bytes;
        self.sent_in = self.sent_in / 8 * 7 + duration;
    }

    pub(super) fn take_changes(&mut self, bytes: u64) {
        self.taken_bytes += bytes;
    }

    /// Call after each reply. Returns the rate to which writes must be limited, which is half of the link's.
    pub(super) fn judge(
        &mut self,
        finished_bytes: u64,
        changed_bytes: u64,
        total_bytes: u64,
    ) -> Option<u64> {
        let recorded = (changed_bytes + std::mem::take(&mut self.taken_bytes))
            .saturating_sub(self.changed_bytes);
        let added = recorded.max(total_bytes.saturating_sub(self.total_bytes));
        self.changed_bytes = changed_bytes;
        self.total_bytes = total_bytes;
        self.lead_bytes = (self.lead_bytes + added).saturating_sub(finished_bytes / 10 * 9);
        let tolerated = TOLERATED_PAGES * page_bytes(total_bytes);
        let is_behind = match (self.is_limiting, self.is_ending) {
            (false, false) => self.lead_bytes > tolerated,
            (false, true) => self.lead_bytes > tolerated / 2,
            (true, false) => self.lead_bytes > 0,
            (true, true) => true,
        };
        self.is_limiting =
            is_behind && !self.sent_in.is_zero() && !mutated(Mutant::WritesOutrunUpdate);
        self.is_limiting.then(|| {
            MIN_RATE.max((self.sent_bytes as f64 / self.sent_in.as_secs_f64() / 2.0) as u64)
        })
    }
}

/// The limit that one update needs.
struct Demand {
    rate: u64,
    replied_at: Time,
    /// When the member last replied, or was last seen joining.
    needed_at: Time,
}

#[derive(Default)]
pub(super) struct Pace {
    /// Of the updates of this leader.
    demands: Mutex<BTreeMap<NodeId, Demand>>,
    /// This owner's share of the rate, and when its next commit may be sent.
    limit: Mutex<Option<(u64, Time)>>,
}

impl Pace {
    pub(super) fn demand(&self, member: &NodeId, rate: u64) {
        let now = Environment::current().now();
        let demand = Demand {
            rate,
            replied_at: now,
            needed_at: now,
        };
        if lock(&self.demands).insert(member.clone(), demand).is_none() {
            tracing::warn!("{}", explain(rate, member.as_str()));
        }
    }

    /// Keeps the limits of the members that have yet to join.
    pub(super) fn prolong(&self, now: Time, is_joining: impl Fn(&NodeId) -> bool) {
        for (member, demand) in lock(&self.demands).iter_mut() {
            if now.since(demand.replied_at) <= JOIN_TIMEOUT
                && is_joining(member)
                && !mutated(Mutant::LimitEndsBeforeJoin)
            {
                demand.needed_at = now;
            }
        }
    }

    /// The lowest rate that an update of this node needs, with its member.
    pub(super) fn demanded(&self, now: Time) -> Option<(u64, NodeId)> {
        let mut demands = lock(&self.demands);
        demands.retain(|_, demand| now.since(demand.needed_at) < LIMIT_DURATION);
        demands
            .iter()
            .map(|(member, demand)| (demand.rate, member.clone()))
            .min()
    }

    pub(super) fn set_share(&self, rate: Option<u64>) {
        let mut limit = lock(&self.limit);
        *limit = rate.map(|rate| (rate.max(1), limit.unwrap_or_default().1));
    }

    /// Waits until this owner's earlier commits are within its share, and counts another.
    pub(super) async fn wait(&self, bytes: impl FnOnce() -> usize) {
        let delay = lock(&self.limit).as_mut().map(|(rate, next)| {
            let now = Environment::current().now();
            let delay = next.since(now).min(MAX_DELAY);
            *next = now + delay + Duration::from_secs_f64(bytes() as f64 / *rate as f64);
            delay
        });
        if let Some(delay) = delay.filter(|delay| !delay.is_zero()) {
            Environment::current().sleep(delay).await;
        }
    }
}

pub(super) fn explain(rate: u64, member: &str) -> String {
    format!(
        "writes are slowed down to {:.1} MB/s until {member} has caught up, because they outrun its link or its disk",
        rate as f64 / 1e6
    )
}
