//! The signals and events that a job has yet to consume (rules W2 and W9).

use bytes::Bytes;

use super::{FEATURE, Steps, json, parse};
use crate::format::keys::prefixed;
use crate::format::record::State;
use crate::format::steps::{
    Deadline, FAILURE, Mailbox, SHARED_MAP, Source, mailbox_row, parse_unread, signal_row,
    unread_rows, wait_row,
};
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::attempt::check_name;
use crate::types::error::Error;
use crate::types::items::Items;
use crate::types::limits::MAX_UNREAD_SIGNALS;

/// So many unread signals are taken at once.
const SIGNALS_PER_PAGE: usize = 1_000;

/// A signal or an event in a job's mailbox.
pub(super) struct Unread {
    pub(super) source: Source,
    pub(super) value: State,
    item: Bytes,
}

impl Steps<'_> {
    async fn mailbox(&self, job: &str) -> Result<Option<Mailbox>, Error> {
        self.view()
            .one_row(SHARED_MAP, &mailbox_row(job))
            .await?
            .map(parse)
            .transpose()
    }

    /// The signal or event that has arrived first among these.
    pub(super) async fn first_unread(
        &self,
        job: &str,
        sources: &[Source],
    ) -> Result<Option<Unread>, Error> {
        let Some(mailbox) = self.mailbox(job).await? else {
            return Ok(None);
        };
        let mut first: Option<Unread> = None;
        for source in sources {
            let items = Items::prefix(mailbox.rows_of(job, source));
            if let Some((item, row)) = self.view().items(SHARED_MAP, &items, 1).await?.pop()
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

    pub(super) async fn remove_unread(&mut self, job: &str, unread: &Unread) -> Result<(), Error> {
        let rest = self.mailbox(job).await?.filter(|mailbox| mailbox.len > 1);
        let rest = rest.map(|mailbox| {
            json(&Mailbox {
                len: mailbox.len - 1,
                ..mailbox
            })
        });
        self.put_shared(mailbox_row(job), rest)?;
        self.put_shared(&unread.item, None)
    }

    async fn add_unread(
        &mut self,
        job: &str,
        source: &Source,
        value: State,
        is_awaited: bool,
    ) -> Result<(), Error> {
        let node = &self.writer.records.node;
        let mut mailbox = self.mailbox(job).await?.unwrap_or_else(|| Mailbox {
            id: format!("{:012x}{:016x}", node.now_ms(), node.new_id()),
            next: 0,
            len: 0,
        });
        // A job that is full must still be able to end its wait.
        if !is_awaited {
            Error::check_size(
                "the number of signals and events that wait for one job",
                mailbox.len.saturating_add(1),
                MAX_UNREAD_SIGNALS,
            )?;
        }
        self.put_shared(mailbox.next_item(job, source), Some(value))?;
        mailbox.next = mailbox.next.saturating_add(1);
        mailbox.len = mailbox.len.saturating_add(1);
        self.put_shared(mailbox_row(job), Some(json(&mailbox)))
    }

    async fn is_awaited(&self, job: &str, source: &Source) -> Result<bool, Error> {
        let Some(wait) = self.writer.content.head().waits.get(job) else {
            return Ok(false);
        };
        if wait.takes_signal {
            return Ok(*source == Source::Signal(wait.name.clone()));
        }
        let deadline: Option<Deadline> = self.view().job_json(job, &wait_row(&wait.name)).await?;
        Ok(deadline.is_some_and(|deadline| deadline.sources.contains(source)))
    }

    /// Whether the job has a signal of this name, or its wait has timed out.
    async fn is_decided(&self, job: &str, name: &str) -> Result<bool, Error> {
        let deadline: Option<Deadline> = self.view().job_json(job, &wait_row(name)).await?;
        Ok(deadline.is_some_and(|deadline| deadline.timed_out)
            && !mutated(Mutant::LateSignalAccepted)
            || self.get(job, &signal_row(name)).await?.is_some()
            || self
                .first_unread(job, &[Source::Signal(name.to_owned())])
                .await?
                .is_some())
    }

    /// Returns whether the signal or event is accepted.
    pub(crate) async fn signal(
        &mut self,
        job: &str,
        source: Source,
        value: State,
    ) -> Result<bool, Error> {
        let gateway = &self.writer.records.gateway;
        let is_event = matches!(source, Source::Event(_));
        match is_event {
            true => gateway.check_workflows()?,
            false => gateway.check_sections(FEATURE)?,
        }
        check_name(source.name())?;
        let is_awaited = self.is_awaited(job, &source).await?;
        // After a failure, any other signal was meant for the job itself, which will never see it.
        if self.id_of(job).is_none()
            || (!is_awaited && self.get(job, FAILURE).await?.is_some())
            || (!is_event && self.is_decided(job, source.name()).await?)
        {
            return Ok(false);
        }
        if !is_awaited && mutated(Mutant::EarlySignalLost) {
            return Ok(true);
        }
        if gateway.has_workflows() {
            self.add_unread(job, &source, value, is_awaited).await?;
        } else {
            // Older nodes look for a signal only among the job's own rows.
            if !is_awaited {
                self.check_room(job, false)?;
            }
            self.put(job, &signal_row(source.name()), value)?;
        }
        if is_awaited && !mutated(Mutant::SignalLeavesJobAsleep) {
            self.writer.renew_job(job, None);
        }
        Ok(true)
    }

    /// Removes and returns a page of the signals and events that jobs of this name have left, with their names. Those that wait for a
    /// running job are included only in its own transaction.
    pub(crate) async fn take_unread(&mut self, job: &str) -> Result<Vec<(String, State)>, Error> {
        self.writer.records.gateway.check_workflows()?;
        let mailbox = self.mailbox(job).await?;
        let all = Items::prefix(unread_rows(job));
        let parts = match mailbox
            .as_ref()
            .filter(|_| self.id_of(job).is_some() && !self.writer.is_run_by(job))
        {
            Some(mailbox) => {
                let waiting = prefixed(mailbox.rows(job).into());
                vec![all.clone().before(waiting.start), all.from(waiting.end)]
            }
            None => vec![all],
        };
        let mut rows = Vec::new();
        for part in parts {
            if rows.is_empty() {
                rows = self
                    .view()
                    .items(SHARED_MAP, &part, SIGNALS_PER_PAGE)
                    .await?;
            }
        }
        rows.sort_by(|a, b| parse_unread(job, &a.0).cmp(&parse_unread(job, &b.0)));
        if let Some(mut mailbox) = mailbox.filter(|_| !rows.is_empty()) {
            let own = mailbox.rows(job);
            let taken = rows
                .iter()
                .filter(|(item, _)| item.starts_with(own.as_bytes()));
            mailbox.len = mailbox.len.saturating_sub(taken.count());
            self.put_shared(mailbox_row(job), Some(json(&mailbox)))?;
        }
        let mut taken = Vec::new();
        for (item, row) in rows {
            let (_, name) = parse_unread(job, &item).unwrap_or_default();
            taken.push((name.to_owned(), State::of_row(&row)?));
            self.put_shared(&item, None)?;
        }
        Ok(taken)
    }
}
