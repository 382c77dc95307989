//! Entities as a workload: typed and HTTP requests, repeats, nested calls and timers, on the log or on an external store.

mod backups;
mod bursts;
mod callers;
mod drills;
mod feed;
mod handlers;
mod lagging;
mod plan;
pub(super) mod probes;
mod proxied;
mod receipts;
mod repairs;
mod rooms;
mod settled;
mod shop;
mod space;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use funk::Builder;
use funk::internal::lock;
use funk_state::store::{SimulatedStore, StoreFaults};
use funk_state::{Entities, EntityClient};
use futures_util::future::join_all;

pub use drills::Drill;
pub use plan::{EntityPlan, Store};

use super::plan::{Plan, Transport};
use super::record::{Record, Shared};
use super::trace::Mark;
use super::world::{Failure, World};
use crate::invariants::entities::{Action, Ledger, Outcome, Request, RequestId, Route};

/// How late a timer may fire on a healthy cluster, beside the differences between clocks. It may be in backoff.
const TIMER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the last requests may take once the load has ended: a connection to a dead node may have to time out.
const LAST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the recovery waits for the queues of the entities before a failed request counts.
const MAX_BACKLOG_ROUNDS: usize = 5;
/// Holds all states and receipts of a run, but not its large replies.
const SMALL_LOG_LIMIT_BYTES: usize = 256 << 10;

/// Whether a fault of this run explains that a request was rejected.
fn is_excused(shared: &Shared, error: &funk_state::Error) -> bool {
    let is_full = error.kind() == funk_state::ErrorKind::Full;
    error.is_retryable() || (is_full && shared.lock().entities.ledger.has_full_disk)
}

/// The workload's part of the record.
#[derive(Debug, Default)]
pub(super) struct EntityRecord {
    pub(in crate::stack) ledger: Ledger,
    /// The requests with an idempotency key.
    repeatable: Vec<RequestId>,
    large_replies: usize,
    /// Whether the plan's [`CrowdedDisk`](space::CrowdedDisk) has begun.
    has_crowded_disk: bool,
    /// Each request of the load with its node. The token lives until the request has an outcome, or its node crashes.
    in_flight: Vec<(RequestId, Option<usize>, Weak<()>)>,
    /// No request that is sent after this may fail.
    well_since: Option<Duration>,
    /// By how much each node corrected its wall clock at its last execution.
    clock_corrections: BTreeMap<usize, Duration>,
    probe_timers: probes::Timers,
    burst: bursts::Observations,
    proxied: proxied::Observations,
    rooms: rooms::Observations,
    shop: shop::Observations,
    /// Whether a restore or a recovery has begun, which ends the feed's timeline.
    pub(in crate::stack) expects_new_timeline: bool,
    /// Set before the drills, some of which lose commits on purpose.
    is_feed_judged: bool,
    /// The export that was imported under load.
    imported_file: String,
}

/// What the callers and handlers of all nodes share.
pub(super) struct Workload {
    plan: EntityPlan,
    shared: Shared,
    shop: Option<shop::Shop>,
    feed: Option<Arc<feed::Copies>>,
    /// Each node's connection to the external store.
    pub(super) connections: Vec<SimulatedStore>,
    /// Of each node's latest incarnation.
    installed: Mutex<Vec<Option<Entities>>>,
}

impl fmt::Debug for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.plan.fmt(f)
    }
}

impl Workload {
    /// `None` if the plan has no entities.
    pub(super) fn of(plan: &Plan, shared: &Shared) -> Option<Arc<Self>> {
        let (shop, nodes) = (shop::Shop::of(plan, shared), plan.nodes.len());
        let plan = plan.entities?;
        shared.lock().entities.ledger.may_drop_replies = plan.store == Store::SmallLog;
        let store = plan.store.faults().map(SimulatedStore::new);
        Some(Arc::new(Self {
            plan,
            shared: shared.clone(),
            shop,
            feed: plan
                .feed_bytes
                .map(|bytes| feed::Copies::new(shared, bytes)),
            connections: (0..nodes)
                .filter_map(|_| Some(store.as_ref()?.connect()))
                .collect(),
            installed: Mutex::new(vec![None; nodes]),
        }))
    }

    pub(super) fn build(self: &Arc<Self>, node: usize) -> Entities {
        let handlers = handlers::Handlers::new(self, node);
        let entities = Entities::builder()
            .kind(handlers.kind())
            .kind(probes::kind(self.shared.clone()))
            .kind(bursts::kind(self.shared.clone()))
            .kind(repairs::kind())
            .kind(rooms::Checks(self.shared.clone()).kind())
            .memory_budget(self.plan.memory_budget)
            .timer_concurrency(self.plan.timer_concurrency)
            .idle_timeout(self.plan.idle_timeout);
        let entities = match &self.shop {
            Some(shop) => shop.add_kinds(entities, node),
            None => entities,
        };
        let entities = match self.feed.clone() {
            Some(copies) => copies.add_handler(entities),
            None => entities,
        };
        match self.plan.store {
            Store::Log => entities,
            Store::SmallLog => entities.log_limit(SMALL_LOG_LIMIT_BYTES),
            Store::External { .. } => entities.store(self.connections[node].clone()),
        }
        .build()
    }

    pub(super) fn install(self: &Arc<Self>, builder: Builder, node: usize) -> Builder {
        let builder = match self.feed.clone() {
            Some(copies) => builder.on_start(move |cluster| copies.follow(cluster)),
            None => builder,
        };
        lock(&self.installed)[node]
            .insert(self.build(node))
            .install(builder)
    }

    /// Takes the external store down, or brings it back. Returns whether there is one.
    pub(super) fn set_store_down(&self, is_down: bool) -> bool {
        let Some(usual) = self.plan.store.faults() else {
            return false;
        };
        self.connections[0].set_faults(match is_down {
            true => StoreFaults::down(),
            false if self.shared.is_calm() => StoreFaults::default(),
            false => usual,
        });
        true
    }

    pub(super) fn end_faults(&self) {
        self.set_store_down(false);
        self.connections
            .iter()
            .for_each(|store| store.set_reachable(true));
    }
}

fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

impl Record {
    fn mark_entity(&mut self, node: Option<usize>, text: fmt::Arguments<'_>) {
        if self.trace.is_some() {
            self.mark(node, Mark::Entity(text.to_string()));
        }
    }
}

impl World {
    /// Waits until every entity has accepted a change (I8). From then on no request may fail.
    pub(super) fn recover_entities(&mut self) -> Result<(), Failure> {
        if let Some(plan) = self.plan.entities {
            self.recover_space()?;
            self.replace_older_programs()?;
            self.clear_backlog(plan)?;
            self.shared.lock().entities.proxied.is_over = true;
            self.check_feed()?;
            self.restore_under_load()?;
            self.import_under_load()?;
            // The requests that an outage has queued set many timers at once. A nested call would time out behind them (E10).
            self.run_for(plan.longest_timer)?;
            self.clear_backlog(plan)?;
            self.shared.lock().entities.well_since = Some(self.sim.elapsed());
        }
        Ok(())
    }

    /// Waits until every entity accepts a change within the deadline of a nested call.
    fn clear_backlog(&mut self, plan: EntityPlan) -> Result<(), Failure> {
        let (since, bound) = (self.sim.elapsed(), self.recovery_bound());
        for _ in 0..MAX_BACKLOG_ROUNDS {
            let begun = self.sim.elapsed();
            self.ask_every_entity(plan, Action::Write)?;
            if self.sim.elapsed() - begun < handlers::NESTED_DEADLINE {
                break;
            }
        }
        self.expect("I8", self.sim.elapsed() - since <= bound, || {
            format!("not within {bound:?}: the entities clear their backlog")
        })
    }

    /// After the load has ended: waits for all timers, reveals the final states, and runs the drill.
    pub(super) fn judge_entities(&mut self) -> Result<(), Failure> {
        let Some(plan) = self.plan.entities else {
            return Ok(());
        };
        self.check_nothing_hangs(plan)?;
        let end = self.sim.elapsed() + plan.longest_timer + self.plan.wall_spread() + TIMER_TIMEOUT;
        loop {
            // Without requests, which would fire the timers themselves (E10).
            self.run_until(end.saturating_sub(self.sim.elapsed()), |world| {
                let ledger = &world.shared.lock().entities.ledger;
                ledger
                    .pending_timers()
                    .all(|timer| ledger.has_succeeded(timer))
            })?;
            let pending =
                |world: &Self| Vec::from_iter(world.shared.lock().entities.ledger.pending_timers());
            self.expect("E7", self.sim.elapsed() < end, || {
                format!("not all of the timers {:?} have fired", pending(self))
            })?;
            self.ask_every_entity(plan, Action::Read)?;
            if pending(self).is_empty() {
                break;
            }
            self.run_for(Duration::from_millis(200))?;
        }
        if plan.has_rooms {
            self.judge_rooms()?;
        }
        self.judge_shop()?;
        self.check_feed()?;
        self.shared.lock().entities.is_feed_judged = true;
        let changes = self.shared.lock().entities.ledger.finish();
        let changes = changes.map_err(|violation| self.failure(violation))?;
        self.shared
            .lock()
            .tally
            .add_many("entity changes checked", changes as u64);
        match plan.drill {
            Some(drill) => self.drill(drill),
            None => {
                self.repair(plan)?;
                self.check_settled_commits(self.plan.detection())
            }
        }
    }

    /// A request with a long deadline that hangs would otherwise outlast the run unnoticed.
    fn check_nothing_hangs(&mut self, plan: EntityPlan) -> Result<(), Failure> {
        let (mut requests, there) = (
            std::mem::take(&mut self.shared.lock().entities.in_flight),
            self.there(),
        );
        requests.retain(|(_, node, _)| node.is_none_or(|node| there.contains(&node)));
        // The simulated TCP never retransmits, so a brief cut can cost a request several idle timeouts.
        let timeout = match self.plan.transport {
            Transport::Tcp => LAST_REQUEST_TIMEOUT.max(plan.deadline),
            Transport::Quic => LAST_REQUEST_TIMEOUT,
        };
        let have_ended = self.run_until(timeout, |_| {
            requests.retain(|(.., token)| token.strong_count() > 0);
            requests.is_empty()
        })?;
        self.expect("I8", have_ended, || {
            format!(
                "request {} has no outcome long after the recovery",
                requests[0].0
            )
        })
    }

    fn ask_every_entity(&mut self, plan: EntityPlan, action: Action) -> Result<(), Failure> {
        let (node, shared, bound) = (self.there()[0], self.shared.clone(), self.recovery_bound());
        let done = self.ask(node, bound, |cluster| async move {
            let (client, shared) = (&EntityClient::from(cluster.clone()), &shared);
            let environment = cluster.environment();
            let ask = |key| async move {
                loop {
                    let id = shared.lock().entities.ledger.add(Request::new(
                        key,
                        action,
                        Route::Typed,
                        now(),
                    ));
                    let ask = client.ask(key.to_string(), handlers::Run(id));
                    if let Outcome::Reply(_) =
                        callers::send_typed(shared, Some(node), id, ask, bound).await
                    {
                        return;
                    }
                    environment.sleep(plan.every).await;
                }
            };
            join_all((0..plan.keys).map(ask)).await;
        })?;
        self.expect("I8", done.is_some(), || {
            format!("not within {bound:?}: every entity responds to a {action:?}")
        })
    }
}
