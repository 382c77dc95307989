//! Disks of a finite size, and invariants I15 to I17.

use std::time::Duration;

use funk::wal::volume::PARTIAL_MARK;
use serde::{Deserialize, Serialize};

use super::EntityPlan;
use crate::stack::world::{Failure, World};

/// Its reserve is 16 MiB, and its floor 8 MiB.
const DISK_BYTES: usize = 64 << 20;
/// Each node reviews the members' tags once a second.
const REVIEW_TIMEOUT: Duration = Duration::from_millis(1_200);

/// Another program takes most of one node's disk, until that node restarts or the faults end. The node must keep running (I15).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CrowdedDisk {
    /// When it begins.
    pub at: Duration,
    /// The node, counted from 0.
    pub node: usize,
    /// What is left at that moment.
    pub free_bytes: usize,
}

impl CrowdedDisk {
    /// The disk is below its floor, below its reserve, or just above that.
    pub(super) fn of(seed: u64) -> Self {
        Self {
            at: Duration::from_millis(2_000 + seed % 7 * 500),
            node: (seed / 3 % 3) as usize,
            free_bytes: [4 << 20, 10 << 20, (16 << 20) + 100_000][(seed / 9 % 3) as usize],
        }
    }
}

impl World {
    /// Call before each step, because a fault may have replaced a disk.
    pub(in crate::stack) fn size_disks(&self, plan: EntityPlan) {
        let due = plan
            .crowded_disk
            .filter(|crowded| self.sim.elapsed() >= crowded.at && !self.shared.is_calm());
        for (node, name) in self.names.iter().enumerate() {
            let Some(disk) = self.sim.disk(name) else {
                continue;
            };
            disk.resize(DISK_BYTES);
            let mut record = self.shared.lock();
            if let Some(crowded) =
                due.filter(|crowded| crowded.node == node && !record.entities.has_crowded_disk)
            {
                disk.leave_free(crowded.free_bytes);
                record.entities.has_crowded_disk = true;
                record.entities.ledger.has_full_disk = true;
                record.mark_entity(
                    Some(node),
                    format_args!("its disk has {} bytes free", crowded.free_bytes),
                );
                record.tally.add("entity disks nearly filled");
            }
        }
    }

    /// After the faults, while the load continues. From then on no request may fail with `Full`.
    pub(super) fn recover_space(&mut self) -> Result<(), Failure> {
        let bound = self.recovery_bound();
        let names = Vec::from_iter(
            self.there()
                .into_iter()
                .map(|node| self.names[node].clone()),
        );
        let have_caught_up = self.run_until(bound, |world| {
            names
                .iter()
                .filter_map(|name| world.sim.disk(name))
                .all(|disk| disk.look(PARTIAL_MARK).is_none())
        })?;
        self.expect("I17", have_caught_up, || {
            format!("not within {bound:?}: every member has the entities")
        })?;
        if !self.shared.lock().entities.ledger.has_full_disk {
            return Ok(());
        }
        let have_room = self.run_until(bound, |world| {
            let mut members = names
                .iter()
                .filter_map(|name| world.sim.handle(name))
                .flat_map(|cluster| cluster.members());
            members.all(|member| {
                !names.contains(&member.node) || member.tags.get("funk.entities.full").is_none()
            })
        })?;
        self.expect("I16", have_room, || {
            format!("not within {bound:?}: no member says that its disk is full")
        })?;
        self.run_for(REVIEW_TIMEOUT)?;
        self.shared.lock().entities.ledger.has_full_disk = false;
        Ok(())
    }
}
