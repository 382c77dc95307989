//! Drills with nodes that are behind the cluster: a voter without the entities, a node that missed a restore, and a gateway.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::Cluster;
use funk::internal::lock;
use funk_sim::{Disk, Random};
use funk_state::EntityClient;
use futures_util::future::join_all;

use super::backups::{TIMEOUT, back_up, restore};
use super::probes::Probe;
use crate::stack::catching_up::Meanwhile;
use crate::stack::world::{Failure, World};

/// What a node says while it believes that a restore is running.
const RESTORING: &str = "is being restored";
const ROW_BYTES: usize = 25_000;
const ROWS: usize = 100;
/// With a longer interval between snapshots, the voter catches up from the log.
const MAX_SNAPSHOT_INTERVAL: u64 = 30;
const LINK_BYTES_PER_SECOND: u64 = 250_000;
/// How often a node that has returned gets a request for each shard.
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

impl World {
    pub(super) fn transfer_over_slow_link(&mut self) -> Result<(), Failure> {
        let random = &mut Random::new(self.plan.seed ^ 0x1a6);
        let Some(at) = self.stop_voter(None)? else {
            return Err(self.not_staged("there are fewer than three voters".to_owned()));
        };
        for round in 0..ROWS / 10 {
            let keys = (0..10).map(|number| format!("filler {round} {number}"));
            self.probe_keys(keys.collect(), Probe::Fill(ROW_BYTES))?;
        }
        // Small entries, until a snapshot covers the rows. The voter would otherwise need them twice: as entities, and as the entries
        // after that snapshot.
        for _ in 0..3 * self.plan.snapshot_every.min(MAX_SNAPSHOT_INTERVAL) {
            self.probe_keys(vec!["small filler".to_owned()], Probe::Fill(1))?;
        }
        let feed = self.plan.entities.as_ref().and_then(|plan| plan.feed_bytes);
        let bytes = ROWS * ROW_BYTES + feed.unwrap_or(0).min(ROWS * ROW_BYTES);
        let lag = self.return_over_slow_link(at, bytes, LINK_BYTES_PER_SECOND);
        self.catch_up(&lag, random.pick(&Meanwhile::ALL))?;
        self.reach("drills with a voter that is behind");
        self.await_changes_for("I19")
    }

    /// `counters` are the present values of the probes.
    pub(super) fn restore_into_new_cluster(&mut self, counters: &[u64]) -> Result<(), Failure> {
        let (members, file) = (self.there(), self.back_up_entities()?);
        members.iter().for_each(|&at| self.crash(at));
        let down = Random::new(self.plan.seed).span(Duration::ZERO, Duration::from_secs(6));
        self.run_for(down)?;
        self.shared.lock().forget_cluster();
        members.iter().for_each(|&at| self.restart(at, Disk::Lost));
        self.await_well(self.recovery_bound())?;
        let done = self.ask(members[0], TIMEOUT, |cluster| restore(cluster.into(), file))?;
        self.expect("O6", matches!(done, Some(Ok(()))), || {
            format!("a restore into a new cluster ends with {done:?}")
        })?;
        let keys = self.counter_keys();
        let values = self.ask_gateway(TIMEOUT, |gateway| read_all(gateway, keys))?;
        self.reach("drills with a restore into a new cluster");
        let is_restored = values.iter().flatten().eq(counters);
        self.expect("I18", is_restored, || {
            format!("after a restore the gateway serves the counters as {values:?}")
        })
    }

    pub(super) fn miss_end_of_restore(&mut self) -> Result<(), Failure> {
        let (at, file) = (self.owning_follower()?, self.back_up_entities()?);
        let operator = self.there().into_iter().find(|&other| other != at);
        let (operator, name) = (operator.unwrap_or(at), self.names[at].clone());
        let done = Arc::new(Mutex::new(None));
        let result = done.clone();
        self.sim.spawn(&self.names[operator], |cluster| async move {
            let restored = restore(cluster.into(), file).await;
            *lock(&result) = Some(restored);
        });
        let has_seen = self.ask(at, TIMEOUT, |cluster| async move {
            while !(cluster.status().warnings.iter()).any(|warning| warning.contains(RESTORING)) {
                cluster.environment().sleep(Duration::from_millis(1)).await;
            }
        })?;
        self.require(has_seen.is_some(), || format!("{name} saw no restore"))?;
        let bound = self.recovery_bound();
        self.shared.lock().unnoticed_at(TIMEOUT + bound);
        self.sim.simulation().isolate(&name);
        self.await_service_without("I11", at)?;
        self.run_until(TIMEOUT, |_| lock(&done).is_some())?;
        let done = lock(&done).take();
        self.expect("O6", matches!(done, Some(Ok(()))), || {
            format!("a restore without {name} ends with {done:?}")
        })?;
        self.sim.simulation().heal_all();
        let errors = Arc::new(Mutex::new(Vec::new()));
        let (keys, seen) = (self.counter_keys(), errors.clone());
        self.sim.spawn(&name, |cluster| async move {
            loop {
                let (reads, seen) = (read_all(cluster.clone(), keys.clone()), seen.clone());
                cluster.environment().spawn(async move {
                    let errors = reads.await.into_iter().filter_map(Result::err);
                    lock(&seen).extend(errors);
                });
                cluster.environment().sleep(REQUEST_INTERVAL).await;
            }
        });
        let what = format!("{name} serves again");
        self.await_rule("I8", &what, |world| world.serves(at) > 0)?;
        self.run_for(Duration::from_millis(300))?;
        self.reach("drills with a node that missed the end of a restore");
        let stale = (lock(&errors).iter().find(|error| error.contains(RESTORING))).cloned();
        self.expect("O9", stale.is_none(), || {
            format!("after the restore has ended, {name} responds with {stale:?}")
        })
    }

    fn back_up_entities(&mut self) -> Result<Vec<u8>, Failure> {
        let file = self.ask(self.there()[0], TIMEOUT, |cluster| async move {
            back_up(&cluster.into()).await
        })?;
        file.ok_or_else(|| self.not_staged("no backup succeeds".to_owned()))
    }
}

async fn read_all(node: Cluster, keys: Vec<String>) -> Vec<Result<u64, String>> {
    let client = EntityClient::from(node);
    let read = |key| client.ask(key, Probe::Read).into_future();
    let values = join_all(keys.into_iter().map(read)).await.into_iter();
    values
        .map(|value| value.map_err(|error| error.to_string()))
        .collect()
}
