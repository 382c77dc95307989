//! Work that takes longer than the time between two expiries of the lease (rule S6b).

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use axum::Router;
use axum::routing::post;
use funk::typed::Message;
use funk_http::{ShardLayer, key};
use funk_state::{Entities, Entity, EntityClient, Job, Kind};
use serde::{Deserialize, Serialize};

use crate::counter::{ms, sleep};
use crate::world::{TIMEOUT, World, simulate, until};

static BEGUN: AtomicU64 = AtomicU64::new(0);

#[derive(Serialize, Deserialize)]
enum Start {
    Nothing,
    Work,
    Timer,
    Message,
    Job,
}

impl Message for Start {
    type Reply = u64;
}

#[derive(Serialize, Deserialize)]
struct Work;

impl Message for Work {
    type Reply = ();
}

async fn take_long() {
    BEGUN.fetch_add(1, Relaxed);
    sleep(3_000).await;
}

async fn work(mut done: Entity<u64>) {
    take_long().await;
    *done += 1;
}

async fn start(mut done: Entity<u64>, what: Start) -> u64 {
    match what {
        Start::Nothing => {}
        Start::Work => {
            take_long().await;
            *done += 1;
        }
        Start::Timer => done.set_timer("t", ms(0)),
        Start::Message => done.send(done.key().clone(), Work),
        Start::Job => done.start_job("j"),
    }
    *done
}

fn kind() -> Kind<u64> {
    Kind::new("slow")
        .on(start)
        .on(|done, Work| work(done))
        .on_timer(async |done, _| {
            work(done).await;
            Ok(())
        })
        .on_job(async |job: Job<u64>| {
            take_long().await;
            job.update(async |mut done| {
                *done += 1;
                Ok(())
            })
            .await
        })
}

#[test]
fn s6b_requests_timers_messages_and_jobs_run_once_through_pauses_of_all_nodes() {
    simulate(async {
        let world = World::with(|| Entities::builder().kind(kind())).await;
        let routes = Router::new().route("/{key}", post(work));
        let fronts = Vec::from_iter(world.nodes.values().map(|node| {
            let layer = ShardLayer::new(node.cluster.clone(), key::path_segment(0));
            node.entities.behind(layer, routes.clone())
        }));
        let client = EntityClient::from(world.nodes[&1].cluster.clone());
        let ask = async |key, what| client.ask(key, what).deadline(TIMEOUT).await.unwrap();
        let all = async {
            let (.., local, forwarded) = tokio::join!(
                ask("a", Start::Work),
                ask("b", Start::Timer),
                ask("c", Start::Message),
                ask("d", Start::Job),
                crate::http::post(&fronts[world.owner("e") as usize - 1], "/e", &[], ""),
                crate::http::post(&fronts[world.owner("f") as usize % 3], "/f", &[], ""),
            );
            assert_eq!([local.0, forwarded.0], [200; 2]);
            for key in ["a", "b", "c", "d", "e", "f"] {
                until(async || ask(key, Start::Nothing).await == 1).await;
            }
        };
        let environments = || world.nodes.values().map(|node| node.cluster.environment());
        let pauses = async {
            for _ in 0..10 {
                sleep(1_000).await;
                environments().for_each(|node| node.pause());
                sleep(1_000).await;
                environments().for_each(|node| node.resume());
            }
        };
        tokio::select! {
            () = all => {}
            () = pauses => panic!("the work never ends"),
        }
        assert_eq!(BEGUN.load(Relaxed), 6);
    });
}
