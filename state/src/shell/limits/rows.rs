//! Reads the tickets and the records of limits.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use funk::OwnedShard;

use super::Limits;
use crate::engine::jobs::admission::{Queue, Round};
use crate::format::index::SHARD;
use crate::format::tickets::{Declared, LimitRecord, TicketRow, Tickets};
use crate::shell::gateway::each;
use crate::shell::records::reads::Layers;
use crate::store::Scan;
use crate::types::error::{Error, ErrorKind};

/// The shortest read of a queue. A key with a long queue costs one read in each round.
const MIN_PAGE: usize = 8;

/// The row of a ticket, what it names, and its value.
pub(super) type Found = (Bytes, TicketRow, Declared);

impl Limits {
    /// Reads the first tickets of a range, and leaves the rest in it.
    pub(super) async fn read_tickets(
        &self,
        owned: OwnedShard,
        range: &mut Range<Bytes>,
        limit: usize,
    ) -> Result<Vec<Found>, Error> {
        let mut scan = Scan::new(SHARD, range.clone(), limit);
        let rows = self.records.read_step(owned, &mut scan, Layers::default());
        let parse = |(row, value): (Bytes, Bytes)| {
            let corrupt = || Error::new(ErrorKind::Unreadable, "the row of a ticket is corrupt");
            let ticket = TicketRow::parse(&row).ok_or_else(corrupt)?;
            Ok((row, ticket, Declared::of_row(&value)))
        };
        let found = rows.await?.into_iter().map(parse).collect();
        *range = scan.range;
        found
    }

    /// The names of the limits that have a queue.
    pub(super) async fn queued_limits(&self, owned: OwnedShard) -> Result<BTreeSet<String>, Error> {
        let (mut names, mut range) = (BTreeSet::new(), Tickets::Queued.all());
        while let Some((_, ticket, _)) = self.read_tickets(owned, &mut range, 1).await?.pop() {
            range.start = Tickets::Queued.of_limit(&ticket.limit).end;
            names.insert(ticket.limit);
        }
        Ok(names)
    }

    /// Finds out which places of a limit are taken. Also returns the rows of the running tickets.
    ///
    /// A ticket only moves from the queue to the running ones. They are read in that order, so it cannot be missed.
    pub(super) async fn count_places(
        &self,
        owned: OwnedShard,
        limit: &str,
        record: LimitRecord,
    ) -> Result<(Round, Vec<Bytes>), Error> {
        let keys = Vec::from_iter(record.grants.iter().map(|row| (SHARD, row.clone())));
        let mut is_queued = Vec::new();
        if !keys.is_empty() {
            let values = each(keys.len(), self.gateway.store.load(&keys));
            let values = self.gateway.request(values).await;
            let values = values.map_err(|_| self.custody.unavailable())?;
            is_queued.extend(values.iter().map(Option::is_some));
        }
        let mut round = Round::new(record, &is_queued, self.node.now_ms());
        let (mut running, mut range) = (Vec::new(), Tickets::Running.of_limit(limit));
        while !range.is_empty() {
            for (row, ticket, declared) in self.read_tickets(owned, &mut range, usize::MAX).await? {
                round.declare(declared);
                round.take_place(ticket.key);
                running.push(row);
            }
        }
        Ok((round, running))
    }

    /// Reads the first rows of the keys that have room, in the order of their turns, until each free place has a key.
    pub(super) async fn first_queued(
        &self,
        owned: OwnedShard,
        limit: &str,
        round: &mut Round,
    ) -> Result<Vec<Queue>, Error> {
        let granted = BTreeSet::from_iter(round.record.grants.iter().cloned());
        let all = Tickets::Queued.of_limit(limit);
        let next = Tickets::Queued.of_key(limit, &round.record.turn).end;
        let (mut queues, mut reads) = (Vec::<Queue>::new(), 0);
        for mut range in [next.clone()..all.end, all.start..next] {
            while !range.is_empty() && queues.len() < round.free() {
                // The more keys there are, the fewer rows each needs.
                let page = MIN_PAGE + (round.free() + granted.len()) / (reads + 1);
                let found = self.read_tickets(owned, &mut range, page).await?;
                if let Some((_, last, _)) = found.last().filter(|_| !range.is_empty()) {
                    range.start = Tickets::Queued.of_key(limit, &last.key).end;
                    reads += 1;
                }
                for (row, TicketRow { key, .. }, declared) in found {
                    round.declare(declared);
                    match queues.last_mut() {
                        _ if granted.contains(&row) || round.free_for(&key) == 0 => {}
                        Some(queue) if queue.key == key => queue.rows.push(row),
                        _ => queues.push(Queue {
                            key,
                            rows: vec![row],
                        }),
                    }
                }
            }
        }
        Ok(queues)
    }
}
