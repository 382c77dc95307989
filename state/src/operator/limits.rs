//! Shows and overrides the limits for steps: `funk state limits`.

use funk::Request;
use serde::Serialize;

use super::export::TIMEOUT;
use crate::api::client::EntityClient;
use crate::format::index::SHARD;
use crate::format::tickets::{Ticket, TicketState};
use crate::types::error::Error;
use crate::types::step_limit::LimitNumbers;
use crate::wire::limits::{LimitCall, LimitReport};
use crate::wire::{Call, await_upgrade};

/// The state of a [`Limit`](crate::Limit). As JSON it is a line of `funk state limits --json`.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct LimitStatus {
    /// Its name.
    pub name: String,
    /// The numbers that apply.
    #[serde(flatten)]
    pub numbers: LimitNumbers,
    /// Whether an operator has set any of them.
    pub is_overridden: bool,
    /// The steps that run, or are admitted and about to.
    pub running: u64,
    /// The steps that are queued, up to a million. From 5,000 on, the count may be up to a minute old.
    pub waiting: u64,
    /// How long the oldest of them has waited, in milliseconds.
    pub oldest_wait_ms: Option<u64>,
}

/// A step that queues or runs under a [`Limit`](crate::Limit).
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct LimitedStep {
    /// The name of the step.
    pub step: String,
    /// The name of the limit.
    pub limit: String,
    /// The step's key in that limit, as text.
    pub key: String,
    /// Whether it runs, or is about to.
    pub is_admitted: bool,
    /// When it was queued, in milliseconds since 1970.
    pub since_ms: u64,
}

impl LimitedStep {
    pub(super) fn new((step, ticket): (String, Ticket)) -> Self {
        Self {
            step,
            limit: ticket.limit,
            key: String::from_utf8_lossy(&ticket.key).into_owned(),
            is_admitted: ticket.state != TicketState::Queued,
            since_ms: ticket.since_ms,
        }
    }
}

fn request(call: LimitCall) -> impl Fn() -> Request {
    let body = Call::Limits(call).encode();
    move || Request::shard(SHARD, body.clone())
}

/// These need an operator's certificate too.
impl EntityClient {
    /// The limits that are overridden, or that a step has named in the last seven days, in the order of their names.
    ///
    /// # Errors
    ///
    /// If the store is unavailable.
    pub async fn step_limits(&self) -> Result<Vec<LimitStatus>, Error> {
        let response = self.read_from_owner(request(LimitCall::Status)).await;
        let reports: Vec<LimitReport> = postcard::from_bytes(&response?)
            .map_err(|_| Error::invalid("the owner's response cannot be read"))?;
        let status = |report: LimitReport| LimitStatus {
            name: report.name,
            numbers: report.numbers,
            is_overridden: report.is_overridden,
            running: report.running,
            waiting: report.waiting,
            oldest_wait_ms: report.oldest_wait_ms,
        };
        Ok(reports.into_iter().map(status).collect())
    }

    /// Makes these numbers apply in place of the program's, until [`reset_limit`](Self::reset_limit). A number that is `None` stays as it is.
    ///
    /// A concurrency of 0 pauses the limit. Steps that have been admitted still run.
    ///
    /// # Errors
    ///
    /// If the name or a number is invalid, or the store is unavailable or suspended.
    pub async fn override_limit(&self, name: &str, numbers: LimitNumbers) -> Result<(), Error> {
        self.change_limit(name, Some(numbers)).await
    }

    /// Makes the program's numbers apply again.
    ///
    /// # Errors
    ///
    /// As for [`override_limit`](Self::override_limit).
    pub async fn reset_limit(&self, name: &str) -> Result<(), Error> {
        self.change_limit(name, None).await
    }

    /// Ends a pause. The overrides from before it apply again, also that of the concurrency.
    ///
    /// # Errors
    ///
    /// As for [`override_limit`](Self::override_limit), or if the owner of the limits runs 0.1.4.
    pub async fn resume_limit(&self, name: &str) -> Result<(), Error> {
        let call = LimitCall::Resume(name.to_owned());
        let response = self.send(request(call), TIMEOUT).await;
        response.map(drop).map_err(await_upgrade)
    }

    async fn change_limit(&self, name: &str, numbers: Option<LimitNumbers>) -> Result<(), Error> {
        let call = LimitCall::Override(name.to_owned(), numbers);
        let response = self.send(request(call), TIMEOUT).await;
        response.map(drop)
    }
}
