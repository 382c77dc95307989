//! What a node knows of the feed's setting (rules H4 and H5).

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use funk::Cluster;

use super::Custody;
use crate::engine::custody::ControlRecord;
use crate::format::feed::Boundary;
use crate::format::feed::control::Setting;
use crate::mutants::{Mutant, mutated};

/// The tag of a node that wants the feed. Its value is the retention in bytes.
pub(crate) const TAG: &str = "funk.feed";
/// How long a node's first commit waits for a timeline.
const START_TIMEOUT: Duration = Duration::from_secs(3);
const START_INTERVAL: Duration = Duration::from_millis(50);

/// A timeline that has begun, and is valid.
#[derive(Clone, Copy)]
pub(crate) struct Timeline {
    pub(crate) id: u64,
    pub(crate) start: Boundary,
    pub(crate) retention_bytes: u64,
}

/// The largest retention that a member wants.
pub(crate) fn wanted_retention(cluster: &Cluster) -> Option<u64> {
    let members = cluster.members();
    members
        .iter()
        .filter_map(|member| member.tags.get(TAG)?.parse().ok())
        .max()
}

fn timeline_of(record: &ControlRecord, cluster: &Cluster) -> Option<Timeline> {
    let setting = record.feed.filter(|_| !record.mode.is_restoring())?;
    let is_valid =
        setting.generation == record.generation && setting.cluster == cluster.cluster_id()?.0;
    (is_valid || mutated(Mutant::TimelineKept)).then_some(Timeline {
        id: setting.timeline,
        start: setting.start?,
        retention_bytes: setting.retention_bytes,
    })
}

impl Custody {
    pub(crate) fn feed_setting(&self) -> Option<Setting> {
        self.standing.borrow().record()?.feed
    }

    /// Whether batches need a stamp.
    pub(crate) fn is_recording(&self) -> bool {
        self.is_recording.load(SeqCst)
    }

    pub(crate) fn has_readers(&self) -> bool {
        self.has_readers.load(SeqCst)
    }

    /// The timeline as of the last check.
    pub(crate) fn timeline(&self) -> Option<Timeline> {
        timeline_of(self.standing.borrow().record()?, &self.node.cluster().ok()?)
    }

    /// Waits briefly for a timeline if all nodes want one, so that the feed of a new cluster has its first changes.
    pub(crate) async fn await_timeline(&self) {
        let is_rollout = |cluster: Cluster| {
            let members = cluster.members();
            members
                .iter()
                .any(|member| !member.tags.is_empty() && member.tags.get(TAG).is_none())
        };
        if self.node.settings.feed_bytes.is_none()
            || self.gateway.control().is_err()
            || self.node.cluster().is_ok_and(is_rollout)
        {
            return;
        }
        let environment = self.node.environment();
        let begun = async {
            while self.timeline().is_none() {
                environment.sleep(START_INTERVAL).await;
                _ = self.check(false).await;
            }
        };
        environment.timeout(START_TIMEOUT, begun).await;
    }
}
