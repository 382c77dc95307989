//! Replaying the feed gives the table (rules H1 to H9).
//!
//! Through all faults, the nodes replay the raw records into one copy of the rows, and a handler applies the changes to a copy of the entities.
//! A check scans the store, brings the scans and the copies to one point of the feed, and compares them.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::internal::lock;
use funk::runtime::Environment;
use funk::{Cluster, ShardId};
use funk_state::feed::{Change, Event, FeedError, Gap, Handler, Page, Position, Start, Value};
use funk_state::internal::feed::{self, Point, Record};
use funk_state::store::{self, Fence};
use funk_state::{EntitiesBuilder, EntityClient};

use crate::invariants::Violation;
use crate::stack::record::Shared;
use crate::stack::world::{Failure, World};

const READ_INTERVAL: Duration = Duration::from_millis(700);
const CHECK_TIMEOUT: Duration = Duration::from_secs(90);
/// Small, so that scans overlap with commits.
const SCAN_BYTES: usize = 64 << 10;

/// The store's rows, as of a point once that has passed their scan.
#[derive(Clone)]
struct Table {
    point: Point,
    time_ms: u64,
    fences: BTreeMap<ShardId, Fence>,
    rows: BTreeMap<(ShardId, Bytes), store::Change>,
}

impl Table {
    async fn scan(client: &EntityClient) -> Result<Self, FeedError> {
        let point = feed::head(client).await?.end;
        let mut rows = BTreeMap::new();
        loop {
            let page =
                feed::rows(client, point, rows.keys().next_back().cloned(), SCAN_BYTES).await?;
            if page.rows.is_empty() {
                return Ok(Self {
                    point,
                    time_ms: 0,
                    fences: BTreeMap::new(),
                    rows,
                });
            }
            rows.extend(
                page.rows
                    .into_iter()
                    .map(|(shard, row)| ((shard, row.key.clone()), row)),
            );
        }
    }

    /// Ignores a record that another reader has applied.
    fn apply(&mut self, record: &Record) -> Result<(), Violation> {
        if record.start() != self.point {
            return Ok(());
        }
        self.point = record.end;
        if std::mem::replace(&mut self.time_ms, record.time_ms) > record.time_ms {
            return Err(Violation::new(
                "H2",
                format!("the feed's time falls at {:?}", record.end),
            ));
        }
        for (shard, fence) in record.fences().expect("the record is intact") {
            if self.fences.insert(shard, fence) >= Some(fence) {
                return Err(Violation::new(
                    "H1",
                    format!("the feed has the batch {fence:?} of {shard} twice, or out of order"),
                ));
            }
        }
        for (shard, row) in record.rows().expect("the record is intact") {
            match row.value {
                Some(_) => self.rows.insert((shard, row.key.clone()), row),
                None => self.rows.remove(&(shard, row.key)),
            };
        }
        Ok(())
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Part {
    Value,
    Row(String, Bytes),
    Entry(String, u64),
}

/// What an outside system has.
#[derive(Clone, Default)]
struct Mirror {
    position: Option<Position>,
    entities: BTreeMap<(String, Bytes), BTreeMap<Part, Value>>,
}

impl Mirror {
    fn apply(&mut self, change: Change) {
        let entity = (change.kind, change.key);
        let mut parts = self.entities.remove(&entity).unwrap_or_default();
        let mut set = |part, value: Option<Value>| {
            parts.remove(&part);
            parts.extend(value.map(|value| (part, value)));
        };
        match change.event {
            Event::Value(value) => set(Part::Value, value),
            Event::Row { map, item, value } => set(Part::Row(map, item), value),
            Event::Entry { log, index, value } => set(Part::Entry(log, index), Some(value)),
            Event::MapCleared { map } => parts.retain(|part, _| !matches!(part, Part::Row(name, _) if *name == map)),
            Event::LogCleared { log } => parts.retain(|part, _| !matches!(part, Part::Entry(name, _) if *name == log)),
            Event::LogTrimmed { log, first } => parts.retain(|part, _| !matches!(part, Part::Entry(name, index) if *name == log && *index < first)),
            Event::Deleted | Event::Expired => parts.clear(),
            other => panic!("the mirror does not know {other:?}"),
        }
        if !parts.is_empty() {
            self.entities.insert(entity, parts);
        }
    }

    fn apply_page(&mut self, page: Page) {
        if page.is_reset {
            self.entities.clear();
        }
        page.changes
            .into_iter()
            .for_each(|change| self.apply(change));
        self.position = Some(page.position);
    }

    /// Returns the point that it has reached.
    async fn catch_up(&mut self, client: &EntityClient) -> Result<Point, FeedError> {
        let mut reader = client.changes(self.position.clone().map_or(Start::State, Start::After));
        loop {
            let page = reader.next_page().await?;
            let reached = page.is_current.then(|| feed::point_of(&page.position));
            self.apply_page(page);
            if let Some(point) = reached {
                return Ok(point);
            }
        }
    }
}

async fn records_between(
    client: &EntityClient,
    mut after: Point,
    end: Point,
) -> Result<Vec<Record>, FeedError> {
    let mut records = Vec::new();
    while after.timeline != end.timeline || after < end {
        let page = feed::records(client, after, usize::MAX, Duration::ZERO).await?;
        records.extend(page.records.into_iter().filter(|record| record.end <= end));
        after = page.next;
    }
    Ok(records)
}

fn compare<K: Ord + Debug, V: PartialEq + Debug>(
    rule: &'static str,
    replayed: &BTreeMap<K, V>,
    stored: &BTreeMap<K, V>,
) -> Result<(), Violation> {
    let differing = replayed
        .keys()
        .chain(stored.keys())
        .find(|key| replayed.get(key) != stored.get(key));
    differing.map_or(Ok(()), |key| {
        let [replayed, stored] = [replayed, stored].map(|all| format!("{:?}", all.get(key)));
        Err(Violation::new(
            rule,
            format!("for {key:?} the feed gives {replayed:.400}, but the store has {stored:.400}"),
        ))
    })
}

/// The copies of one run.
pub(super) struct Copies {
    shared: Shared,
    retention_bytes: usize,
    table: Mutex<Option<Table>>,
    mirror: Mutex<Mirror>,
}

impl Copies {
    pub(super) fn new(shared: &Shared, retention_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            shared: shared.clone(),
            retention_bytes,
            table: Mutex::default(),
            mirror: Mutex::default(),
        })
    }

    pub(super) fn add_handler(self: Arc<Self>, entities: EntitiesBuilder) -> EntitiesBuilder {
        entities
            .feed(self.retention_bytes)
            .on_changes(Handler::new("mirror", move |page| {
                let fails =
                    !self.shared.is_calm() && Environment::current().next_seed().is_multiple_of(8);
                if !fails {
                    lock(&self.mirror).apply_page(page);
                }
                std::future::ready(if fails {
                    Err("on purpose".into())
                } else {
                    Ok(())
                })
            }))
    }

    /// Reads from one node until that stops, or a drill begins.
    pub(super) fn follow(self: Arc<Self>, cluster: &Cluster) {
        let client = EntityClient::from(cluster.clone());
        let ended = cluster.ended();
        let follow = async move {
            while !self.shared.lock().entities.is_feed_judged {
                _ = self.read(&client).await;
                Environment::current().sleep(READ_INTERVAL).await;
            }
        };
        cluster.environment().spawn(async {
            tokio::select! {
                biased;
                () = ended => {}
                () = follow => {}
            }
        });
    }

    fn note(&self, result: Result<(), Violation>) {
        let mut record = self.shared.lock();
        if !record.entities.is_feed_judged {
            record.note(result);
        }
    }

    async fn read(&self, client: &EntityClient) -> Result<(), FeedError> {
        let Some(point) = lock(&self.table).as_ref().map(|table| table.point) else {
            let scanned = Table::scan(client).await?;
            lock(&self.table).get_or_insert(scanned);
            return Ok(());
        };
        match feed::records(client, point, usize::MAX, Duration::ZERO).await {
            Err(FeedError::Gap(gap)) => {
                lock(&self.table).take_if(|table| table.point == point);
                if gap == Gap::NewTimeline && !self.shared.lock().entities.expects_new_timeline {
                    self.note(Err(Violation::new(
                        "H5",
                        "the feed begins a new timeline without a restore or a recovery".to_owned(),
                    )));
                }
            }
            page => {
                let page = page?;
                if let Some(table) = &mut *lock(&self.table) {
                    self.note(
                        page.records
                            .iter()
                            .try_for_each(|record| table.apply(record)),
                    );
                }
            }
        }
        Ok(())
    }

    /// Returns whether both copies exist. After a gap in either, call it again.
    async fn check(&self, client: &EntityClient) -> Result<bool, FeedError> {
        let scanned = Table::scan(client).await?;
        let mut mirrors = [lock(&self.mirror).clone(), Mirror::default()];
        let Some(replayed) = lock(&self.table)
            .clone()
            .filter(|_| mirrors[0].position.is_some())
        else {
            return Ok(false);
        };
        let points = [
            mirrors[0].catch_up(client).await?,
            mirrors[1].catch_up(client).await?,
        ];
        let end = feed::head(client).await?.end;
        let mut tables = [replayed, scanned];
        for table in &mut tables {
            let records = records_between(client, table.point, end).await?;
            self.note(records.iter().try_for_each(|record| table.apply(record)));
        }
        for (mirror, point) in mirrors.iter_mut().zip(points) {
            for record in records_between(client, point, end).await? {
                record
                    .changes()?
                    .into_iter()
                    .for_each(|change| mirror.apply(change));
            }
        }
        self.note(compare("H1", &tables[0].rows, &tables[1].rows));
        self.note(compare("H7", &mirrors[0].entities, &mirrors[1].entities));
        Ok(true)
    }
}

impl World {
    /// Compares the copies with the store, also under load.
    pub(super) fn check_feed(&mut self) -> Result<(), Failure> {
        let Some(copies) = self
            .entities
            .as_ref()
            .and_then(|workload| workload.feed.clone())
        else {
            return Ok(());
        };
        let checked = self.ask(self.there()[0], CHECK_TIMEOUT, |cluster| async move {
            let client = EntityClient::from(cluster);
            while copies.check(&client).await != Ok(true) {
                Environment::current().sleep(READ_INTERVAL).await;
            }
        })?;
        if checked.is_some() {
            self.reach("feeds that were compared with the store");
        }
        self.expect("H9", checked.is_some(), || {
            "the readers of the feed do not catch up".to_owned()
        })
    }
}
