//! Entities under random faults: on the log and on an unreliable external store, by typed messages and over HTTP.
//!
//! `FUNK_ENTITY_SEEDS=0..1000` runs other seeds than the first few.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use funk::{
    AcquireError, Client, Cluster, NodeId, OwnedShard, Request, Service, ServiceError,
    ServiceRequest, ShardId,
};
use funk_http::Sharded;
use funk_sim::models::{self, CounterOperation};
use funk_sim::{CallFailure, History, Random, SimCluster, SimulationConfig};
use funk_state::store::{SimulatedStore, StoreFaults};
use funk_state::{Entities, EntityClient, Error};
use futures_util::future::join_all;

use crate::counter::{Run, Step, ms, sleep};
use crate::http::{application, post};
use crate::world::counters;

const SHARDS: u32 = 8;
const KEYS: [&str; 4] = ["a", "b", "c", "d"];
const CALLERS: u64 = 6;
const FAULTS_LAST: Duration = Duration::from_secs(8);
/// Longer than any outage, so no call may end in doubt.
const DEADLINE: Duration = Duration::from_secs(25);
const LONGEST_TIMER_MS: u64 = 2_000;

/// Lets a simulated client make an HTTP request at a node: the body is `KEY IDEMPOTENCY-KEY`.
struct Gateway(Entities, OnceLock<Sharded>);

impl Service for Gateway {
    async fn call(&self, request: ServiceRequest) -> Result<Bytes, ServiceError> {
        let (key, name) = str::from_utf8(&request.body)
            .unwrap()
            .split_once(' ')
            .unwrap();
        // The request is for another shard, and must not hold this one.
        drop(request.guard);
        match post(
            self.1.get().unwrap(),
            &format!("/{key}/add"),
            &[("idempotency-key", name)],
            "",
        )
        .await
        {
            (200, value, _) => Ok(value.into()),
            (_, reason, _) => Err(reason.into()),
        }
    }

    async fn acquire(&self, cluster: Cluster, _: Vec<OwnedShard>) -> Result<(), AcquireError> {
        self.1.get_or_init(|| application(cluster, &self.0));
        Ok(())
    }
}

struct Failed(Error);

impl CallFailure for Failed {
    fn may_have_taken_effect(&self) -> bool {
        self.0.may_be_executed()
    }
}

#[derive(Default)]
struct Observed {
    history: History<CounterOperation>,
    /// For each key, the acknowledged increments and the timers that they set.
    acknowledged: Mutex<BTreeMap<&'static str, (u64, Vec<String>)>>,
    verdict: OnceLock<Result<(), String>>,
}

async fn call(
    client: &Client,
    typed: &EntityClient,
    mut random: Random,
    caller: u64,
    observed: &Observed,
) -> Result<(), String> {
    let environment = funk::runtime::Environment::current();
    let begun = environment.now();
    for number in (0..).take_while(|_| environment.now().since(begun) < FAULTS_LAST + ms(1_000)) {
        sleep(random.below(60)).await;
        let (key, name) = (KEYS[random.below(4) as usize], format!("{caller}-{number}"));
        let (choice, pause) = (random.below(10), Step::Sleep(random.below(10)));
        let steps = match choice {
            0..3 => vec![],
            3..7 => vec![Step::Add, pause],
            _ => vec![
                Step::Add,
                Step::Set(name.clone(), random.below(LONGEST_TIMER_MS)),
            ],
        };
        let request = async {
            if !(3..5).contains(&choice) {
                let reply = typed.ask(key, Run(steps)).deadline(DEADLINE).await;
                return reply.map(|counter| counter.unwrap().value).map_err(Failed);
            }
            // As an HTTP client does: after any failure, again through any node.
            loop {
                let request = Request::shard(
                    ShardId(random.below(SHARDS.into()) as u32),
                    format!("{key} {name}"),
                );
                match client.call(request.deadline(ms(400))).await {
                    Ok(answer) => {
                        return Ok(str::from_utf8(&answer.body).unwrap().parse().unwrap());
                    }
                    Err(_) => sleep(20).await,
                }
            }
        };
        let operation = if choice < 3 {
            CounterOperation::Get
        } else {
            CounterOperation::Increment
        };
        match observed
            .history
            .record(key, request, |value| operation(value.copied()))
            .await
        {
            Ok(_) if choice >= 3 => {
                let mut acknowledged = observed.acknowledged.lock().unwrap();
                let (count, timers) = acknowledged.entry(key).or_default();
                *count += 1;
                timers.extend((choice >= 7).then_some(name));
            }
            Err(Failed(error)) if !error.is_retryable() => {
                return Err(format!("call {name} failed: {error}"));
            }
            _ => {}
        }
    }
    Ok(())
}

async fn workload(client: Client, seed: u64, observed: &Observed) -> Result<(), String> {
    let typed = EntityClient::from(client.clone());
    let callers = (0..CALLERS).map(|caller| {
        call(
            &client,
            &typed,
            Random::new(seed * CALLERS + caller),
            caller,
            observed,
        )
    });
    join_all(callers)
        .await
        .into_iter()
        .collect::<Result<(), _>>()?;
    sleep(LONGEST_TIMER_MS).await;
    let acknowledged = observed.acknowledged.lock().unwrap().clone();
    if acknowledged.is_empty() {
        return Err("no increment was acknowledged".to_owned());
    }
    for (key, (count, mut timers)) in acknowledged {
        // A timer that was cut off by a fault backs off, so it may need a little longer.
        let mut state = None;
        for _ in 0..20 {
            state = typed
                .ask(key, Run(vec![]))
                .deadline(DEADLINE)
                .await
                .ok()
                .map(Result::unwrap);
            if state
                .as_ref()
                .is_some_and(|state| state.fired.len() >= timers.len())
            {
                break;
            }
            sleep(250).await;
        }
        let mut state = state.ok_or_else(|| format!("{key} cannot be read"))?;
        state.fired.sort();
        timers.sort();
        if (state.value, &state.fired) != (count, &timers) {
            return Err(format!(
                "{key} is {state:?} after {count} increments and the timers {timers:?}"
            ));
        }
    }
    observed.history.check(&models::Counter)
}

/// Returns the number of calls, and a hash of all messages.
fn run(seed: u64) -> Result<(usize, u64), String> {
    let store = (seed % 2 == 1).then(|| SimulatedStore::new(StoreFaults::unreliable()));
    let (external, budget) = (
        store.clone(),
        if seed.is_multiple_of(3) { 1 } else { 1 << 20 },
    );
    let mut config = SimulationConfig::new(seed);
    config.tick = ms(2);
    let mut sim = SimCluster::new(&config, move |builder, _| {
        let entities = counters().memory_budget(budget);
        let entities = match &external {
            Some(store) => entities.store(store.clone()).build(),
            None => entities.build(),
        };
        let builder = builder
            .bootstrap_expect(3)
            .shards(SHARDS)
            .snapshot_every(50);
        entities
            .install(builder)
            .service(Gateway(entities.clone(), OnceLock::new()))
    });
    sim.start_many(if seed % 5 == 4 { 5 } else { 3 });
    let failed = |failure: funk_sim::Failure| failure.reason;
    if !sim.run_until_operational(DEADLINE).map_err(failed)? {
        return Err("no cluster formed".to_owned());
    }
    let observed = Arc::new(Observed::default());
    let shared = observed.clone();
    sim.client(&NodeId::new("client").unwrap(), move |client, _| {
        let observed = shared.clone();
        async move {
            observed
                .verdict
                .set(workload(client, seed, &observed).await)
                .unwrap()
        }
    });
    sim.random_faults(seed, FAULTS_LAST);
    let (mut random, begun) = (Random::new(seed), sim.elapsed());
    let outage = begun + ms(random.below(5_000));
    let over = outage + ms(random.below(3_000));
    if let Some(store) = store {
        for (at, faults) in [
            (outage, StoreFaults::down()),
            (over, StoreFaults::unreliable()),
        ] {
            let store = store.clone();
            sim.at(at, move |_| store.set_faults(faults));
        }
    } else if seed.is_multiple_of(4) {
        // Power fails everywhere at once.
        let names: Vec<_> = sim.names().cloned().collect();
        sim.at(outage, move |sim| {
            names
                .iter()
                .for_each(|name| sim.restart(name, funk_sim::Disk::Kept))
        });
    }
    sim.run_until(FAULTS_LAST + 3 * DEADLINE, |_| {
        observed.verdict.get().is_some()
    })
    .map_err(failed)?;
    observed
        .verdict
        .get()
        .cloned()
        .ok_or("the workload did not finish")??;
    Ok((observed.history.len(), sim.fingerprint()))
}

#[test]
fn every_call_takes_effect_once_and_every_timer_fires() {
    let seeds = std::env::var("FUNK_ENTITY_SEEDS").unwrap_or("0..6".to_owned());
    let (first, end) = seeds
        .split_once("..")
        .expect("FUNK_ENTITY_SEEDS is FIRST..END");
    let (mut calls, mut failures) = (0, Vec::new());
    for seed in first.parse().unwrap()..end.parse::<u64>().unwrap() {
        match run(seed) {
            Ok((count, _)) => calls += count,
            Err(reason) => {
                failures.push(format!("FUNK_ENTITY_SEEDS={seed}..{}: {reason}", seed + 1))
            }
        }
    }
    println!(
        "seeds {seeds}: {calls} calls, {} seeds failed",
        failures.len()
    );
    assert!(failures.is_empty() && calls > 0, "{failures:#?}");
}

#[test]
fn a_seed_with_entities_repeats() {
    assert_eq!(run(7).unwrap(), run(7).unwrap());
}
