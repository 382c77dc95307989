//! Indexes, steps and repeating timers as a workload (rules X1 to X4, W1 to W10, W19 to W21, E27 and J3 to J7).

mod bills;
mod devices;
mod items;
mod mailings;
mod orders;
mod ticks;
mod versions;

use std::collections::BTreeSet;
use std::time::Duration;

use funk::runtime::Environment;
use funk::typed::Message;
use funk_sim::Random;
use funk_state::{EntitiesBuilder, EntityClient, Error, ErrorKind, Found, Query};

use super::callers::CALM_DIVISOR;
use super::now;
use crate::invariants::Violation;
use crate::stack::plan::Plan;
use crate::stack::record::Shared;
use crate::stack::workload::{History, pause};
use crate::stack::world::{Failure, World};

const REQUEST_INTERVAL: Duration = Duration::from_millis(105);
const DEADLINE: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Beside the differences between clocks: a job that six crashes have cut off waits up to 160 s (W3).
const REST_TIMEOUT: Duration = Duration::from_secs(200);
/// Hosts take turns within a step, and entities see whole milliseconds.
const TIME_MARGIN: Duration = Duration::from_millis(20);

/// What an incarnation of a node knows of the indexes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Program {
    WithoutIndexes,
    /// It derives other terms for items, under a lower version.
    WithOldTerms,
    Current,
}

/// The workload's part of the record.
#[derive(Debug, Default)]
pub(super) struct Observations {
    versions: versions::Versions,
    bills: bills::Observations,
    mailings: mailings::Observations,
    orders: orders::Observations,
    /// The nodes whose latest incarnation runs an older program.
    outdated: BTreeSet<usize>,
    incarnations: u64,
    /// Whether a query has found the index incomplete since one last succeeded.
    was_incomplete: bool,
}

/// What the callers and handlers of all nodes share.
#[derive(Clone)]
pub(super) struct Shop {
    shared: Shared,
    seed: u64,
    has_older_programs: bool,
    wall_spread: Duration,
    clock_error: f64,
}

fn random() -> Random {
    Random::new(Environment::current().next_seed())
}

async fn sleep(duration: Duration) {
    Environment::current().sleep(duration).await;
}

/// Reads all pages of a query, in small ones.
async fn all_pages(query: impl Fn() -> Query) -> Result<Vec<Found>, Error> {
    let (mut entries, mut cursor) = (Vec::new(), None);
    loop {
        let page = query().limit(5).cursor(cursor).await?;
        entries.extend(page.entries);
        cursor = page.next;
        if cursor.is_none() {
            return Ok(entries);
        }
    }
}

/// A rule, and how it is not met yet.
struct Unmet(&'static str, String);

impl From<Error> for Unmet {
    fn from(error: Error) -> Self {
        Self("I8", format!("a request fails: {error}"))
    }
}

fn require(rule: &'static str, holds: bool, text: impl FnOnce() -> String) -> Result<(), Unmet> {
    holds.then_some(()).ok_or_else(|| Unmet(rule, text()))
}

impl Shop {
    pub(super) fn of(plan: &Plan, shared: &Shared) -> Option<Self> {
        let entities = plan.entities.filter(|entities| entities.has_shop)?;
        Some(Self {
            shared: shared.clone(),
            seed: plan.seed,
            has_older_programs: entities.has_older_programs,
            wall_spread: plan.wall_spread(),
            clock_error: plan.timing.clock_error,
        })
    }

    /// Adds the kinds for a new incarnation of a node. Until the faults end, it may get an older program.
    pub(super) fn add_kinds(&self, entities: EntitiesBuilder, node: usize) -> EntitiesBuilder {
        let may_be_older = self.has_older_programs && !self.shared.is_calm();
        let program = self.observe(|seen| {
            seen.incarnations += 1;
            let random = &mut Random::new(self.seed ^ (seen.incarnations << 40));
            if may_be_older && random.chance(0.4) {
                seen.outdated.insert(node);
                return random.pick(&[Program::WithoutIndexes, Program::WithOldTerms]);
            }
            seen.outdated.remove(&node);
            Program::Current
        });
        self.add_devices(entities, program)
            .kind(self.items(program))
            .kind(self.orders(program))
            .kind(self.bills())
            .kind(self.mailings())
            .kind(self.metronomes())
    }

    fn observe<T>(&self, access: impl FnOnce(&mut Observations) -> T) -> T {
        access(&mut self.shared.lock().entities.shop)
    }

    fn expect(&self, rule: &'static str, holds: bool, text: impl FnOnce() -> String) {
        if !holds {
            let violation = Violation::new(rule, text());
            self.shared.lock().note(Err(violation));
        }
    }

    fn reach(&self, situation: &'static str) {
        self.shared.lock().tally.add(situation);
    }

    /// Whether a handler is to fail on purpose.
    fn fails(&self, probability: f64) -> bool {
        !self.shared.is_calm() && random().chance(probability)
    }

    /// By how much two readings of wall clocks can differ, beside the time between them.
    fn clock_margin(&self) -> Duration {
        self.wall_spread + now().mul_f64(2.0 * self.clock_error) + TIME_MARGIN
    }

    /// `None` if a fault has prevented the reply.
    async fn ask<M: Message>(
        &self,
        client: &EntityClient,
        key: u8,
        message: M,
    ) -> Option<M::Reply> {
        let reply = client.ask(vec![key], message).deadline(DEADLINE).await;
        if let Err(error) = &reply {
            let is_excused =
                super::is_excused(&self.shared, error) || error.kind() == ErrorKind::Ambiguous;
            self.expect("I8", is_excused, || format!("{} fails: {error}", M::name()));
        }
        reply.ok()
    }

    /// Sends requests from a node until the load ends.
    pub(super) async fn call(self, client: EntityClient, history: History) {
        let (environment, random) = (Environment::current(), &mut random());
        let interval = || match self.shared.is_calm() {
            true => REQUEST_INTERVAL * CALM_DIVISOR,
            false => REQUEST_INTERVAL,
        };
        let choices = if self.has_older_programs { 150 } else { 115 };
        while pause(&environment, interval(), &history).await {
            let (shop, client, choice) = (self.clone(), client.clone(), random.below(choices));
            environment.spawn(async move {
                match choice {
                    0..30 => shop.change_item(&client).await,
                    30..42 => shop.change_bill(&client).await,
                    42..60 => shop.query_items(&client).await,
                    60..62 => shop.drop_index(&client).await,
                    62..78 => shop.place_order(&client).await,
                    78..94 => shop.pay_any_order(&client).await,
                    94..100 => shop.start_metronome(&client).await,
                    100..115 => shop.change_mailing(&client).await,
                    _ => shop.use_device(&client).await,
                }
            });
        }
    }
}

impl World {
    /// Completes the rollout under load: the nodes that still run an older program crash, and start with the current one.
    pub(super) fn replace_older_programs(&mut self) -> Result<(), Failure> {
        let mut outdated = self.there();
        outdated.retain(|node| self.shared.lock().entities.shop.outdated.contains(node));
        if outdated.is_empty() {
            return Ok(());
        }
        self.note("the older programs are replaced");
        for node in outdated {
            self.bounce(node)?;
        }
        self.recover().map(drop)
    }

    /// After the load has ended: all jobs end, all timers still fire, and all indexes equal the states.
    pub(super) fn judge_shop(&mut self) -> Result<(), Failure> {
        let Some(shop) = Shop::of(&self.plan, &self.shared) else {
            return Ok(());
        };
        self.eventually(&shop, Shop::check_orders)?;
        self.eventually(&shop, Shop::check_bills)?;
        self.eventually(&shop, Shop::check_mailings)?;
        self.eventually(&shop, Shop::check_items)?;
        if shop.has_older_programs {
            self.eventually(&shop, Shop::check_devices)?;
        }
        self.eventually(&shop, Shop::check_metronomes)
    }

    /// Repeats a check until it passes.
    fn eventually<F: Future<Output = Result<(), Unmet>> + Send + 'static>(
        &mut self,
        shop: &Shop,
        check: fn(Shop, EntityClient) -> F,
    ) -> Result<(), Failure> {
        let end = self.sim.elapsed() + REST_TIMEOUT + 2 * shop.wall_spread;
        loop {
            let left = end.saturating_sub(self.sim.elapsed()) + 5 * DEADLINE;
            let result = self.ask(self.there()[0], left, |cluster| {
                check(shop.clone(), cluster.into())
            })?;
            let hangs = || Err(Unmet("I8", "a final check hangs".to_owned()));
            let Err(Unmet(rule, text)) = result.unwrap_or_else(hangs) else {
                return Ok(());
            };
            self.expect(rule, self.sim.elapsed() < end, || text)?;
            self.run_for(POLL_INTERVAL)?;
        }
    }
}
