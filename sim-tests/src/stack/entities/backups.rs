//! Suspensions, backups and restores (rules O4 to O6).

use std::io::Cursor;
use std::time::Duration;

use funk_sim::Random;
use funk_state::EntityClient;
use funk_state::backup::{Afterwards, BackupError, IfNotEmpty};

use super::probes::Probe;
use crate::stack::world::{Failure, World};

/// Longer than an operation retries a step.
pub(super) const TIMEOUT: Duration = Duration::from_secs(90);

/// A backup fails if shard 0 moves, as it may while the cluster recovers.
pub(super) async fn back_up(client: &EntityClient) -> Vec<u8> {
    loop {
        let mut file = Vec::new();
        if client.backup(&mut file, |_| {}).await.is_ok() {
            return file;
        }
        funk::runtime::Environment::current()
            .sleep(Duration::from_millis(100))
            .await;
    }
}

pub(super) async fn restore(client: EntityClient, file: Vec<u8>) -> Result<(), BackupError> {
    client
        .restore(
            Cursor::new(file),
            IfNotEmpty::Replace,
            Afterwards::Serve,
            |_| {},
        )
        .await
        .map(drop)
}

impl World {
    /// In a quarter of the runs: suspends, backs up and restores under load. That must change nothing, which the ledger checks.
    pub(super) fn restore_under_load(&mut self) -> Result<(), Failure> {
        if !self.plan.seed.is_multiple_of(4) {
            return Ok(());
        }
        self.shared.lock().entities.expects_new_timeline = true;
        self.note("an operator suspends, backs up and restores");
        let done = self.ask(self.there()[0], TIMEOUT, |cluster| async move {
            let client = EntityClient::from(cluster);
            client.suspend().await?;
            let file = back_up(&client).await;
            restore(client, file).await
        })?;
        self.reach("restores under load");
        self.expect("O6", matches!(done, Some(Ok(()))), || {
            format!("a restore under load ends with {done:?}")
        })
    }

    /// Backs up while counters are incremented in turn. The node that restores dies midway, and another repeats the restore.
    pub(super) fn interrupt_restore(&mut self) -> Result<(), Failure> {
        let keys = self.counter_keys();
        let random = &mut Random::new(self.plan.seed);
        let (node, delay) = (
            random.pick(&self.there()),
            random.span(Duration::ZERO, Duration::from_millis(400)),
        );
        let file = self.ask(node, TIMEOUT, |cluster| async move {
            let client = EntityClient::from(cluster);
            let increment = async {
                for key in keys.iter().cycle() {
                    while client
                        .ask(key.clone(), Probe::Add)
                        .deadline(TIMEOUT)
                        .await
                        .is_err()
                    {}
                }
            };
            tokio::select! {
                biased;
                file = back_up(&client) => Some(file),
                () = increment => None,
            }
        })?;
        self.expect("O5", matches!(file, Some(Some(_))), || {
            "no backup succeeds".to_owned()
        })?;
        let file = file.flatten().unwrap_or_default();
        let (at_most, first) = (self.probe_shards(Probe::Add)?, file.clone());
        self.ask(node, delay, |cluster| restore(cluster.into(), first))?;
        self.lose(node);
        let meanwhile = self.probe_shards(Probe::Read)?;
        self.expect("O6", !meanwhile.contains(&0), || {
            format!("an interrupted restore shows the counters {meanwhile:?}")
        })?;
        let done = self.ask(self.there()[0], TIMEOUT, |cluster| {
            restore(cluster.into(), file)
        })?;
        self.expect("O6", matches!(done, Some(Ok(()))), || {
            format!("a repeated restore ends with {done:?}")
        })?;
        let (repeats, values) = (
            self.probe_shards(Probe::AddOnce)?,
            self.probe_shards(Probe::Read)?,
        );
        self.expect("E6", repeats == vec![1; self.plan.shards as usize], || {
            format!("repeats after a restore respond with {repeats:?}")
        })?;
        let is_one_moment =
            values.is_sorted_by(|a, b| a >= b) && values.iter().all(|value| values[0] <= value + 1);
        let is_earlier = values.len() == repeats.len()
            && values
                .iter()
                .zip(&at_most)
                .all(|(value, later)| (1..*later).contains(value));
        self.reach("drills with an interrupted restore");
        self.expect("O5", is_one_moment && is_earlier, || {
            format!("counters that were incremented in turn are restored as {values:?}")
        })
    }
}
