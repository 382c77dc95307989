//! The signals and events that a job has yet to consume (rules W2, W9 and W16).

use super::Steps;
use crate::engine::jobs::lifecycle::{Phase, Recipient};
use crate::format::record::State;
use crate::format::steps::{Deadline, IDLE, IfUnread, Mailbox, Source, signal_row, wait_row};
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::attempt::check_name;
use crate::types::error::Error;
use crate::types::limits::MAX_UNREAD_SIGNALS;

/// A signal or an event that is being sent.
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
#[derive(Clone, Debug)]
pub struct Signal<T> {
    /// Its sort and its name.
    pub source: Source,
    /// What the job gets.
    pub value: T,
    /// What is to happen if the job ends without reading it.
    pub if_unread: Option<IfUnread>,
}

impl Steps<'_> {
    async fn is_awaited(&self, job: &str, source: &Source) -> Result<bool, Error> {
        let Some(wait) = self.writer.content.head().waits.get(job) else {
            return Ok(false);
        };
        if wait.takes_signal && *source == Source::Signal(wait.name.clone()) {
            return Ok(true);
        }
        let deadline: Option<Deadline> = self.view().job_json(job, &wait_row(&wait.name)).await?;
        let lists = |it: Deadline| it.sources.contains(source) || it.beside.contains(source);
        let is_listed = deadline.is_some_and(lists);
        match source {
            // A race can list a signal whose own wait has timed out, but can never get it.
            Source::Signal(name) if is_listed => Ok(!self.is_decided(job, name).await?),
            _ => Ok(is_listed),
        }
    }

    /// Whether the job has consumed a signal of this name, or its wait has timed out.
    async fn is_decided(&self, job: &str, name: &str) -> Result<bool, Error> {
        let deadline: Option<Deadline> = self.view().job_json(job, &wait_row(name)).await?;
        Ok(deadline.is_some_and(|deadline| deadline.timed_out)
            && !mutated(Mutant::LateSignalAccepted)
            || self.get(job, &signal_row(name)).await?.is_some())
    }

    /// Returns whether the signal or event is accepted.
    pub(crate) async fn signal(&mut self, job: &str, signal: Signal<State>) -> Result<bool, Error> {
        self.writer.records.gateway.check_rows()?;
        check_name(signal.source.name())?;
        self.apply_queued().await?;
        let job = &*self.writer.resolve(job);
        let is_awaited = self.is_awaited(job, &signal.source).await?;
        let phase = match is_awaited {
            // Either phase of a job that waits gives the same result, so this saves a read.
            true => Phase::Running,
            false => self.phase(job).await?,
        };
        match phase.recipient(is_awaited) {
            Some(Recipient::Job) => self.signal_job(job, signal, is_awaited).await,
            Some(Recipient::Successor) => self.signal_successor(job, signal).await,
            None => Ok(false),
        }
    }

    async fn signal_job(
        &mut self,
        job: &str,
        signal: Signal<State>,
        is_awaited: bool,
    ) -> Result<bool, Error> {
        let source = signal.source.clone();
        let mailbox = self.view().mailbox(job).await?;
        let is_first = !self.has_unread(job, mailbox.as_ref(), &source).await?;
        if let Source::Signal(name) = &source
            && (!is_first || self.is_decided(job, name).await?)
        {
            return Ok(false);
        }
        if !is_awaited && mutated(Mutant::EarlySignalLost) {
            return Ok(true);
        }
        let mut mailbox = self.add_unread(job, mailbox, signal, is_awaited)?;
        self.note_if_late(job, &source, &mut mailbox).await?;
        self.put_mailbox(job, &mailbox)?;
        self.writer.changes.edits.has_signal = true;
        // The job's present code may wait for more than the code that began the wait.
        let wakes = is_awaited || (is_first && !mutated(Mutant::NewSignalWakesNobody));
        if wakes
            && self.writer.content.head().waits.contains_key(job)
            && !mutated(Mutant::SignalLeavesJobAsleep)
        {
            self.writer.renew_job(job, None);
        }
        Ok(true)
    }

    async fn signal_successor(&mut self, job: &str, signal: Signal<State>) -> Result<bool, Error> {
        let mut successor = self.successor(job).await?.expect("the phase has one");
        let (mailbox, source) = (successor.mailbox.take(), &signal.source);
        if matches!(source, Source::Signal(_))
            && self.has_unread(job, mailbox.as_ref(), source).await?
        {
            return Ok(false);
        }
        successor.mailbox = Some(self.add_unread(job, mailbox, signal, false)?);
        self.put_successor(job, &successor).map(|()| true)
    }

    async fn has_unread(
        &self,
        job: &str,
        mailbox: Option<&Mailbox>,
        source: &Source,
    ) -> Result<bool, Error> {
        let Some(mailbox) = mailbox else {
            return Ok(false);
        };
        let sources = std::slice::from_ref(source);
        Ok(self.view().first_in(job, mailbox, sources).await?.is_some())
    }

    /// Writes the signal's row, and returns the mailbox that counts it.
    fn add_unread(
        &mut self,
        job: &str,
        mailbox: Option<Mailbox>,
        signal: Signal<State>,
        is_awaited: bool,
    ) -> Result<Mailbox, Error> {
        let node = &self.writer.records.node;
        let mut mailbox = mailbox.unwrap_or_else(|| Mailbox {
            id: format!("{:012x}{:016x}", node.now_ms(), node.new_id()),
            ..Mailbox::default()
        });
        // A job that is full must still be able to end its wait.
        if !is_awaited {
            Error::check_size(
                "the number of signals and events that wait for one job",
                mailbox.len.saturating_add(1),
                MAX_UNREAD_SIGNALS,
            )?;
        }
        self.put_shared(mailbox.next_item(job, &signal.source), Some(signal.value))?;
        mailbox.next = mailbox.next.saturating_add(1);
        mailbox.len = mailbox.len.saturating_add(1);
        mailbox.if_unread = mailbox.if_unread.max(signal.if_unread);
        Ok(mailbox)
    }

    /// Rule W15: an event that comes with `ensure_job` after its wait has timed out must not be lost to a job that is about to return.
    async fn note_if_late(
        &self,
        job: &str,
        source: &Source,
        mailbox: &mut Mailbox,
    ) -> Result<(), Error> {
        if let (Source::Event(name), Some(policy)) = (source, self.writer.changes.ensured.get(job))
            && self.get(job, &[IDLE, name].concat()).await?.is_some()
        {
            let restart = mailbox.restart.get_or_insert_default();
            restart.events.insert(name.clone(), mailbox.next - 1);
            restart.policy = *policy;
        }
        Ok(())
    }
}
