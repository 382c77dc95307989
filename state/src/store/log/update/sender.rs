//! The leader's side of an update. Each request is read from a new view, so the leader keeps neither old blocks nor the log.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use funk::NodeId;
use funk::internal::extension_state::{Step, Update};
use funk::internal::lock;
use funk::runtime::Environment;
use funk::time::Time;

use super::changes::Changes;
use super::{
    Group, Part, Replacement, Reply, Request, Rows, Work, digest_of, encode, key_bytes, size,
    take_rows,
};
use crate::store::control::SHARD;
use crate::store::disk::Detail;
use crate::store::log::LogStore;
use crate::store::log::pace::Race;
use crate::store::log::progress::{Progress, Reporter};
use crate::store::log::update::page_bytes;
use crate::store::table::{Ending, Totals, View, keys};

/// A group ends with the row with which it reaches this size. A missed row costs that much on the link, as it does on the disk.
const GROUP_BYTES: u64 = 4 << 10;
/// One comparison covers so many pages.
const COMPARED_PAGES: u64 = 4;
/// The last round begins once the changes fit into so many pages. They are held in memory.
const LAST_ROUND_PAGES: u64 = 4;

/// A range, and the size that its rows had when they were compared.
struct Span {
    range: Range<Bytes>,
    bytes: u64,
}

/// The request that awaits its reply.
struct InFlight {
    request: Bytes,
    sent_at: Time,
    /// The groups that it compares.
    compared: Vec<Span>,
    /// The size of the rows that it carries.
    row_bytes: u64,
}

/// What a step reads from its view.
enum Task {
    Compare,
    SendDiffering,
    SendChanged(Vec<Bytes>),
    /// With the changed keys of each page.
    BeginLastRound(Vec<Vec<Bytes>>, Ending),
}

pub(in crate::store::log) struct Sender {
    store: LogStore,
    member: NodeId,
    changes: Arc<Mutex<Changes>>,
    session: Option<u64>,
    parts: u64,
    in_flight: Option<InFlight>,
    /// Invariant: each row before this key is equal on both nodes, in flight, in `differing` or in `changes`.
    cursor: Bytes,
    differing: VecDeque<Range<Bytes>>,
    last_round: Option<VecDeque<Work>>,
    /// Of the latest view.
    totals: Totals,
    done_bytes: u64,
    race: Race,
    reporter: Reporter,
}

impl Sender {
    pub(in crate::store::log) fn new(store: LogStore, member: NodeId) -> Self {
        let totals = lock(&store.0.table).totals;
        Self {
            changes: store.0.watchers.add(),
            store,
            member,
            session: None,
            parts: 0,
            in_flight: None,
            cursor: keys::data().start,
            differing: VecDeque::new(),
            last_round: None,
            totals,
            done_bytes: 0,
            race: Race::new(totals.bytes),
            reporter: Reporter::default(),
        }
    }

    fn page_bytes(&self) -> u64 {
        page_bytes(self.totals.bytes)
    }

    /// A row that has changed since it was sent does not count as done.
    fn progress(&self) -> Progress {
        let passed_bytes = match self.race.is_ending {
            true => self.totals.bytes,
            false => self.done_bytes,
        };
        Progress {
            done: passed_bytes.saturating_sub(lock(&self.changes).bytes),
            total: self.totals.bytes,
        }
    }

    /// Returns `None` if the update cannot continue.
    fn accept(&mut self, reply: &[u8]) -> Option<()> {
        let sent = self.in_flight.take()?;
        let mut settled_bytes = sent.row_bytes;
        match (postcard::from_bytes(reply).ok()?, self.session) {
            (Reply::Begun(session), None) => self.session = Some(session),
            (Reply::Stored, Some(_)) if sent.compared.is_empty() => {
                self.race.measure(
                    sent.row_bytes,
                    Environment::current().now().since(sent.sent_at),
                );
            }
            (Reply::Compared(differ), Some(_)) if differ.len() == sent.compared.len() => {
                for (span, differs) in sent.compared.into_iter().zip(differ) {
                    match self.differing.back_mut() {
                        _ if !differs => settled_bytes += span.bytes,
                        Some(last) if last.end == span.range.start => last.end = span.range.end,
                        _ => self.differing.push_back(span.range),
                    }
                }
                self.done_bytes += settled_bytes;
            }
            _ => return None,
        }
        self.race.is_ending = self.cursor == keys::data().end && self.differing.is_empty();
        let changed_bytes = lock(&self.changes).bytes;
        if let Some(rate) = self
            .race
            .judge(settled_bytes, changed_bytes, self.totals.bytes)
        {
            self.store.0.pace.demand(&self.member, rate);
        }
        let progress = self.progress();
        if self.reporter.is_due(progress) {
            tracing::info!("sending the entities to {}: {progress}", self.member);
        }
        Some(())
    }

    /// Takes a view and chooses a task under one lock, so that each change is either in the view or recorded.
    fn plan(&mut self) -> Option<(View, Task)> {
        let table = lock(&self.store.0.table);
        let mut changes = lock(&self.changes);
        if changes.is_incomplete || table.partial().is_some() {
            return None;
        }
        self.totals = table.totals;
        let page_bytes = self.page_bytes();
        let recorded_bytes = changes.bytes;
        let task = if !self.differing.is_empty() {
            Task::SendDiffering
        } else if self.cursor < keys::data().end && !changes.must_be_drained() {
            // Where the comparison ends is known only afterwards.
            changes.set_limit(keys::data().end);
            Task::Compare
        } else if self.cursor < keys::data().end || changes.bytes > LAST_ROUND_PAGES * page_bytes {
            Task::SendChanged(changes.take(page_bytes))
        } else {
            let pages = std::iter::repeat_with(|| changes.take(page_bytes));
            let pages = pages.take_while(|keys| !keys.is_empty()).collect();
            changes.set_limit(Bytes::new());
            let ending = Ending {
                totals: table.totals,
                fences: table.fences(),
                control: Vec::new(),
            };
            Task::BeginLastRound(pages, ending)
        };
        self.race.take_changes(recorded_bytes - changes.bytes);
        Some((table.view(), task))
    }

    fn compare(&mut self, view: View) -> io::Result<(Work, Vec<Span>)> {
        let rest = self.cursor.clone()..keys::data().end;
        let mut budget = COMPARED_PAGES * self.page_bytes();
        let mut groups = Vec::new();
        let mut spans = Vec::new();
        view.with(Detail::Summary).read(&rest, false, |found| {
            while budget > 0 && self.cursor < rest.end {
                let mut rows = Rows::new();
                let mut bytes = 0;
                while bytes < GROUP_BYTES
                    && let Some((key, summary)) = found.next()
                {
                    bytes += key_bytes(&key) + summary.summarised_len() as u64;
                    rows.push((key, summary));
                }
                let end = match rows.last() {
                    Some((last, _)) if bytes >= GROUP_BYTES => keys::after(last),
                    _ => rest.end.clone(),
                };
                let start = std::mem::replace(&mut self.cursor, end.clone());
                spans.push(Span {
                    range: start..end.clone(),
                    bytes,
                });
                groups.push(Group {
                    end,
                    rows: rows.len() as u8,
                    digest: digest_of(&rows),
                });
                budget = budget.saturating_sub(bytes);
            }
        })?;
        lock(&self.changes).set_limit(self.cursor.clone());
        Ok((Work::Compare(rest.start, groups), spans))
    }

    fn read_differing(&mut self, view: &View) -> io::Result<Work> {
        let mut budget = self.page_bytes();
        let mut replacements = Vec::new();
        while budget > 0
            && let Some(mut range) = self.differing.pop_front()
        {
            let (rows, rest) = view.read(&range, false, |found| take_rows(found, budget))?;
            let taken = size(&rows);
            if let Some(rest) = rest.filter(|rest| *rest < range.end) {
                let end = std::mem::replace(&mut range.end, rest.clone());
                self.differing.push_front(rest..end);
            }
            self.done_bytes += taken;
            budget = budget.saturating_sub(taken + 2 * range.start.len() as u64);
            replacements.push(Replacement { range, rows });
        }
        Ok(Work::Replace(replacements))
    }

    fn send(&mut self, request: &Request, compared: Vec<Span>, row_bytes: u64) -> Step {
        let request = encode(request);
        let sent_at = Environment::current().now();
        self.in_flight = Some(InFlight {
            request: request.clone(),
            sent_at,
            compared,
            row_bytes,
        });
        Step::Send(request)
    }

    fn send_part(&mut self, session: u64, work: Work, compared: Vec<Span>) -> Step {
        let row_bytes = match &work {
            Work::Replace(all) => all
                .iter()
                .map(|one| size(&one.rows).max(key_bytes(&one.range.start)))
                .sum(),
            Work::Compare(..) | Work::Finish(_) => 0,
        };
        self.parts += 1;
        let part = Part {
            session,
            number: self.parts,
            end: self.totals.end,
            done_bytes: self.progress().done,
            total_bytes: self.totals.bytes,
            work,
        };
        self.send(&Request::Continue(part), compared, row_bytes)
    }
}

fn read_changed(view: &View, keys: Vec<Bytes>) -> io::Result<Work> {
    let read = |key: Bytes| {
        let range = key.clone()..keys::after(&key);
        let rows = view.read(&range, false, |found| found.collect())?;
        Ok(Replacement { range, rows })
    };
    keys.into_iter()
        .map(read)
        .collect::<io::Result<_>>()
        .map(Work::Replace)
}

impl Update for Sender {
    fn next(&mut self, reply: Option<&[u8]>) -> io::Result<Step> {
        if reply.is_some_and(|reply| self.accept(reply).is_none()) {
            return Ok(Step::Abandon);
        }
        if let Some(unanswered) = &mut self.in_flight {
            unanswered.sent_at = Environment::current().now();
            return Ok(Step::Send(unanswered.request.clone()));
        }
        let Some(session) = self.session else {
            let total_bytes = self.totals.bytes;
            return Ok(self.send(&Request::Begin { total_bytes }, Vec::new(), 0));
        };
        if let Some(rest) = &mut self.last_round {
            return Ok(rest.pop_front().map_or(Step::Abandon, |work| {
                self.send_part(session, work, Vec::new())
            }));
        }
        let Some((view, task)) = self.plan() else {
            return Ok(Step::Abandon);
        };
        let (work, compared) = match task {
            Task::Compare => self.compare(view)?,
            Task::SendDiffering => (self.read_differing(&view)?, Vec::new()),
            Task::SendChanged(keys) => (read_changed(&view, keys)?, Vec::new()),
            Task::BeginLastRound(pages, mut ending) => {
                ending.control =
                    view.read(&keys::rows_of(SHARD), false, |found| found.collect())?;
                let pages = pages.into_iter().map(|keys| read_changed(&view, keys));
                self.last_round = Some(
                    pages
                        .chain([Ok(Work::Finish(ending))])
                        .collect::<io::Result<_>>()?,
                );
                tracing::info!("sending the entities to {}: the last changes", self.member);
                return Ok(Step::KeepLog);
            }
        };
        Ok(self.send_part(session, work, compared))
    }
}
