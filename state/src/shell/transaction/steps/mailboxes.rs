//! The mailboxes of jobs and of their successors (rules W9, W14 and W15).

use std::time::Duration;

use bytes::Bytes;

use super::{Steps, json, parse, text};
use crate::format::head::StoredMessage;
use crate::format::job_notes::Left;
use crate::format::record::State;
use crate::format::steps::{
    IfUnread, LEFT, Mailbox, SHARED_MAP, Source, Successor, UNREAD_MESSAGE, mailbox_row,
    parse_unread, successor_row,
};
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::access::Reader;
use crate::types::error::Error;
use crate::types::items::Items;
use crate::types::limits::MAX_JOBS;

/// A signal or an event in a job's mailbox.
pub(crate) struct Unread {
    pub(super) source: Source,
    pub(super) value: State,
    item: Bytes,
}

impl Reader<'_> {
    pub(super) async fn mailbox(&self, job: &str) -> Result<Option<Mailbox>, Error> {
        let row = self.one_row(SHARED_MAP, &mailbox_row(job)).await?;
        row.map(parse).transpose()
    }

    /// The signal or event that has arrived first among these.
    pub(crate) async fn first_unread(
        &self,
        job: &str,
        sources: &[Source],
    ) -> Result<Option<Unread>, Error> {
        if sources.is_empty() {
            return Ok(None);
        }
        match self.mailbox(job).await? {
            Some(mailbox) => self.first_in(job, &mailbox, sources).await,
            None => Ok(None),
        }
    }

    pub(super) async fn first_in(
        &self,
        job: &str,
        mailbox: &Mailbox,
        sources: &[Source],
    ) -> Result<Option<Unread>, Error> {
        let mut first: Option<Unread> = None;
        for source in sources {
            let items = Items::prefix(mailbox.rows_of(job, source));
            if let Some((item, row)) = self.items(SHARED_MAP, &items, 1).await?.pop()
                && first
                    .as_ref()
                    .is_none_or(|first| parse_unread(job, &item) < parse_unread(job, &first.item))
            {
                first = Some(Unread {
                    source: source.clone(),
                    value: State::of_row(&row)?,
                    item,
                });
            }
        }
        Ok(first)
    }
}

impl Steps<'_> {
    pub(super) fn put_mailbox(&mut self, job: &str, mailbox: &Mailbox) -> Result<(), Error> {
        self.put_shared(mailbox_row(job), Some(json(mailbox)))
    }

    pub(super) async fn successor(&self, job: &str) -> Result<Option<Successor>, Error> {
        let row = self.view().one_row(SHARED_MAP, &successor_row(job)).await?;
        row.map(parse).transpose()
    }

    pub(super) fn put_successor(&mut self, job: &str, successor: &Successor) -> Result<(), Error> {
        self.put_shared(successor_row(job), Some(json(successor)))
    }

    pub(super) async fn remove_unread(&mut self, job: &str, unread: &Unread) -> Result<(), Error> {
        let rest = self.view().mailbox(job).await?;
        let rest = rest.filter(|mailbox| mailbox.len > 1).map(|mailbox| {
            json(&Mailbox {
                len: mailbox.len - 1,
                ..mailbox
            })
        });
        self.put_shared(mailbox_row(job), rest)?;
        self.put_shared(&unread.item, None)
    }

    /// No job will read this mailbox any more.
    pub(super) fn release_mailbox(&mut self, job: &str, mailbox: &Mailbox) -> Result<(), Error> {
        let records = self.writer.records;
        if mailbox.len == 0
            || !records.gateway.keeps_jobs()
            || mutated(Mutant::UnreadSignalUnreported)
        {
            return Ok(());
        }
        let all = &self.writer.content.head().left;
        let earlier = all.get(job).copied();
        if earlier.is_some() || all.len() < MAX_JOBS {
            let left = Left {
                since_ms: earlier.map_or_else(|| records.node.now_ms(), |left| left.since_ms),
                is_reported: earlier.is_some_and(|left| left.is_reported)
                    || mailbox.if_unread == Some(IfUnread::Report),
            };
            self.put_shared([LEFT, job].concat(), Some(json(&left)))?;
            self.writer
                .content
                .edit_head(|head| head.left.insert(job.to_owned(), left));
        }
        match mailbox.if_unread {
            Some(IfUnread::HandBack) => self.hand_back(job),
            Some(IfUnread::Report) | None => Ok(()),
        }
    }

    pub(super) fn hand_back(&mut self, job: &str) -> Result<(), Error> {
        let message = StoredMessage {
            name: UNREAD_MESSAGE.to_owned(),
            body: text(job.to_owned()),
        };
        let entity = self.writer.key.clone();
        self.writer.send_stored(entity, &message, Duration::ZERO)
    }
}
