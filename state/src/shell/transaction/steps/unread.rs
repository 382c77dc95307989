//! The signals and events that jobs have left unread (rules W9 and W15).

use super::Steps;
use crate::engine::rows::Row;
use crate::format::keys::prefixed;
use crate::format::record::State;
use crate::format::steps::{LEFT, Mailbox, SHARED_MAP, parse_unread, unread_rows};
use crate::types::error::Error;
use crate::types::items::Items;

/// So many unread signals are taken at once.
const SIGNALS_PER_PAGE: usize = 1_000;

impl Steps<'_> {
    /// Removes and returns a page of the signals and events that jobs of this name have left, with their names.
    ///
    /// That includes those of a kept job. Those that wait for a running job are included only in its own transaction.
    pub(crate) async fn take_unread(&mut self, job: &str) -> Result<Vec<(String, State)>, Error> {
        self.apply_queued().await?;
        let job = &*self.writer.resolve(job);
        let includes_mailbox = self.id_of(job).is_none() || self.writer.is_run_by(job);
        let (taken, _) = self.take(job, includes_mailbox, SIGNALS_PER_PAGE).await?;
        Ok(taken)
    }

    /// For the handler of unread signals: takes one that no job will read, and sends its message again if more are left.
    pub(crate) async fn take_next_unread(
        &mut self,
        job: &str,
    ) -> Result<Option<(String, State)>, Error> {
        self.apply_queued().await?;
        let (mut taken, has_more) = self.take(job, false, 1).await?;
        if has_more {
            self.writer.records.gateway.check_indexes()?;
            self.hand_back(job)?;
        }
        Ok(taken.pop())
    }

    /// For an operator: deletes a page of the signals that no job will read. Returns whether more are left.
    pub(crate) async fn discard_unread(&mut self, job: &str) -> Result<bool, Error> {
        Ok(self.take(job, false, SIGNALS_PER_PAGE).await?.1)
    }

    /// Also returns whether signals remain that no job will read.
    async fn take(
        &mut self,
        job: &str,
        includes_mailbox: bool,
        limit: usize,
    ) -> Result<(Vec<(String, State)>, bool), Error> {
        self.writer.records.gateway.check_rows()?;
        let mailbox = self.view().mailbox(job).await?;
        let successors = self.successor(job).await?.and_then(|next| next.mailbox);
        let skipped = [&successors, if includes_mailbox { &None } else { &mailbox }];
        let mut rows = self.unread_outside(job, skipped, limit).await?;
        rows.sort_by(|a, b| parse_unread(job, &a.0).cmp(&parse_unread(job, &b.0)));
        if let Some(mut mailbox) = mailbox.clone() {
            let own = mailbox.rows(job);
            let is_own = |(item, _): &&Row| item.starts_with(own.as_bytes());
            let count = rows.iter().filter(is_own).count();
            if count > 0 {
                mailbox.len = mailbox.len.saturating_sub(count);
                self.put_mailbox(job, &mailbox)?;
            }
        }
        let mut taken = Vec::new();
        for (item, row) in rows {
            let (_, name) = parse_unread(job, &item).unwrap_or_default();
            taken.push((name.to_owned(), State::of_row(&row)?));
            self.put_shared(&item, None)?;
        }
        let rest = self.unread_outside(job, [&successors, &mailbox], 1);
        let has_more = !rest.await?.is_empty();
        if !has_more && self.writer.content.head().left.contains_key(job) {
            self.put_shared([LEFT, job].concat(), None)?;
            self.writer.content.edit_head(|head| head.left.remove(job));
        }
        Ok((taken, has_more))
    }

    /// The first unread rows that are in none of these mailboxes.
    async fn unread_outside(
        &self,
        job: &str,
        mailboxes: [&Option<Mailbox>; 2],
        limit: usize,
    ) -> Result<Vec<Row>, Error> {
        let rows_of = |mailbox: &Mailbox| prefixed(mailbox.rows(job).into());
        let mut gaps: Vec<_> = mailboxes.into_iter().flatten().map(rows_of).collect();
        gaps.sort_by(|a, b| a.start.cmp(&b.start));
        let mut rest = Items::prefix(unread_rows(job));
        for gap in gaps {
            let part = rest.clone().before(gap.start);
            let rows = self.view().items(SHARED_MAP, &part, limit).await?;
            if !rows.is_empty() {
                return Ok(rows);
            }
            rest = rest.from(gap.end);
        }
        self.view().items(SHARED_MAP, &rest, limit).await
    }
}
