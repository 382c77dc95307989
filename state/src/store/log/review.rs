//! The task by which members tell each other of full disks (rule D9) and of transfers (rule D13), through their tags.

use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use funk::internal::lock;
use funk::{Cluster, MemberInfo, MemberState};
use tokio::sync::Notify;

use super::LogStore;
use super::members::with_log;
use super::pace::explain;
use super::space::Disk;
use crate::mutants::{Mutant, mutated};
use crate::types::error::{Error, ErrorKind};

/// The tag of a member that has no room. Its value is [`DISK`] or [`MEMORY`].
const FULL_TAG: &str = "funk.entities.full";
const DISK: &str = "disk";
const MEMORY: &str = "memory";
/// The tag of a full member that is above its floor, so that a restore may continue.
const SPARE_TAG: &str = "funk.entities.spare";
/// The tag of a member that receives the entities. Its value is the progress, as text.
const TRANSFER_TAG: &str = "funk.entities.transfer";
/// The tag of a leader that limits the writes. Its value is the bytes a second, a space, and the member that needs this.
const PACE_TAG: &str = "funk.entities.pace";
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Review {
    findings: Mutex<Findings>,
    is_due: Notify,
}

#[derive(Default)]
struct Findings {
    disk: Disk,
    shortage: Option<String>,
    /// Whether some member has no room even for a restore.
    is_exhausted: bool,
    /// The transfers of other members, and the limit of the writes.
    transfers: Vec<String>,
}

impl Review {
    /// Begins the next review at once if the disk has become fuller.
    pub(super) fn hasten(&self, disk: Disk) {
        let known = std::mem::replace(&mut lock(&self.findings).disk, disk);
        if disk > known.max(Disk::Low) {
            self.is_due.notify_one();
        }
    }
}

impl LogStore {
    /// Fails if a restore must wait, because some member's disk is below its floor.
    pub(crate) fn check_members_have_room(&self) -> Result<(), Error> {
        let findings = lock(&self.0.review.findings);
        match findings.shortage.clone().filter(|_| findings.is_exhausted) {
            Some(shortage) => Err(Error::new(ErrorKind::Unavailable, shortage)),
            None => Ok(()),
        }
    }

    /// Describes a member that has no room, or this node's disk if it has little.
    pub(crate) fn shortage(&self) -> Option<String> {
        lock(&self.0.review.findings).shortage.clone()
    }

    /// Describes the transfers of all members, and says whether they slow the writes down.
    pub(crate) fn transfer(&self) -> Option<String> {
        let mut all = Vec::from_iter(self.0.receiving.status());
        all.extend_from_slice(&lock(&self.0.review.findings).transfers);
        (!all.is_empty()).then(|| all.join("; "))
    }

    /// The task of the reviews.
    pub(crate) async fn watch_space(self) {
        let mut published = [const { None }; 4];
        let mut reviewed_end = 0;
        while let Ok(cluster) = self.cluster() {
            let mut others = with_log(&cluster);
            others.retain(|member| {
                member.state != MemberState::Failed && member.node != *cluster.node_id()
            });
            let (disk, full) = self.review_space(&cluster, &others).await;
            let end = lock(&self.0.table).totals.end;
            let is_idle = std::mem::replace(&mut reviewed_end, end) == end
                && self.0.receiving.status().is_none();
            self.review_file(is_idle, disk >= Disk::Full, published[1].is_none());
            let tags = [
                (SPARE_TAG, (disk == Disk::Full).then(|| DISK.to_owned())),
                (FULL_TAG, full.map(str::to_owned)),
                (TRANSFER_TAG, self.0.receiving.status()),
                (PACE_TAG, self.review_transfers(&cluster, &others)),
            ];
            for ((name, value), published) in tags.into_iter().zip(&mut published) {
                let is_stuck = value.is_none() && mutated(Mutant::FullForever);
                if value != *published
                    && !is_stuck
                    && cluster.set_tag(name, value.as_deref()).await.is_ok()
                {
                    *published = value;
                }
            }
            let environment = cluster.environment().clone();
            // The next review tries again.
            let recorded = self.record_former_members(&cluster);
            environment.timeout(INTERVAL, recorded).await;
            drop(cluster);
            environment
                .timeout(INTERVAL, self.0.review.is_due.notified())
                .await;
        }
        // The node has stopped, which ends this task.
        std::future::pending().await
    }

    /// Rule D15: has the file's free blocks released if that delays no write, or if the disk needs them.
    fn review_file(&self, is_idle: bool, is_full: bool, had_room: bool) {
        let Some(file) = self.database() else { return };
        let may_release = self.0.checkpoints.may_release.load(Relaxed);
        let has_shrunk = lock(&self.0.table).freed_bytes() > 0;
        if is_idle && (may_release || file.compaction().is_some())
            || is_full && (may_release || has_shrunk || had_room)
        {
            self.0.checkpoints.force();
            self.volume().request_checkpoint();
        }
    }

    /// Returns the state of this node's disk, and the value for its [`FULL_TAG`].
    async fn review_space(
        &self,
        cluster: &Cluster,
        others: &[MemberInfo],
    ) -> (Disk, Option<&'static str>) {
        let space = &self.0.space;
        let found = self.disk_space().await;
        let disk = found.map_or(Disk::Ample, |found| Disk::judge(found, self.room(found)));
        // A node that keeps the table in memory has the same limit itself.
        let is_on_disk = space.is_on_disk.load(Relaxed);
        let full = others.iter().filter(|member| {
            member
                .tags
                .get(FULL_TAG)
                .is_some_and(|what| what == DISK || is_on_disk)
        });
        let has_spare = |member: &MemberInfo| member.tags.get(SPARE_TAG).is_some();
        let fullest = full
            .min_by_key(|member| has_spare(member))
            .filter(|_| !mutated(Mutant::FullMemberIgnored));
        space
            .is_member_full
            .store(disk >= Disk::Full || fullest.is_some(), Relaxed);
        let other = fullest.map(|MemberInfo { node, tags, .. }| match tags.get(FULL_TAG) {
            Some(DISK) => format!(
                "the disk of {node} is nearly full; free some space there, or delete entities"
            ),
            _ => {
                format!("{node} has no data directory, and no room for more; set --data-dir there")
            }
        });
        let free = found.map_or(0, |found| found.available >> 20);
        let own = format!(
            "this node's disk has only {free} MiB free; free some space, or delete entities"
        );
        let mut findings = lock(&self.0.review.findings);
        findings.is_exhausted =
            disk == Disk::Exhausted || fullest.is_some_and(|member| !has_spare(member));
        findings.shortage = match (disk, other) {
            (Disk::Full | Disk::Exhausted, _) => Some(format!("the entities cannot grow: {own}")),
            (_, Some(other)) => Some(format!("the entities cannot grow: {other}")),
            (Disk::Low, None) => Some(own),
            (Disk::Ample, None) => None,
        };
        space.warn_once();
        let has_lower_limit = !cluster.is_durable() && self.limit_bytes() < space.disk_limit();
        match disk {
            Disk::Full | Disk::Exhausted => (disk, Some(DISK)),
            Disk::Ample | Disk::Low => (
                disk,
                (has_lower_limit && self.bytes() >= self.limit_bytes()).then_some(MEMORY),
            ),
        }
    }

    /// Returns the value for this node's [`PACE_TAG`].
    fn review_transfers(&self, cluster: &Cluster, others: &[MemberInfo]) -> Option<String> {
        let (now, map) = (cluster.environment().now(), cluster.shard_map());
        self.0.pace.prolong(now, |node| {
            others.iter().any(|member| member.node == *node)
                && map.members().iter().all(|it| it.instance.node != *node)
        });
        let demanded = self.0.pace.demanded(now);
        let own = demanded.map(|(rate, member)| format!("{rate} {member}"));
        let limits = others
            .iter()
            .filter_map(|member| member.tags.get(PACE_TAG))
            .chain(own.as_deref());
        let limit = limits
            .filter_map(|tag| tag.split_once(' '))
            .filter_map(|(rate, member)| Some((rate.parse::<u64>().ok()?, member)))
            .min();
        let owners = map.members().len().max(1) as u64;
        self.0.pace.set_share(limit.map(|(rate, _)| rate / owners));
        let receivers = others.iter().filter_map(|member| {
            Some(format!(
                "{} is {}",
                member.node,
                member.tags.get(TRANSFER_TAG)?
            ))
        });
        lock(&self.0.review.findings).transfers = receivers
            .chain(limit.map(|(rate, member)| explain(rate, member)))
            .collect();
        own
    }
}
