//! A service that sells tickets, with ten bugs that can be switched on. None of them shows without a fault.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use funk_cluster::{App, BoxError, Entity, Job, Kind, Message, RetryPolicy, key};
use serde::{Deserialize, Serialize};

use super::outside::Outside;

pub(super) const HOLD: Duration = Duration::from_secs(15 * 60);

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Bug {
    StepWithoutIdempotencyKey,
    UpdateInPlaceOfUpdateOnce,
    CompensationTrustsResult,
    DestructorReleasesLock,
    OrderingByClock,
    StaleCache,
    EffectInRequest,
    TaskInPlaceOfJob,
    MessageDeduplicatedOutside,
    TimerRejectsItsOwnRepeat,
}

/// Those that are switched on.
pub(super) type Bugs = Vec<Bug>;

#[derive(Default, Clone, Serialize, Deserialize)]
pub(super) struct Booking {
    pub(super) has_deposit: bool,
    pub(super) points: usize,
}

#[derive(Default, Serialize, Deserialize)]
struct Show {
    price: usize,
    priced_at: Option<SystemTime>,
    sold: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct Sell(String);

impl Message for Sell {
    type Reply = ();
}

/// The prices that one node has seen.
type Cache = Arc<Mutex<BTreeMap<String, usize>>>;

pub(super) fn app(outside: &Outside, bugs: Bugs) -> App {
    let routes = Router::new()
        .route(
            "/bookings/{id}",
            post(hold).get(async |booking: Entity<Booking>| Json(booking.clone())),
        )
        .route("/bookings/{id}/pay", post(pay))
        .route("/shows/{show}/price", get(price).post(set_price))
        .route(
            "/shows/{show}/sold",
            get(async |show: Entity<Show>| Json(show.sold.clone())),
        )
        .with_state(Cache::default());
    let bookings = Kind::new("booking")
        .on_timer(expire)
        .job("deposit", take_deposit)
        .job("fulfil", fulfil)
        .on_job_failed(return_deposit);
    App::new(key::path_segment(1), routes)
        .dependency(outside.clone())
        .dependency(bugs)
        .kind(bookings)
        .kind(Kind::new("show").on(sell))
}

async fn hold(Path(id): Path<String>, mut booking: Entity<Booking>) {
    let (outside, bugs): (Outside, Bugs) = (booking.dependency(), booking.dependency());
    booking.set_timer("expire", HOLD);
    booking.start_job_with("deposit", RetryPolicy::default().attempts(1));
    outside
        .mails
        .call(&id, (!bugs.contains(&Bug::EffectInRequest)).then_some(&id))
        .await;
}

async fn take_deposit(job: Job<Booking>) -> Result<(), BoxError> {
    let (outside, id): (Outside, _) = (job.dependency(), str::from_utf8(job.key())?);
    job.step("block", async |step| {
        outside.deposits.call(id, Some(&step)).await;
        Ok::<_, BoxError>(step)
    })
    .await?;
    job.update(async |mut booking| {
        booking.has_deposit = true;
        booking.cancel_job("deposit");
        Ok(())
    })
    .await
}

async fn return_deposit(job: Job<Booking>, _reason: String) -> Result<(), BoxError> {
    let step = match job
        .dependency::<Bugs>()
        .contains(&Bug::CompensationTrustsResult)
    {
        true => job.result("block").await?,
        false => job.begun("block").await?,
    };
    step.inspect(|step| job.dependency::<Outside>().deposits.undo(step));
    Ok(())
}

async fn pay(Path(id): Path<String>, mut booking: Entity<Booking>, show: String) {
    booking.cancel_timer("expire");
    booking.start_job("fulfil");
    booking.send(show, Sell(id.clone()));
    if booking
        .dependency::<Bugs>()
        .contains(&Bug::TaskInPlaceOfJob)
    {
        let outside: Outside = booking.dependency();
        tokio::spawn(async move { send_invoice(&outside, &id).await });
    }
}

async fn send_invoice(outside: &Outside, id: &str) {
    // Rendering takes a while.
    tokio::time::sleep(Duration::from_millis(50)).await;
    outside.invoices.call(id, Some(id)).await;
}

async fn fulfil(job: Job<Booking>) -> Result<(), BoxError> {
    let (outside, bugs): (Outside, Bugs) = (job.dependency(), job.dependency());
    let id = str::from_utf8(job.key())?;
    job.step("charge", async |step| {
        let key = (!bugs.contains(&Bug::StepWithoutIdempotencyKey)).then_some(&*step);
        Ok::<_, BoxError>(outside.charges.call(id, key).await)
    })
    .await?;
    job.step("print", async |step| {
        // Whoever has the lock is printing this ticket.
        if let Some(_guard) = outside.locks.try_lock(
            id,
            (!bugs.contains(&Bug::DestructorReleasesLock)).then_some(&step),
        ) {
            outside.tickets.call(id, Some(&step)).await;
        }
        Ok::<_, BoxError>(())
    })
    .await?;
    if !bugs.contains(&Bug::TaskInPlaceOfJob) {
        send_invoice(&outside, id).await;
    }
    let reward = |booking: &mut Entity<Booking>| {
        booking.points += 1;
        Ok(())
    };
    match bugs.contains(&Bug::UpdateInPlaceOfUpdateOnce) {
        true => {
            // After a read, funk takes an update for new progress, and does not discard its repeat.
            job.snapshot().await?;
            job.update(async |mut booking| reward(&mut booking)).await
        }
        false => job.update_once("reward", reward).await,
    }
}

async fn sell(mut show: Entity<Show>, Sell(id): Sell) {
    let (outside, bugs): (Outside, Bugs) = (show.dependency(), show.dependency());
    let is_new = outside.ledger.call(&id, Some(&id)).await;
    if is_new || !bugs.contains(&Bug::MessageDeduplicatedOutside) {
        show.sold.push(id);
    }
}

async fn expire(mut booking: Entity<Booking>, _timer: String) -> Result<(), BoxError> {
    let (outside, bugs): (Outside, Bugs) = (booking.dependency(), booking.dependency());
    let id = str::from_utf8(booking.key())?;
    if !outside.resale.call(id, Some(id)).await && bugs.contains(&Bug::TimerRejectsItsOwnRepeat) {
        return Err("the seat is on sale already".into());
    }
    booking.delete();
    Ok(())
}

async fn set_price(
    Path(name): Path<String>,
    State(cache): State<Cache>,
    mut show: Entity<Show>,
    Json(price): Json<usize>,
) -> Json<usize> {
    let now = Some(show.now());
    if now >= show.priced_at || !show.dependency::<Bugs>().contains(&Bug::OrderingByClock) {
        (show.price, show.priced_at) = (price, now);
    }
    cache.lock().unwrap().insert(name, show.price);
    Json(show.price)
}

async fn price(
    Path(name): Path<String>,
    State(cache): State<Cache>,
    show: Entity<Show>,
) -> Json<usize> {
    Json(match show.dependency::<Bugs>().contains(&Bug::StaleCache) {
        true => *cache.lock().unwrap().entry(name).or_insert(show.price),
        false => show.price,
    })
}
