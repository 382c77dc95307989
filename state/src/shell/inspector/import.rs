//! The owner's side of an import (rule O8).

use std::time::Duration;

use bytes::Bytes;
use funk::OwnedShard;
use xxhash_rust::xxh3::xxh3_128;

use super::Inspector;
use crate::engine::Access;
use crate::engine::rows::Outgoing;
use crate::format::head::{Collection, Head, StoredMessage};
use crate::format::index::{EXPLICIT, IndexId};
use crate::format::record::{
    BYTES_VERSION, Content, Fingerprint, RecordKey, State, Subject, quote, redact,
};
use crate::format::rejected;
use crate::format::steps::{IMPORT_MAP, SHARED_MAP, job_of, kept_job_of, kept_map_of};
use crate::later;
use crate::mutants::{Mutant, mutated};
use crate::shell::records::Records;
use crate::shell::records::locking::Outcome;
use crate::shell::transaction::access::Writer;
use crate::shell::transaction::{Commit, Receipt, Transaction};
use crate::types::error::Error;
use crate::types::ids::{CollectionId, JobId};
use crate::wire::repair::Waiting;
use crate::wire::{Import, MAX_IMPORTED_INDEX, encode};

/// Longer than an import repeats a request.
const RECEIPT_RETENTION: Duration = Duration::from_secs(60);

/// Names a key that the node's log must not show, for the operator who has sent it.
pub(crate) fn with_key(error: Error, key: &[u8]) -> Error {
    error.map_message(|text| text.replace(&redact(key), &quote(key)))
}

impl Inspector {
    /// The first entity that this program would reject.
    pub(super) fn check_imports(
        &self,
        contents: &[(RecordKey, Content)],
    ) -> Option<(usize, Error)> {
        contents
            .iter()
            .enumerate()
            .find_map(|(at, (entity, content))| {
                let (kind, key) = entity.as_entity().unwrap_or_default();
                let kind = self.kinds.by_name(kind);
                let error = kind.and_then(|kind| (kind.check)(entity, content)).err()?;
                Some((at, with_key(error, &key)))
            })
    }

    pub(super) async fn import(
        &self,
        owned: OwnedShard,
        kind: &str,
        key: &[u8],
        import: Import,
    ) -> Result<(), Error> {
        let (key, kind) = (&RecordKey::checked(kind, key)?, self.kinds.by_name(kind)?);
        match import {
            Import::Messages(messages) => return self.enqueue(owned, key, messages).await,
            Import::Entity(ref content, _) => (kind.check)(key, content)?,
            _ => {}
        }
        let records = &*self.records;
        let is_entity = matches!(import, Import::Entity(..));
        let mut transaction = Transaction::lock(records, owned, key).await?;
        match is_entity {
            true => transaction.load_or_clear(records)?,
            false => transaction
                .load(records, None)
                .map_err(|abort| records.error_of(abort))?,
        }
        let content = &transaction.draft().content;
        if !self.takes(&import, content)? {
            return Ok(());
        }
        // An entity's first collection splits its record, which writes a large state again. That may not fit beside the rows.
        if let Import::Map { name, .. } = &import
            && content.split_state().is_none()
        {
            let mut split = content.clone();
            let id = CollectionId(self.node.new_id());
            let empty = Collection {
                id,
                ..Collection::default()
            };
            split.edit_head(|head| head.maps.insert(name.clone(), empty));
            if split.split_state().is_some() {
                transaction.save(records, split).await?;
            }
        }
        self.draft_line(&mut transaction, key, import).await?;
        transaction.commit(records, Commit::default()).await
    }

    /// Whether an entity with this content can have these rows.
    pub(super) fn takes(&self, import: &Import, content: &Content) -> Result<bool, Error> {
        let Import::Map { name, .. } = import else {
            return Ok(true);
        };
        if job_of(name).is_some() {
            self.gateway.check_rows()?;
            // Steps without their job would never be deleted (rule W5).
            return Ok(content.head().is_steps(name));
        }
        if let Some(job) = kept_job_of(name) {
            self.gateway.check_indexes()?;
            // A job is running or kept, never both.
            return Ok(!content.head().jobs.contains_key(job));
        }
        Ok(true)
    }

    /// Applies an entity's line, or some of its rows, to a transaction.
    pub(super) async fn draft_line(
        &self,
        transaction: &mut Transaction,
        key: &RecordKey,
        import: Import,
    ) -> Result<(), Error> {
        let (records, is_entity) = (&*self.records, matches!(import, Import::Entity(..)));
        let draft = transaction.draft_mut();
        draft.is_own = false;
        apply(import, draft.writer(records))?;
        if is_entity {
            // A drop that has ended must not take these terms. A declared index derives its own.
            for name in transaction.draft().content.head().indexes.keys() {
                let id = IndexId::new(key.as_entity().unwrap_or_default().0, name);
                self.declarations
                    .takes_explicit_terms(&transaction.held, &id)
                    .await?;
            }
            self.kinds
                .derive_imported(key, &mut transaction.draft_mut().content);
        }
        Ok(())
    }

    /// Sends messages. They have waited before, so neither the limit of the inbox nor a missing handler keeps them out.
    pub(super) fn draft_messages(
        &self,
        transaction: &mut Transaction,
        owned: OwnedShard,
        receiver: &RecordKey,
        messages: impl IntoIterator<Item = Waiting>,
    ) -> Result<(), Error> {
        let now_ms = self.node.now_ms();
        messages.into_iter().try_for_each(|(due_ms, message)| {
            let due_ms = due_ms.map(|due_ms| later(due_ms, Duration::ZERO));
            transaction.draft_mut().changes.edits.send(Outgoing {
                shard: owned.shard,
                receiver: receiver.clone(),
                delayed_until_ms: due_ms.filter(|due_ms| *due_ms > now_ms),
                message: encode(&message),
                epoch_offset: self.custody.epoch_offset(),
            })
        })
    }

    /// Adds messages, once.
    async fn enqueue(
        &self,
        owned: OwnedShard,
        receiver: &RecordKey,
        messages: Vec<(Bytes, Option<u64>, StoredMessage)>,
    ) -> Result<(), Error> {
        self.gateway.check_rows()?;
        let subject = Subject::Request(Fingerprint {
            head: 0,
            body: None,
        });
        let record = receiver.with_idempotency_key(&xxh3_128(&encode(&messages)).to_be_bytes());
        let held = self
            .records
            .hold_once(owned, &record, Access::Lock, Some(subject));
        let Outcome::New(held) = held.await? else {
            return Ok(());
        };
        // The record of the receipt is the sender, so the receiver's own need not be readable or fit the commit.
        let mut transaction = Transaction::under(owned, held);
        transaction.replace(Content::default());
        let messages = messages.into_iter().map(|(_, due, message)| (due, message));
        self.draft_messages(&mut transaction, owned, receiver, messages)?;
        let receipt = Receipt {
            subject,
            time_left: RECEIPT_RETENTION,
            is_success: true,
            reply: Some(Bytes::new()),
        };
        let commit = Commit {
            receipt: Some(receipt),
            ..Commit::verbatim()
        };
        transaction.commit(&self.records, commit).await
    }
}

fn empty_log(records: &Records, next: u64) -> Result<Collection, Error> {
    let too_high = || Error::invalid(format!("an index is at most {MAX_IMPORTED_INDEX}"));
    (next <= MAX_IMPORTED_INDEX)
        .then(|| Collection {
            id: CollectionId(records.node.new_id()),
            first: next,
            next,
        })
        .ok_or_else(too_high)
}

/// Applying the same line again changes nothing more, except that jobs start again.
fn apply(import: Import, mut writer: Writer<'_>) -> Result<(), Error> {
    let records = writer.records;
    match import {
        // What the line names is kept, so that editing a state does not lose its rows.
        Import::Entity(mut content, named) => {
            let old = writer.content.head();
            let mut new = Head {
                maps: old.maps.clone(),
                expires_ms: named.expires_ms,
                repeats: named.repeats,
                ..Head::default()
            };
            // Derived terms may not fit a state that was edited.
            new.indexes = named.indexes;
            new.indexes.retain(|_, own| own.version == EXPLICIT);
            if !new.indexes.is_empty() {
                records.gateway.check_indexes()?;
            }
            new.maps.retain(|name, _| {
                let has_owner = job_of(name).is_none_or(|job| named.jobs.contains_key(job));
                let is_replaced = kept_job_of(name).is_some_and(|job| named.jobs.contains_key(job));
                named.maps.contains_key(name) && has_owner && !is_replaced
            });
            // The notes about jobs stay with the rows that they are derived from.
            (new.kept, new.left) = (old.kept.clone(), old.left.clone());
            new.kept
                .retain(|job, _| new.maps.contains_key(&kept_map_of(job)));
            new.left.retain(|_, _| new.maps.contains_key(SHARED_MAP));
            new.unhandled = old
                .unhandled
                .filter(|_| new.maps.contains_key(rejected::MAP));
            for (name, log) in named.logs {
                let kept = old
                    .logs
                    .get(&name)
                    .filter(|old| log.len() > 0 || old.len() == 0);
                new.logs.insert(
                    name,
                    kept.copied()
                        .map_or_else(|| empty_log(records, log.next), Ok)?,
                );
            }
            // New ids, because a running attempt would continue from the replaced state (rule E19).
            for name in named.jobs.into_keys() {
                let kept = old
                    .jobs
                    .get(&name)
                    .filter(|_| mutated(Mutant::ImportKeepsJobs));
                let id = kept
                    .copied()
                    .unwrap_or_else(|| JobId(records.node.new_id()));
                new.jobs.insert(name, id);
            }
            content.edit_head(|head| *head = new);
            *writer.content = content;
            // Rule W28: the mark is committed with the jobs, so none runs without its steps.
            if named.maps.contains_key(IMPORT_MAP) {
                let mark = State {
                    version: BYTES_VERSION,
                    data: Bytes::new(),
                };
                writer.put(IMPORT_MAP, b"unfinished", Some(Ok(mark)));
            }
        }
        Import::Map {
            name,
            is_first,
            rows,
        } => {
            if is_first {
                writer.clear(|head| {
                    head.kept.retain(|job, _| kept_job_of(&name) != Some(job));
                    head.left.retain(|_, _| name != SHARED_MAP);
                    head.unhandled.take_if(|_| name == rejected::MAP);
                    head.maps.remove(&name)
                });
            }
            let keeps_jobs = records.gateway.keeps_jobs();
            for (item, value) in rows {
                if keeps_jobs {
                    writer.derive_note(&name, &item, &value);
                }
                if name == rejected::MAP {
                    writer.note_rejection(&item, &value);
                }
                writer.put(&name, &item, Some(Ok(value)));
            }
        }
        Import::Log {
            name,
            is_first,
            entries,
        } => {
            if is_first {
                let log = empty_log(records, entries.first().map_or(0, |(index, _)| *index))?;
                writer.clear(|head| head.logs.insert(name.clone(), log));
            }
            for (index, value) in entries {
                let next = writer
                    .content
                    .head()
                    .logs
                    .get(&name)
                    .map_or(0, |log| log.next);
                if index > next {
                    return Err(Error::invalid(format!(
                        "the log {name:?} continues at index {next}, not {index}; import its lines in order"
                    )));
                } else if index == next {
                    writer.append(&name, Ok(value));
                }
            }
        }
        Import::Messages(_) => unreachable!("messages change no entity"),
    }
    Ok(())
}
