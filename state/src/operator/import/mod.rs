//! Imports a whole export, so that its keys have the state of the file however often it is imported (rule O8).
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

use std::io::{self, BufRead, BufReader, Read, Seek};
use std::time::Duration;

use bytes::Bytes;
use funk::runtime::Environment;
use futures_util::future::try_join_all;
use serde::Serialize;

use super::parts::Address;
use crate::api::client::EntityClient;
use crate::format::head::Head;
use crate::format::record::{BYTES_VERSION, Content, RecordKey};
use crate::mutants::{Mutant, mutated};
use crate::types::error::{Error, ErrorKind};
use crate::wire::{Import, Inspect, encode, is_unknown_call};
pub(crate) use check::check_expiry;
use check::{KeyPlan, Plan};
use lines::{Batch, Batches, Line, MAX_BATCH_KEYS};

/// How long a request is retried: longer than a failover, and than the sweep of replaced rows in a store that is nearly full.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// So many rows fit one transaction, whatever their keys. A larger row is sent alone.
const MAX_REQUEST_ROWS: usize = 128;
const MAX_REQUEST_BYTES: usize = 256 << 10;

/// What an import accepts beyond an unedited export.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// Lets an [empty](crate::Exported::is_empty) line delete its entity, and messages without a line for their receiver too.
    pub allow_delete: bool,
    /// Accepts times that look like seconds, microseconds or nanoseconds, and takes them as milliseconds.
    pub allow_any_time: bool,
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
    /// The messages of the file.
    pub messages: u64,
    /// The messages that had waited for its keys.
    pub discarded_messages: u64,
    /// What this cluster could not guarantee.
    pub warnings: Vec<String>,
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

/// Every request of an import can be repeated.
async fn retry<T, F>(request: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let (environment, mut failing_since) = (Environment::current(), None);
    loop {
        let error = match request().await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let now = environment.now();
        let may_pass =
            error.is_retryable() || matches!(error.kind(), ErrorKind::Ambiguous | ErrorKind::Full);
        if !may_pass || now.since(*failing_since.get_or_insert(now)) >= RETRY_TIMEOUT {
            return Err(error);
        }
        environment.sleep(RETRY_INTERVAL).await;
    }
}

fn chunks<T>(rows: Vec<T>, size: fn(&T) -> usize) -> impl Iterator<Item = Vec<T>> {
    let (mut chunks, mut last, mut bytes) = (Vec::new(), Vec::new(), 0);
    for row in rows {
        bytes += size(&row);
        if last.len() == MAX_REQUEST_ROWS || (bytes > MAX_REQUEST_BYTES && !last.is_empty()) {
            chunks.push(std::mem::take(&mut last));
            bytes = size(&row);
        }
        last.push(row);
    }
    chunks.into_iter().chain([last])
}

/// Splits a line into transactions.
fn split(import: Import) -> Vec<Import> {
    match import {
        Import::Entity(..) => vec![import],
        Import::Map {
            name,
            mut is_first,
            rows,
        } => chunks(rows, |(key, value)| key.len() + value.data.len())
            .map(|rows| Import::Map {
                name: name.clone(),
                is_first: std::mem::take(&mut is_first),
                rows,
            })
            .collect(),
        Import::Log {
            name,
            mut is_first,
            entries,
        } => chunks(entries, |(_, value)| value.data.len())
            .map(|entries| Import::Log {
                name: name.clone(),
                is_first: std::mem::take(&mut is_first),
                entries,
            })
            .collect(),
        Import::Messages(messages) => chunks(messages, |(_, _, message)| {
            message.name.len() + message.body.data.len()
        })
        .map(Import::Messages)
        .collect(),
    }
}

fn kind_and_key(key: &RecordKey) -> (&str, Bytes) {
    key.as_entity().expect("a line names an entity")
}

impl EntityClient {
    /// Replaces the keys of an export: their entities, rows, jobs and waiting messages. This is `funk state import`.
    ///
    /// The whole file is checked before anything changes. Timers and messages then pause, and no job starts, until the import ends. The
    /// jobs of other keys keep running. The file is read up to three times, with blocking reads, and its keys are kept in memory.
    ///
    /// # Errors
    ///
    /// Only after [`ImportError::Incomplete`] has anything changed.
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
            has_begun: false,
        };
        run.check(options).await?;
        // Two imports at once could both discard the old messages before either adds its own.
        let is_alone = run.plan.has_messages() && !mutated(Mutant::ImportsOverlap);
        let result = match self.paused(is_alone, run.apply()).await {
            // A custom store, or nodes of an older release.
            Err(error) if error.kind() == ErrorKind::Invalid && !run.has_begun => {
                let warning = format!("timers cannot be paused during this import: {error}");
                run.summary.warnings.push(warning);
                run.apply_unpaused().await
            }
            Err(error) if !run.has_begun => return Err(ImportError::NotBegun(error)),
            result => result.and_then(|applied| applied),
        };
        result.map_err(ImportError::Incomplete)?;
        Ok(run.summary)
    }
}

struct Run<'a, R, P> {
    requests: Requests<'a>,
    input: R,
    progress: P,
    plan: Plan,
    summary: Summary,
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
                Err(error) if is_unknown_call(&error) => {
                    let warning =
                        "nodes of an older release cannot check kinds and states in advance";
                    self.summary.warnings = vec![warning.to_owned()];
                }
                Err(error) => return Err(ImportError::NotBegun(error)),
            }
            batches.adapt(&batch, environment.now().since(begun));
            let lines = batches.lines_read;
            (self.progress)(Progress { phase, lines });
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
        self.send(Phase::Entities, |line| !line.has_messages())
            .await?;
        self.finish_keys(true).await?;
        if self.plan.has_messages() {
            self.send(Phase::Messages, Line::has_messages).await?;
        }
        Ok(())
    }

    /// Without a pause, the old messages would take effect on the imported entities.
    async fn apply_unpaused(&mut self) -> Result<(), Error> {
        self.finish_keys(false).await?;
        self.apply().await
    }

    /// Discards the messages that the file replaces. Once the entities have their rows, it also sets their deferred expiries.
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
        while let Some(batch) = batches.next_batch().map_err(reread)? {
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

struct Requests<'a> {
    client: &'a EntityClient,
    /// Tells the messages of this import from those of an earlier one, whose receipts may still exist.
    id: u64,
}

impl Requests<'_> {
    /// The first content that the program cannot take. Any node can tell.
    async fn check(
        &self,
        contents: Vec<(RecordKey, Content)>,
    ) -> Result<Option<(usize, Error)>, Error> {
        let Some((first, _)) = contents.first() else {
            return Ok(None);
        };
        let address = Address::Key(kind_and_key(first).1);
        retry(|| {
            self.client
                .inspect(&address, Inspect::Check(contents.clone()))
        })
        .await
    }

    async fn check_absent(&self, receiver: &RecordKey, line: u64) -> Result<(), ImportError> {
        let (kind, key) = kind_and_key(receiver);
        match retry(|| self.client.content(kind, &key)).await {
            Ok(content) if content.is_empty() => Ok(()),
            Ok(_) => Err(ImportError::invalid(
                line,
                "the file has messages for this key but no line for its entity, which exists. Add that line from `funk state get`, or delete the entity with --allow-delete",
            )),
            Err(error) => Err(ImportError::NotBegun(error)),
        }
    }

    async fn import(&self, key: &RecordKey, import: Import) -> Result<(), Error> {
        retry(|| self.client.send_import(key, import.clone())).await
    }

    /// An entity that cannot be read exists.
    async fn is_absent(&self, entity: &RecordKey) -> bool {
        let (kind, key) = kind_and_key(entity);
        let content = retry(|| self.client.content(kind, &key)).await;
        content.is_ok_and(|content| content.is_empty())
    }

    /// Sends the lines of one key, one after another. Returns how many of them delete an entity that does not exist.
    async fn send(&self, lines: &[Line], plan: Option<&KeyPlan>) -> Result<u64, Error> {
        let mut absent = 0;
        for line in lines {
            // Later lines of the file replace these messages.
            if line.has_messages() && plan.and_then(|plan| plan.messages_line) > Some(line.number) {
                continue;
            }
            if line.entity.part.is_none() && line.entity.is_empty() {
                absent += u64::from(self.is_absent(&line.key).await);
            }
            let mut import = line.entity.to_import()?;
            match &mut import {
                Import::Entity(content, head)
                    if plan.and_then(KeyPlan::deferred_expiry_ms).is_some() =>
                {
                    head.expires_ms = None;
                    content.edit_head(|head| head.expires_ms = None);
                }
                Import::Messages(messages) => {
                    for (at, (id, ..)) in messages.iter_mut().enumerate() {
                        *id = encode(&(self.id, line.number, at));
                    }
                }
                _ => {}
            }
            for import in split(import) {
                let sent = self.import(&line.key, import).await;
                sent.map_err(|error| {
                    error.map_message(|text| format!("line {}: {text}", line.number))
                })?;
            }
        }
        Ok(absent)
    }

    /// Returns how many messages it has discarded.
    async fn finish(
        &self,
        entity: &RecordKey,
        plan: &KeyPlan,
        has_rows: bool,
    ) -> Result<u64, Error> {
        let (kind, key) = kind_and_key(entity);
        if plan.has_only_messages() {
            let empty = Import::Entity(Content::default(), Head::default());
            self.import(entity, empty).await?;
        } else if let Some(expires_ms) = plan.deferred_expiry_ms().filter(|_| has_rows) {
            let content = retry(|| self.client.content(kind, &key)).await?;
            let head = Head {
                expires_ms: Some(expires_ms),
                ..content.head().clone()
            };
            self.import(entity, Import::Entity(content, head)).await?;
        }
        if !plan.replaces_messages() || mutated(Mutant::ImportKeepsMessages) {
            return Ok(0);
        }
        match retry(|| self.client.discard_messages(kind, key.clone())).await {
            Err(error) if is_unknown_call(&error) => self.check_no_messages(entity).await,
            discarded => discarded,
        }
    }

    /// An owner before 0.1.2 cannot discard messages, and one before 0.1.1 has none.
    async fn check_no_messages(&self, entity: &RecordKey) -> Result<u64, Error> {
        let (kind, key) = kind_and_key(entity);
        match retry(|| self.client.waiting_messages_of(kind, key.clone())).await {
            Ok(Some(_)) => Err(Error::invalid(format!(
                "messages wait for {entity}, and its owner's release cannot replace them; finish the upgrade"
            ))),
            Err(error) if !is_unknown_call(&error) => Err(error),
            _ => Ok(0),
        }
    }
}
