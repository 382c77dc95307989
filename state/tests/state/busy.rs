//! Busy keys and bursts of background work beside other requests (rules Q8, E32 and E33). All times are simulated.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Path;
use axum::http::Request;
use axum::routing::any;
use funk::typed::Message;
use funk_http::key::Key;
use funk_http::{DEFAULT_QUEUE_TIMEOUT, ShardLayer, Sharded, key};
use funk_state::{BoxError, Entities, EntitiesBuilder, Entity, Job, Kind, Snapshot};
use futures_util::future::join_all;
use http_body_util::BodyExt;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tower::ServiceExt;

use crate::counter::{Counter, Step, ms, sleep};
use crate::http::{Reply, post};
use crate::world::{Tap, World, simulate};

/// `count` keys with the same owner as `key`.
fn beside(world: &World, key: &str, count: usize) -> Vec<String> {
    let keys = (0..).map(|n| format!("k{n}"));
    keys.filter(|other| world.owner(other) == world.owner(key))
        .take(count)
        .collect()
}

/// The owner of the key `hot`, with the layer of an `App`.
fn serve(world: &World, key: impl Key) -> Sharded {
    let hold = async |mut counter: Entity<Counter>, Path((_, millis)): Path<(String, u64)>| {
        sleep(millis).await;
        counter.value += 1;
    };
    let routes = Router::new()
        .route("/{key}/peek", any(async |_: Snapshot<Counter>| ()))
        .route("/{key}/{millis}", any(hold));
    let node = &world.nodes[&world.owner("hot")];
    let layer = ShardLayer::new(node.cluster.clone(), key).queue_timeout(DEFAULT_QUEUE_TIMEOUT);
    node.entities.behind(layer, routes)
}

/// Sends requests at an interval for five seconds.
async fn offer(node: &Sharded, path: &str, interval_ms: u64) -> Vec<(Reply, Duration)> {
    let send = async |n| {
        sleep(n * interval_ms).await;
        let begun = Instant::now();
        (
            post(node, path, &[("x-user", "hot")], "").await,
            begun.elapsed(),
        )
    };
    join_all((0..5_000 / interval_ms).map(send)).await
}

/// The warnings of the owner of `hot`, and what the console of another node gets.
async fn shown(world: &World) -> [String; 2] {
    let owner = world.owner("hot");
    let console = funk_http::health::routes(world.nodes[&(owner % 3 + 1)].cluster.clone(), &[]);
    let request = Request::get("/console/top").header("host", "localhost");
    let response = console.oneshot(request.body(Body::empty()).unwrap()).await;
    let json = response.unwrap().collect().await.unwrap().to_bytes();
    [
        world.nodes[&owner].cluster.status().warnings.concat(),
        String::from_utf8(json.into()).unwrap(),
    ]
}

#[test]
fn q8_a_busy_key_loses_only_its_own_excess_and_only_an_operator_sees_it() {
    simulate(async {
        let (world, _) = World::tapped().await;
        let node = serve(&world, key::path_segment(0));
        let quiet = format!("/{}/10", beside(&world, "hot", 1)[0]);
        let (busy, quiet, snapshots) = tokio::join!(
            offer(&node, "/hot/200", 33),
            offer(&node, &quiet, 700),
            offer(&node, "/hot/peek", 1_600)
        );
        for (reply, latency) in quiet.iter().chain(&snapshots) {
            assert!(
                reply.0 == 200 && *latency <= ms(20),
                "{reply:?} {latency:?}"
            );
        }
        let (served, shed): (Vec<_>, Vec<_>) = busy.iter().partition(|(reply, _)| reply.0 == 200);
        assert!((25..60).contains(&served.len()), "{}", served.len());
        for ((status, _, executed), _) in &shed {
            assert_eq!((*status, executed.as_deref()), (503, Some("no")));
        }
        assert_eq!(world.stored("hot").await.value, served.len() as u64);

        let map = world.nodes[&1].cluster.shard_map();
        let top = world.client.top(&map, 1).await.unwrap();
        let [hot] = &top.keys[..] else {
            panic!("{top:?}")
        };
        assert_eq!(hot.activity.requests as usize, busy.len() + snapshots.len());
        assert_eq!(hot.activity.rejections as usize, shed.len());
        assert_eq!(hot.activity.lock_micros as usize / 200_000, served.len());
        assert_eq!(hot.entity.key.as_deref(), Some("hot"));
        let [warnings, console] = shown(&world).await;
        assert!(warnings.contains("one key is overloaded"), "{warnings}");
        let rejections = format!("\"rejections\":{}", shed.len());
        assert_eq!(console.matches(&rejections).count(), 2, "{console}");
        for text in [warnings, console] {
            assert!(!text.contains("hot"), "{text}");
        }
    });
}

#[test]
fn only_an_operator_sees_the_hash_of_a_key_that_may_be_secret() {
    simulate(async {
        let (world, _) = World::tapped().await;
        offer(&serve(&world, key::header("x-user")), "/me/200", 50).await;
        let map = world.nodes[&1].cluster.shard_map();
        let hot = world.client.top(&map, 1).await.unwrap().keys.remove(0);
        assert_eq!(hot.entity.key.as_deref(), Some("hot"));
        let hash = hot.hash.unwrap();
        for text in shown(&world).await {
            assert!(!text.contains(&hash) && !text.contains("hot"), "{text}");
        }
    });
}

#[test]
fn top_adds_up_all_owners_and_names_one_that_is_missing() {
    simulate(async {
        let (mut world, _) = World::tapped().await;
        let keys = Vec::from_iter((0..20).map(|n| n.to_string()));
        for (key, kilobytes) in keys.iter().zip(1..) {
            world.run(key, &[Step::Pad(1_000 * kilobytes)]).await;
        }
        let map = world.nodes[&1].cluster.shard_map();
        let top = world.client.top(&map, 1).await.unwrap();
        assert_eq!((top.kinds[0].activity.requests, top.missing.len()), (20, 0));
        let largest = top
            .keys
            .iter()
            .map(|key| key.activity.written_bytes / 1_000);
        assert_eq!(largest.max(), Some(20));
        let left = keys.iter().filter(|key| world.owner(key) != 3).count();
        world.stop(3).await;
        let top = world.client.top(&map, 1).await.unwrap();
        assert_eq!(top.kinds[0].activity.requests, left as u64);
        assert!(top.missing.keys().map(|node| node.as_str()).eq(["n3"]));
    });
}

/// What all handlers compete for, like processors or the connections to a database.
struct Pool {
    permits: Semaphore,
    uses: AtomicUsize,
    /// Whether a handler of the key `later` has begun.
    has_later: AtomicBool,
}

/// Durations vary by key. Equal ones would keep all handlers in step with the requests.
async fn use_pool(pool: Arc<Pool>, key: &[u8]) {
    pool.has_later.fetch_or(key == b"later", Relaxed);
    let _permit = pool.permits.acquire().await;
    let digit = key.last().filter(|last| last.is_ascii_digit());
    sleep(digit.map_or(20, |digit| 11 + 2 * u64::from(digit - b'0'))).await;
    pool.uses.fetch_add(1, Relaxed);
}

#[derive(Default, Serialize, Deserialize)]
struct Worker;

#[derive(Clone, Serialize, Deserialize)]
enum Order {
    Work,
    SetTimer,
    StartJob,
    Send(Vec<String>, Box<Order>),
}

impl Message for Order {
    type Reply = Result<(), String>;
}

async fn obey(mut worker: Entity<Worker>, order: Order) -> Result<(), String> {
    match order {
        Order::Work => use_pool(worker.dependency(), worker.key()).await,
        Order::SetTimer => worker.set_timer("work", ms(1_000)),
        Order::StartJob => worker.start_job("work"),
        Order::Send(keys, order) => keys
            .into_iter()
            .for_each(|key| worker.send(key, (*order).clone())),
    }
    Ok(())
}

fn workers() -> Kind<Worker> {
    Kind::new("worker")
        .on(obey)
        .on_timer(async |worker: Entity<Worker>, _| {
            use_pool(worker.dependency(), worker.key()).await;
            Ok::<_, BoxError>(())
        })
        .on_job(async |job: Job<Worker>| {
            use_pool(job.dependency(), job.key()).await;
            Ok::<_, BoxError>(())
        })
}

async fn with_pool(permits: usize) -> (World, Arc<Pool>) {
    with_limits(permits, |entities| entities).await
}

async fn with_limits(
    permits: usize,
    limit: impl Fn(EntitiesBuilder) -> EntitiesBuilder + 'static,
) -> (World, Arc<Pool>) {
    let pool = Arc::new(Pool {
        permits: Semaphore::new(permits),
        uses: AtomicUsize::new(0),
        has_later: AtomicBool::new(false),
    });
    let (shared, store) = (pool.clone(), Tap::default());
    let entities = move || {
        limit(Entities::builder())
            .store(store.clone())
            .kind(workers())
            .dependency(shared.clone())
    };
    (World::with(entities).await, pool)
}

#[test]
fn e32_slow_handlers_do_not_pile_up_ahead_of_requests() {
    simulate(async {
        let (world, pool) = with_pool(1).await;
        let mut keys = beside(&world, "quiet", 270);
        let burst = Order::Send(keys.split_off(20), Order::Work.into());
        world.client.ask("quiet", burst).await.unwrap().unwrap();
        let latencies = join_all((0..20).map(async |n| {
            sleep(200 * n).await;
            let (key, begun) = (&keys[n as usize], Instant::now());
            world
                .client
                .ask(key.clone(), Order::Work)
                .await
                .unwrap()
                .unwrap();
            begun.elapsed()
        }));
        let longest = latencies.await.into_iter().max().unwrap();
        assert!(longest <= ms(1_500), "{longest:?}");
        assert!(pool.uses.load(Relaxed) > 150);
    });
}

#[test]
fn q10_requests_that_overload_a_pool_are_shed_beside_a_burst() {
    const REQUESTS: usize = 800;
    simulate(async {
        // The pool serves 50 a second, and 100 requests arrive.
        let (world, pool) = with_pool(1).await;
        let mut keys = beside(&world, "quiet", REQUESTS + 200);
        let burst = Order::Send(keys.split_off(REQUESTS), Order::Work.into());
        let work = async |worker: Entity<Worker>| use_pool(worker.dependency(), worker.key()).await;
        let node = &world.nodes[&world.owner("quiet")];
        let layer = ShardLayer::new(node.cluster.clone(), key::path_segment(0));
        let layer = layer.queue_timeout(DEFAULT_QUEUE_TIMEOUT);
        let routes = Router::new().route("/{key}", any(work));
        let node = node.entities.behind(layer, routes);
        let request = async |(n, key): (u64, &String)| {
            sleep(10 * n).await;
            let path = format!("/{key}");
            let response = tokio::time::timeout(ms(5_000), post(&node, &path, &[], "")).await;
            response.map_or(0, |(status, ..)| status)
        };
        let (statuses, ()) = tokio::join!(join_all((0..).zip(&keys).map(request)), async {
            sleep(1_000).await;
            world.client.ask("sender", burst).await.unwrap().unwrap();
        });
        let [served, timed_out] =
            [200, 0].map(|wanted| statuses.iter().filter(|status| **status == wanted).count());
        let messages = pool.uses.load(Relaxed) - served;
        assert!(
            timed_out == 0 && served >= 300 && messages >= 50,
            "{timed_out} requests timed out, {served} were served, and {messages} messages"
        );
    });
}

#[test]
fn e32_a_burst_of_messages_timers_or_jobs_slows_requests_at_most_twice() {
    const BURST: usize = 250;
    simulate(async {
        let (world, pool) = with_pool(8).await;
        let request = async || {
            sleep(37).await;
            let begun = Instant::now();
            world
                .client
                .ask("quiet", Order::Work)
                .await
                .unwrap()
                .unwrap();
            pool.uses.fetch_sub(1, Relaxed);
            begun.elapsed()
        };
        for order in [Order::Work, Order::SetTimer, Order::StartJob] {
            for _ in 0..10 {
                request().await;
            }
            let (normal, mut latencies) = (request().await, Vec::new());
            let burst = Order::Send(beside(&world, "quiet", BURST), order.into());
            world.client.ask("sender", burst).await.unwrap().unwrap();
            while pool.uses.load(Relaxed) < BURST {
                latencies.push(request().await);
            }
            pool.uses.store(0, Relaxed);
            let slow = latencies.iter().filter(|latency| **latency > 2 * normal);
            let longest = *latencies.iter().max().unwrap();
            assert!(
                slow.count() <= latencies.len() / 10
                    && longest <= 3 * normal
                    && latencies.len() < 60,
                "{normal:?} became {latencies:?}"
            );
        }
    });
}

#[test]
fn e39_later_work_overtakes_a_burst_that_queues_for_a_limit() {
    simulate(async {
        for (order, delay) in [
            (Order::Work, 0),
            (Order::SetTimer, 1_000),
            (Order::StartJob, 0),
        ] {
            let is_job = matches!(order, Order::StartJob);
            let limits = move |entities: EntitiesBuilder| match is_job {
                true => entities.job_concurrency(1),
                false => entities.timer_concurrency(1),
            };
            let (world, pool) = with_limits(8, limits).await;
            let send = async |keys| {
                let send = Order::Send(keys, order.clone().into());
                world.client.ask("sender", send).await.unwrap().unwrap();
            };
            send(beside(&world, "later", 400)).await;
            sleep(4_000 + delay).await;
            send(vec!["later".to_owned()]).await;
            sleep(delay + 500).await;
            assert!(
                pool.has_later.load(Relaxed),
                "it waits behind the burst; jobs: {is_job}, delay: {delay}"
            );
            assert!(pool.uses.load(Relaxed) < 400, "the burst has ended");
        }
    });
}
