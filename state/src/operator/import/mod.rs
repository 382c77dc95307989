//! Imports a whole export, so that its keys have the state of the file however often it is imported (rule O8).
//!
//! A key whose line has a [revision](crate::Exported::revision) is imported only if it has not changed since (rule O8a).
//!
//! ```no_run
//! # async fn example(entities: funk_state::EntityClient) -> Result<(), Box<dyn std::error::Error>> {
//! let file = std::fs::File::open("entities.jsonl")?;
//! let summary = entities.import_file(file, Default::default(), |_| {}).await?;
//! println!("{} entities imported", summary.entities);
//! # Ok(()) }
//! ```

mod check;
mod lines;
mod repair;
mod requests;

use std::io::{self, BufRead, BufReader, Read, Seek};

use funk::runtime::Environment;
use futures_util::future::try_join_all;
use serde::Serialize;

use super::export::Exported;
use super::parts::line;
use crate::api::client::EntityClient;
use crate::format::record::BYTES_VERSION;
use crate::mutants::{Mutant, mutated};
use crate::types::error::{Error, ErrorKind};
use check::Plan;
pub(crate) use check::check_expiry;
use lines::{Batch, Batches, Line, MAX_BATCH_KEYS};
use repair::Outcome;
pub use repair::Refusal;
use requests::{Requests, retry};

/// How many keys with a revision are imported at once. Each has all its rows in memory.
const EDITS_IN_FLIGHT: usize = 16;

/// What an import accepts beyond an unedited export.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// Lets an [empty](crate::Exported::is_empty) line delete its entity, and messages without a line for their receiver too.
    pub allow_delete: bool,
    /// Accepts times that look like seconds, microseconds or nanoseconds, and takes them as milliseconds.
    pub allow_any_time: bool,
    /// Ignores [revisions](Exported::revision), and so erases what has changed since.
    pub force: bool,
    /// With the cluster's number of shards, each kind must be [known](EntityClient::check_kind), since a proxy accepts any name.
    ///
    /// A cluster without entities takes lines of any kind, except those that delete.
    pub check_kinds: Option<u32>,
}

/// A pass over the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Phase {
    /// All lines are checked.
    Checking,
    /// Entities and their rows are replaced.
    Entities,
    /// Waiting messages are replaced.
    Messages,
}

/// How far an import has come.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Progress {
    /// The current pass.
    pub phase: Phase,
    /// How many lines it has read.
    pub lines: u64,
}

/// What an import has done.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Summary {
    /// How many lines have replaced an entity.
    pub entities: u64,
    /// How many have deleted one.
    pub deleted: u64,
    /// How many would have deleted one, but their key had no entity.
    pub absent: u64,
    /// How many keys with a revision had already become what the file has, for example through an earlier run.
    pub unchanged: u64,
    /// The messages of the file.
    pub messages: u64,
    /// The messages that had waited for its keys.
    pub discarded_messages: u64,
    /// What this cluster could not guarantee.
    pub warnings: Vec<String>,
}

/// A key for which nothing was written.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RefusedKey {
    /// The number of its line, from 1.
    pub line: u64,
    /// Its kind and key, without the content.
    pub entity: Exported,
    /// Why.
    pub refusal: Refusal,
}

/// Why an import has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// A line cannot be imported. Nothing has changed.
    #[error("line {line}: {reason}. Nothing was imported")]
    #[non_exhaustive]
    Invalid {
        /// Its number, from 1.
        line: u64,
        /// What is wrong with it.
        reason: String,
    },
    /// The file cannot be read. Nothing has changed.
    #[error("the file cannot be read: {0}. Nothing was imported")]
    Io(#[from] io::Error),
    /// The cluster could not check the file, or pause. Nothing has changed.
    #[error("{0}. Nothing was imported")]
    NotBegun(Error),
    /// Some keys may have been replaced. Importing the file again replaces all.
    #[error("the import is incomplete: {0}. Import the file again")]
    Incomplete(Error),
    /// Some keys with a [revision](Exported::revision) were left as they are. All others were imported.
    #[error("{} keys were refused, and all others were imported", keys.len())]
    #[non_exhaustive]
    Refused {
        /// Those keys, in the order of the file.
        keys: Vec<RefusedKey>,
        /// What was done with the others.
        summary: Summary,
    },
}

impl ImportError {
    fn invalid(line: u64, reason: impl ToString) -> Self {
        let reason = reason.to_string();
        Self::Invalid { line, reason }
    }
}

/// For a later pass, which reads only what the first has accepted.
fn reread(error: ImportError) -> Error {
    Error::invalid(match error {
        ImportError::Io(error) => format!("the file cannot be read: {error}"),
        _ => "the file has changed since it was checked".to_owned(),
    })
}

#[doc(hidden)]
impl EntityClient {
    /// Replaces the keys of an export: their entities, rows, jobs and waiting messages. This is `funk state import`.
    ///
    /// The whole file is checked before anything changes. Timers and messages then pause, and no job starts, until the import ends. The
    /// jobs of other keys keep running. The file is read up to three times, with blocking reads, and its keys are kept in memory.
    /// So are all lines of the keys that have a revision.
    ///
    /// # Errors
    ///
    /// Only after [`ImportError::Incomplete`] and [`ImportError::Refused`] has anything changed.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the import may be incomplete, and the pause ends after 20 s.
    pub async fn import_file(
        &self,
        file: impl Read + Seek,
        options: Options,
        progress: impl FnMut(Progress),
    ) -> Result<Summary, ImportError> {
        let environment = Environment::current();
        let mut run = Run {
            requests: Requests {
                client: self,
                id: environment.next_seed() ^ environment.wall_nanos(),
            },
            input: BufReader::new(file),
            progress,
            plan: Plan::new(options, environment.wall_nanos() / 1_000_000),
            summary: Summary::default(),
            refused: Vec::new(),
            has_begun: false,
        };
        run.check(options).await?;
        // Two imports at once could both discard the old messages before either adds its own.
        let is_alone = run.plan.has_messages() && !mutated(Mutant::ImportsOverlap);
        let result = match self.paused(is_alone, run.apply()).await {
            // A custom store has no pauses.
            Err(error) if error.kind() == ErrorKind::Invalid && !run.has_begun => {
                let warning = format!("timers cannot be paused during this import: {error}");
                run.summary.warnings.push(warning);
                run.apply_unpaused().await
            }
            Err(error) if !run.has_begun => return Err(ImportError::NotBegun(error)),
            result => result.and_then(|applied| applied),
        };
        result.map_err(ImportError::Incomplete)?;
        let (mut keys, summary) = (run.refused, run.summary);
        keys.sort_by_key(|key| key.line);
        match keys.is_empty() {
            true => Ok(summary),
            false => Err(ImportError::Refused { keys, summary }),
        }
    }
}

struct Run<'a, R, P> {
    requests: Requests<'a>,
    input: R,
    progress: P,
    plan: Plan,
    summary: Summary,
    refused: Vec<RefusedKey>,
    has_begun: bool,
}

impl<R: BufRead + Seek, P: FnMut(Progress)> Run<'_, R, P> {
    async fn check(&mut self, options: Options) -> Result<(), ImportError> {
        let (environment, phase) = (Environment::current(), Phase::Checking);
        let mut batches = Batches::new(&mut self.input, |_| true)?;
        while let Some(batch) = batches.next_batch()? {
            let (mut numbers, mut contents) = (Vec::new(), Vec::new());
            for line in batch.values().flatten() {
                let content = self.plan.add(line);
                if let Some(mut content) =
                    content.map_err(|error| ImportError::invalid(line.number, error))?
                {
                    // Only the proxy has states of bytes, and it accepts any.
                    if let Some(state) = &mut content.state
                        && state.version == BYTES_VERSION
                    {
                        state.data.clear();
                    }
                    numbers.push(line.number);
                    contents.push((line.key.clone(), content));
                }
            }
            let begun = environment.now();
            match self.requests.check(contents).await {
                Ok(None) => {}
                Ok(Some((at, error))) => {
                    let number = numbers.get(at).copied().unwrap_or_default();
                    return Err(ImportError::invalid(number, error));
                }
                Err(error) => return Err(ImportError::NotBegun(error)),
            }
            batches.adapt(&batch, environment.now().since(begun));
            let lines = batches.lines_read;
            (self.progress)(Progress { phase, lines });
        }
        self.plan.finish();
        if let Some(shards) = options.check_kinds {
            self.requests.check_kinds(&self.plan.kinds, shards).await?;
        }
        let mut checks = Vec::new();
        for (key, plan) in &self.plan.keys {
            if let Some(line) = plan.messages_line
                && plan.has_only_messages()
                && !(plan.had_no_entity || options.allow_delete)
            {
                checks.push((key, line));
            }
        }
        for chunk in checks.chunks(MAX_BATCH_KEYS) {
            let mut requests = Vec::new();
            for (key, line) in chunk {
                requests.push(self.requests.check_absent(key, *line));
            }
            try_join_all(requests).await?;
        }
        Ok(())
    }

    /// Entities come first: that ends their jobs, which could otherwise send messages after the old ones were discarded.
    async fn apply(&mut self) -> Result<(), Error> {
        self.has_begun = true;
        self.apply_edits().await?;
        self.send(Phase::Entities, |line| !line.has_messages())
            .await?;
        self.finish_keys(true).await?;
        if self.plan.has_messages() {
            self.send(Phase::Messages, Line::has_messages).await?;
        }
        Ok(())
    }

    /// Imports the keys that have a revision.
    async fn apply_edits(&mut self) -> Result<(), Error> {
        let (client, summary) = (self.requests.client, &mut self.summary);
        let edits = Vec::from_iter(&self.plan.edits);
        for chunk in edits.chunks(EDITS_IN_FLIGHT) {
            let mut requests = Vec::new();
            for &(key, edit) in chunk {
                requests.push(retry(move || client.apply_edit(key, edit)));
            }
            let outcomes = try_join_all(requests).await?;
            for ((key, edit), outcome) in chunk.iter().zip(outcomes) {
                match outcome {
                    Outcome::Written { added, discarded } => {
                        summary.deleted += u64::from(edit.deletes());
                        summary.entities += u64::from(!edit.deletes());
                        summary.messages += added;
                        summary.discarded_messages += discarded;
                    }
                    Outcome::Equal => summary.unchanged += 1,
                    Outcome::Refused(refusal) => self.refused.push(RefusedKey {
                        line: edit.line,
                        entity: line(key, None),
                        refusal,
                    }),
                }
            }
        }
        Ok(())
    }

    /// Without a pause, the old messages would take effect on the imported entities.
    async fn apply_unpaused(&mut self) -> Result<(), Error> {
        self.finish_keys(false).await?;
        self.apply().await
    }

    /// Discards the messages that the file replaces. Once the entities have their rows, it also lets their jobs run, and sets their deferred expiries.
    async fn finish_keys(&mut self, has_rows: bool) -> Result<(), Error> {
        let keys = Vec::from_iter(&self.plan.keys);
        for chunk in keys.chunks(MAX_BATCH_KEYS) {
            let mut requests = Vec::new();
            for (key, plan) in chunk {
                requests.push(self.requests.finish(key, plan, has_rows));
            }
            self.summary.discarded_messages += try_join_all(requests).await?.iter().sum::<u64>();
        }
        Ok(())
    }

    async fn send(&mut self, phase: Phase, is_wanted: fn(&Line) -> bool) -> Result<(), Error> {
        let environment = Environment::current();
        let mut batches = Batches::new(&mut self.input, is_wanted).map_err(reread)?;
        while let Some(mut batch) = batches.next_batch().map_err(reread)? {
            batch.retain(|key, _| !self.plan.edits.contains_key(key));
            let (begun, mut requests) = (environment.now(), Vec::new());
            for (key, lines) in &batch {
                requests.push(self.requests.send(lines, self.plan.keys.get(key)));
            }
            let absent = try_join_all(requests).await?.iter().sum();
            batches.adapt(&batch, environment.now().since(begun));
            self.summary.count(&batch, absent);
            let lines = batches.lines_read;
            (self.progress)(Progress { phase, lines });
            // An empty batch has not waited, and the pause must be renewed.
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

impl Summary {
    fn count(&mut self, batch: &Batch, absent: u64) {
        for line in batch.values().flatten() {
            match &line.entity.part {
                Some(part) if line.has_messages() => self.messages += part.rows.len() as u64,
                Some(_) => {}
                None if line.entity.is_empty() => self.deleted += 1,
                None => self.entities += 1,
            }
        }
        self.deleted -= absent;
        self.absent += absent;
    }
}
