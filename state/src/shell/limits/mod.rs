//! [`Limits`]: admits limited steps, on the owner of shard 0 (rules W20 and W21 of `docs/internals/steps.md`).
//!
//! | module | job |
//! | --- | --- |
//! | this one | the calls about limits |
//! | [`rows`] | reads the tickets and the records of limits |
//! | [`rounds`] | grants places, and tells the owners of the tickets |
//! | [`survey`] | measures the queues, for operators and gauges |

mod rounds;
mod rows;
mod survey;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use funk::OwnedShard;

use super::Shell;
use super::custody::Custody;
use super::gateway::Gateway;
use super::node::Node;
use super::records::Records;
use super::shards::Shards;
use super::transaction::{Commit, Transaction};
use crate::engine::jobs::admission::Round;
use crate::format::index::SHARD;
use crate::format::record::RecordKey;
use crate::format::tickets::{Declared, TicketRow};
use crate::types::error::Error;
use crate::types::step_limit::{LimitNumbers, check_limit_name};
use crate::wire::encode;
use crate::wire::limits::{Changed, LimitCall};

pub(crate) struct Limits {
    node: Arc<Node>,
    gateway: Arc<Gateway>,
    shards: Arc<Shards>,
    custody: Arc<Custody>,
    records: Arc<Records>,
    /// The last measurement of each long queue.
    measured: Mutex<BTreeMap<String, survey::Measured>>,
}

impl Limits {
    pub(super) fn new(shell: &Shell) -> Self {
        Self {
            node: shell.node.clone(),
            gateway: shell.gateway.clone(),
            shards: shell.shards.clone(),
            custody: shell.custody.clone(),
            records: shell.records.clone(),
            measured: Mutex::default(),
        }
    }

    /// Shard 0, if this node owns it and the store can hold limits.
    fn own_shard(&self) -> Option<OwnedShard> {
        let epoch = self.shards.get(SHARD).ok()?.step(|shard| shard.epoch())?;
        self.gateway.check_indexes().ok()?;
        Some(OwnedShard {
            shard: SHARD,
            epoch,
        })
    }

    pub(super) async fn serve_limits(
        &self,
        owned: OwnedShard,
        call: LimitCall,
    ) -> Result<Bytes, Error> {
        self.gateway.check_indexes()?;
        if owned.shard != SHARD && !matches!(call, LimitCall::Admit(..)) {
            return Err(Error::invalid("this shard does not have the limits"));
        }
        match call {
            LimitCall::Wake(changed) => self.node.limits.want_rounds(changed),
            LimitCall::Admit(row, numbers) => self.admit_ticket(owned, row, numbers).await?,
            LimitCall::Status => {
                self.records.barrier().await?;
                return Ok(encode(&self.reports(owned).await?));
            }
            LimitCall::Override(limit, numbers) => {
                numbers.map_or(Ok(()), |numbers| numbers.check(true))?;
                let amend = |round: &mut Round| {
                    let (own, before_pause) =
                        (&mut round.record.overridden, &mut round.record.before_pause);
                    *before_pause = match numbers.map(|new| new.concurrency) {
                        Some(Some(0)) if own.concurrency != Some(0) => {
                            own.concurrency.filter(|_| self.gateway.is_upgraded())
                        }
                        Some(Some(0) | None) => *before_pause,
                        _ => None,
                    };
                    *own = numbers.map_or_else(LimitNumbers::default, |new| new.or(*own));
                };
                self.amend(owned, limit.clone(), amend).await?;
                let set = serde_json::to_string(&numbers).expect("plain data always encodes");
                tracing::warn!(node = %self.node.name(), limit, %set, "an operator has changed a limit");
            }
            LimitCall::Resume(limit) => {
                let resume = |Round { record, .. }: &mut Round| {
                    if record.overridden.concurrency == Some(0) {
                        record.overridden.concurrency = record.before_pause.take();
                    }
                };
                self.amend(owned, limit.clone(), resume).await?;
                tracing::warn!(node = %self.node.name(), limit, "an operator has resumed a limit");
            }
            LimitCall::Refill(limit) => {
                self.records.barrier().await?;
                let refill = |round: &mut Round| round.record.starts.clear();
                self.amend(owned, limit, refill).await?;
            }
        }
        Ok(Bytes::new())
    }

    async fn amend(
        &self,
        owned: OwnedShard,
        limit: String,
        amend: impl FnOnce(&mut Round),
    ) -> Result<(), Error> {
        check_limit_name(&limit)?;
        self.round(owned, &limit, amend).await?;
        // The node's task tells the owners of the new grants.
        let changed = Changed([(limit, Declared::default())].into());
        self.node.limits.want_rounds(changed);
        Ok(())
    }

    /// The part of a ticket's owner.
    async fn admit_ticket(
        &self,
        owned: OwnedShard,
        row: Bytes,
        numbers: LimitNumbers,
    ) -> Result<(), Error> {
        let cluster = self.node.cluster()?;
        let is_own = |ticket: &TicketRow| cluster.shard_of(&ticket.entity_key) == Some(owned.shard);
        let ticket = TicketRow::parse(&row).filter(is_own);
        let ticket = ticket.ok_or_else(|| Error::invalid("this shard has no such ticket"))?;
        let entity = RecordKey::checked(&ticket.kind, &ticket.entity_key)?;
        let mut transaction = Transaction::open(&self.records, owned, &entity, None).await?;
        let mut steps = transaction.draft_mut().steps(&self.records);
        if !steps.admit(&ticket.kind, &ticket.entity_key, &row, numbers) {
            self.custody.check_not_suspended()?;
            let held = &transaction.held;
            held.step(|shard, lock| shard.delete_ticket_row(lock, row))
                .map_err(|reset| self.custody.after_reset(reset))?;
        }
        transaction.commit(&self.records, Commit::default()).await
    }
}
