//! [`Draft`]: an entity as a transaction has changed it so far, in bytes.

use funk::OwnedShard;
use xxhash_rust::xxh3::xxh3_64;

use super::access::{Reader, Writer};
use super::changes::{Changes, JobChange};
use super::steps::Steps;
use crate::engine::inbox::Duty;
use crate::engine::{Hold, View};
use crate::format::head::StoredMessage;
use crate::format::record::{Content, RecordKey, State};
use crate::shell::records::Records;
use crate::types::error::Error;

pub(crate) struct Draft {
    owned: OwnedShard,
    pub(super) lock: Hold,
    pub(crate) content: Content,
    /// Whether the state has only fields that this program knows.
    pub(crate) is_own: bool,
    /// Whether the stored entity may have collections, whose deletion makes room in a full store.
    had_head: bool,
    pub(crate) changes: Changes,
}

impl Draft {
    /// A draft that knows nothing about what is stored.
    pub(super) fn new(owned: OwnedShard, lock: Hold, content: Content) -> Self {
        Self {
            owned,
            lock,
            content,
            is_own: false,
            had_head: true,
            changes: Changes::default(),
        }
    }

    pub(super) fn loaded(owned: OwnedShard, lock: Hold, view: View) -> Self {
        Self {
            is_own: view.is_own,
            had_head: view.content.head.is_some(),
            ..Self::new(owned, lock, view.content)
        }
    }

    pub(crate) fn key(&self) -> &RecordKey {
        &self.lock.key
    }

    /// What a simulation's timeline says about a commit.
    pub(crate) fn describe(&self) -> String {
        let (content, edits) = (&self.content, &self.changes.edits);
        let text = |state: &State| String::from_utf8_lossy(&state.data).into_owned();
        let mut parts = vec![
            content
                .state
                .as_ref()
                .map_or_else(|| "no state".to_owned(), text),
        ];
        parts.extend(content.timers.keys().map(|name| format!("timer {name}")));
        parts.extend(content.head().jobs.keys().map(|name| format!("job {name}")));
        for sent in &edits.sends {
            let message = StoredMessage::decode(&sent.message);
            parts.extend(
                message.map(|it| format!("{} {} to {}", it.name, text(&it.body), sent.receiver)),
            );
        }
        // A hash, so that two runs that write different rows differ in this line.
        if !edits.rows.is_empty() {
            parts.push(format!(
                "rows of collections or steps (hash {:04x})",
                xxh3_64(format!("{:?}", edits.rows).as_bytes()) as u16
            ));
        }
        parts.join(", ")
    }

    /// Moves the draft out of a value that is being dropped.
    pub(crate) fn take(&mut self) -> Self {
        let empty = Self::new(self.owned, self.lock.clone(), Content::default());
        std::mem::replace(self, empty)
    }

    pub(crate) fn reader<'a>(&'a self, records: &'a Records) -> Reader<'a> {
        Reader {
            locked: Some((&self.lock, &self.changes)),
            ..Reader::unlocked(records, self.owned, self.key(), &self.content)
        }
    }

    pub(crate) fn writer<'a>(&'a mut self, records: &'a Records) -> Writer<'a> {
        self.steps(records).writer
    }

    pub(crate) fn steps<'a>(&'a mut self, records: &'a Records) -> Steps<'a> {
        Steps {
            writer: Writer {
                records,
                key: &self.lock.key,
                content: &mut self.content,
                changes: &mut self.changes,
            },
            owned: self.owned,
            lock: &self.lock,
            observer: None,
        }
    }

    /// Deletes the state, timers, collections, jobs and expiry. Messages are still sent.
    pub(crate) fn delete(&mut self) {
        let head = std::mem::take(&mut self.content).head;
        if !self.changes.edits.deletes_entity {
            self.changes.deleted_head =
                head.filter(|head| !head.jobs.is_empty() || !head.kept.is_empty());
        }
        self.changes.queued_jobs.clear();
        self.changes.edits.discard(..);
        self.changes.edits.deletes_entity = true;
    }

    /// Discards all changes. `stored` is the content that was loaded.
    #[cfg(feature = "http")]
    pub(crate) fn revert(&mut self, stored: Content) {
        self.content = stored;
        self.changes = Changes {
            attempt: self.changes.attempt,
            ..Changes::default()
        };
    }

    /// Whether a job of this name was started, and has neither ended nor been cancelled.
    pub(crate) fn has_job(&self, job: &str) -> bool {
        let (head, queued) = (self.content.head(), self.changes.queued_jobs.iter());
        let (mut has_job, mut is_kept) = (head.jobs.contains_key(job), head.kept.contains_key(job));
        for (_, change, _) in queued.filter(|(name, ..)| name == job) {
            let cancels = matches!(change, JobChange::Cancel);
            is_kept &= !cancels;
            has_job = !cancels && !is_kept;
        }
        has_job
    }

    /// A deletion also ends the handlers of failures, which may have had something left to undo (rule W14).
    async fn warn_of_compensations(&self, records: &Records) {
        let Some(head) = self.changes.deleted_head.as_deref() else {
            return;
        };
        let unchanged = Changes::default();
        let stored = Reader {
            head,
            locked: Some((&self.lock, &unchanged)),
            ..self.reader(records)
        };
        for (job, id) in &head.jobs {
            if self.changes.attempt != Some(*id) && matches!(stored.failure(job).await, Ok(Some(_)))
            {
                tracing::warn!(node = %records.node.name(), entity = %self.key(), job, "an entity is deleted before the handler of its job's failure has ended");
            }
        }
    }

    /// Whether the draft concerns more than a state and timers.
    pub(super) fn needs_settling(&self) -> bool {
        self.had_head || self.content.head.is_some() || !self.changes.is_empty()
    }

    /// Does the reads that a commit needs: of the receivers' backlogs, the lengths of maps, and the space that is freed.
    pub(super) async fn settle(
        &mut self,
        records: &Records,
        duty: Option<&Duty>,
    ) -> Result<(), Error> {
        self.steps(records).apply_queued().await?;
        if self.changes.is_applying_jobs {
            return Err(Error::invalid(
                "a call about a job was cancelled before an earlier change of a job had been carried out; await it to its end",
            ));
        }
        self.changes.check()?;
        if self.changes.deleted_head.is_some() {
            self.warn_of_compensations(records).await;
            Box::pin(self.steps(records).end_deleted_runs()).await?;
        }
        let edits = &self.changes.edits;
        // A mere deletion needs no store with rows.
        if !edits.is_empty() || self.content.head().needs_rows() {
            records.gateway.check_rows()?;
        }
        records
            .check_backlogs(&edits.sends, self.owned, duty)
            .await?;
        let mut maps = self.content.head().maps.clone();
        for map in maps.values_mut() {
            map.next = self.reader(records).count(*map).await?;
        }
        maps.retain(|_, map| map.next > 0);
        if maps != self.content.head().maps {
            self.content.edit_head(|head| head.maps = maps);
        }
        if records.gateway.store.is_full() {
            let freed = records.measure_freed(self.owned, &self.lock, &self.content, edits, duty);
            self.changes.edits.freed = Box::pin(freed).await?;
        }
        Ok(())
    }
}
