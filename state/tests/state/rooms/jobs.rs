//! Jobs.

use std::sync::Arc;
use std::time::Duration;

use funk_state::{BoxError, ErrorKind, Job};

use super::*;
use crate::counter::sleep;
use crate::world::Mishap;

thread_local! {
    /// Outlive their attempts, as if each had spawned a task.
    static ATTEMPTS: RefCell<Vec<Arc<Job<Room>>>> = RefCell::default();
}

async fn save(job: &Job<Room>, step: u64) -> Result<(), BoxError> {
    job.update(async move |mut room| {
        room.value = step + 1;
        POSTS.append(&mut room, &step);
        Ok(())
    })
    .await
}

/// Takes four steps. The name is the duration of each, in milliseconds.
pub(super) async fn run(job: Job<Room>) -> Result<(), BoxError> {
    let job = Arc::new(job);
    ATTEMPTS.with_borrow_mut(|attempts| attempts.push(job.clone()));
    let room = job.snapshot().await?.into_inner();
    assert!(!room.is_closed, "as the test asked");
    for step in room.value..4 {
        sleep(job.name().parse().unwrap()).await;
        save(&job, step).await?;
    }
    Ok(())
}

pub(super) fn attempts_of(key: &str) -> usize {
    ATTEMPTS.with_borrow(|attempts| attempts.iter().filter(|job| job.key() == key).count())
}

async fn attempt(number: usize) -> Arc<Job<Room>> {
    until(async || ATTEMPTS.with_borrow(Vec::len) > number).await;
    ATTEMPTS.with_borrow(|attempts| attempts[number].clone())
}

async fn await_end(world: &World) {
    until(async || {
        world
            .client
            .get("room", "a")
            .await
            .unwrap()
            .unwrap()
            .jobs
            .is_empty()
    })
    .await;
    assert_eq!(world.peek("a").await.1, [0, 1, 2, 3]);
}

#[test]
fn e19_a_job_resumes_after_a_crash_and_delays_no_hand_over() {
    on_both_stores(async |mut world| {
        world
            .change("a", async |mut room| room.start_job("2000"))
            .await;
        world.await_posts("a", 1).await;
        let owner = world.owner("a");
        world.stop(owner).await;
        world.start(owner).await;
        world.settle().await;
        world.await_posts("a", 2).await;
        let leaving = world.nodes.remove(&world.owner("a")).unwrap().cluster;
        let left = tokio::time::timeout(Duration::from_secs(1), leaving.leave());
        assert!(left.await.is_ok());
        await_end(&world).await;
        assert!(ATTEMPTS.take().len() >= 3);
    });
}

#[test]
fn e19_a_job_is_retried_after_a_failure_and_has_no_timeout() {
    simulate(async {
        let world = World::with(rooms).await;
        world
            .change("a", async |mut room| {
                room.is_closed = true;
                room.start_job("16000");
            })
            .await;
        attempt(1).await;
        world
            .change("a", async |mut room| room.is_closed = false)
            .await;
        sleep(65_000).await;
        await_end(&world).await;
        assert_eq!(ATTEMPTS.take().len(), 3);
    });
}

#[test]
fn e19_an_earlier_or_cancelled_attempt_commits_nothing() {
    let check_ended = async |job: Arc<Job<Room>>| {
        let error = save(&job, 9)
            .await
            .unwrap_err()
            .downcast::<Error>()
            .unwrap();
        assert_eq!(error.kind(), ErrorKind::Cancelled);
        sleep(100).await;
        assert_eq!(Arc::strong_count(&job), 2, "its future was dropped");
    };
    simulate(async {
        let (world, tap) = tapped().await;
        world
            .change("a", async |mut room| room.start_job("60000"))
            .await;
        let first = attempt(0).await;
        tap.plan(Mishap::Overtaken { is_applied: true });
        world.post("a", 0..1).await;
        let second = attempt(1).await;
        check_ended(first).await;
        save(&second, 1).await.unwrap();
        world
            .change("a", async |mut room| assert!(room.cancel_job("60000")))
            .await;
        check_ended(second).await;
        assert_eq!(world.peek("a").await.1, [0, 1]);
        assert_eq!(ATTEMPTS.take().len(), 2);
    });
}
