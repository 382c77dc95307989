//! Faults of what surrounds a node: its disk's controller, its zone, its wall clock and the external store.

use std::time::Duration;

use funk::NodeId;
use funk_sim::{Disk, SimCluster};

use super::disk_faults::{come_back, kill};
use super::faults::Hand;
use super::plan::{Target, Unsynced};
use super::record::{DiskFault, Shared};

/// Restarts a node if its disk hangs. Nothing else ends that fsync.
pub(super) fn restart_if_hung(sim: &mut SimCluster, name: &NodeId, at: usize, shared: &Shared) {
    let hangs = shared.lock().nodes[at].disk.fault == Some(DiskFault::SyncHangs);
    if hangs && kill(sim, name, at, shared) {
        come_back(sim, name, at, shared);
    }
}

impl Hand<'_> {
    pub(super) fn hang_disk(&mut self, target: Target, span: Duration) -> bool {
        let Some((at, disk)) = self.sound_disk(target) else {
            return false;
        };
        let (name, shared) = (self.names[at].clone(), self.shared.clone());
        self.sim.hang_disk(&name);
        self.set_up(at, &disk, DiskFault::SyncHangs, Duration::ZERO);
        self.sim.at(self.sim.elapsed() + span, move |sim| {
            restart_if_hung(sim, &name, at, &shared)
        });
        true
    }

    pub(super) fn lose_zone(&mut self, zone: usize, down: Duration) -> bool {
        let (zone, mut has_struck) = (self.sim.zone(&zone.to_string()), false);
        for (at, name) in self.names.iter().enumerate() {
            has_struck |= zone.contains(name)
                && self.crash(Target::Node(at), down, Disk::Kept, Unsynced::Torn);
        }
        self.struck.set(None);
        has_struck
    }

    pub(super) fn step_wall_clock(&mut self, target: Target, offset: Duration) -> bool {
        let Some(at) = self.place(target) else {
            return false;
        };
        self.sim
            .simulation()
            .set_wall_offset(&self.names[at], offset);
        self.shared.lock().wall_stepped_at = Some(self.sim.elapsed());
        true
    }

    pub(super) fn stop_store(&mut self, span: Duration) -> bool {
        let Some(entities) = self.entities.cloned() else {
            return false;
        };
        let has_struck = entities.set_store_down(true);
        self.sim.at(self.sim.elapsed() + span, move |_| {
            entities.set_store_down(false);
        });
        has_struck
    }

    pub(super) fn cut_store(&mut self, target: Target, span: Duration) -> bool {
        let connection = self
            .place(target)
            .and_then(|at| self.entities?.connections.get(at));
        let Some(connection) = connection.cloned() else {
            return false;
        };
        connection.set_reachable(false);
        self.sim.at(self.sim.elapsed() + span, move |_| {
            connection.set_reachable(true)
        });
        true
    }
}
