//! The compaction of this node's files, after which they hold no byte of a deleted row (rule D18).

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use funk::Cluster;
use funk::internal::lock;
use funk::runtime::Environment;
use serde::{Deserialize, Serialize};

use super::LogStore;
use super::progress::Progress;
use super::space::on_disk;
use crate::store::Store;
use crate::store::disk::Compaction;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How far the compaction of one node has come. Encoded by position: append only.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// Another compaction runs on this node.
    Queued,
    ErasingLog,
    Rewriting {
        percent: u64,
    },
    /// The old blocks are erased once no backup reads them.
    ErasingBlocks,
    /// With the bytes that the file took before and takes now.
    Done {
        before: u64,
        after: u64,
    },
    Failed(String),
}

/// The latest compaction of this node.
pub(super) struct Job {
    id: u64,
    stage: Stage,
}

impl LogStore {
    /// Begins the compaction with this id, unless one is running, and returns its stage.
    pub(super) fn compact(&self, id: u64) -> Stage {
        let mut latest = lock(&self.0.compaction);
        match (&*latest, self.cluster()) {
            (Some(job), _) if job.id == id => job.stage.clone(),
            (
                None
                | Some(Job {
                    stage: Stage::Done { .. } | Stage::Failed(_),
                    ..
                }),
                Ok(cluster),
            ) => {
                *latest = Some(Job {
                    id,
                    stage: Stage::ErasingLog,
                });
                let store = self.clone();
                cluster.clone().spawn_supervised("the compaction of the entities", async move {
                    let report = |stage| *lock(&store.0.compaction) = Some(Job { id, stage });
                    tokio::select! {
                        biased;
                        () = cluster.ended() => {}
                        status = store.await_transfer() => report(Stage::Failed(format!("it is {status}"))),
                        result = store.run_compaction(&cluster, &report) => {
                            report(result.unwrap_or_else(|error| Stage::Failed(error.to_string())));
                        }
                    }
                });
                Stage::ErasingLog
            }
            _ => Stage::Queued,
        }
    }

    /// Returns the status once this node needs a transfer. It then applies no entries, for which a compaction would wait.
    async fn await_transfer(&self) -> String {
        loop {
            if let Some(status) = self.0.receiving.status() {
                return status;
            }
            Environment::current().sleep(POLL_INTERVAL).await;
        }
    }

    /// Rule D18: where extents are pinned, the old blocks may return only when all rows have moved.
    async fn check_room_for_copy(&self, file_bytes: u64) -> Result<(), String> {
        let needed = file_bytes.min(on_disk(self.bytes() + self.reply_bytes().0));
        match self.disk_space().await {
            Some(disk) if disk.available < needed + disk.floor() && self.pins_extents().await => {
                Err(format!(
                    "on btrfs, a compaction needs room for a copy of the entities; enlarge the disk by {} MiB, or let the node rejoin with an empty directory",
                    (needed + disk.floor() - disk.available).div_ceil(1 << 20)
                ))
            }
            _ => Ok(()),
        }
    }

    async fn run_compaction(
        &self,
        cluster: &Cluster,
        report: &(dyn Fn(Stage) + Sync),
    ) -> Result<Stage, Box<dyn Error + Send + Sync>> {
        let pause = || Environment::current().sleep(POLL_INTERVAL);
        let before = self.file_bytes().await;
        self.check_room_for_copy(before).await?;
        tracing::info!("compacting the log and the file of the entities");
        // The barrier brings every deletion that was acknowledged before the compaction.
        while self.claim(&[]).await.is_err() {
            pause().await;
        }
        let keep_proposing = async {
            loop {
                pause().await;
                _ = self.claim(&[]).await;
            }
        };
        // The snapshot that this takes also writes the deletions to the file (rule D1).
        tokio::select! {
            biased;
            erased = cluster.erase_log() => erased?,
            () = keep_proposing => {}
        }
        if let Some(file) = self.database() {
            file.request_compaction();
            while let Some(compaction) = file.compaction() {
                if !self
                    .database()
                    .is_some_and(|current| Arc::ptr_eq(&current, &file))
                {
                    return Err("its file was replaced meanwhile".into());
                }
                report(match compaction {
                    Compaction::Rewriting { moved_bytes } => Stage::Rewriting {
                        percent: Progress {
                            done: moved_bytes,
                            total: self.bytes(),
                        }
                        .percent(),
                    },
                    Compaction::Erasing => Stage::ErasingBlocks,
                });
                self.volume().request_checkpoint();
                pause().await;
            }
        }
        let after = self.file_bytes().await;
        tracing::info!(
            "the compaction has ended; the file took {} MiB, and now takes {}",
            before >> 20,
            after >> 20
        );
        Ok(Stage::Done { before, after })
    }
}
