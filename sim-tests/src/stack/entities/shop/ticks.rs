//! A metronome has a repeating timer, and stores the time for which that is planned (rule E27).

use std::time::{Duration, SystemTime};

use funk::typed::Message;
use funk_state::{BoxError, Entity, EntityClient, Kind, Repeat, Snapshot};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};

use super::{POLL_INTERVAL, Shop, Unmet, now, random, require, sleep};

const TIMER: &str = "tick";
/// By key. The second comes from a cron expression.
const INTERVALS: [Duration; 2] = [Duration::from_millis(700), Duration::from_secs(1)];
/// Beside the differences between clocks: a lost wake-up costs ten seconds, and a backoff may follow.
const TICK_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Metronome {
    planned: Option<SystemTime>,
    ticks: u64,
}

/// Sets the timer, or cancels it.
#[derive(Serialize, Deserialize)]
struct Switch(bool);

impl Message for Switch {
    type Reply = ();
}

#[derive(Serialize, Deserialize)]
struct CountTicks;

impl Message for CountTicks {
    /// `None` if it is off.
    type Reply = Option<u64>;
}

impl Shop {
    pub(super) fn metronomes(&self) -> Kind<Metronome> {
        let (switching, ticking) = (self.clone(), self.clone());
        Kind::new("metronome")
            .on(move |metronome, Switch(is_on)| {
                switching.switch(metronome, is_on);
                std::future::ready(())
            })
            .on_read(async |metronome: Snapshot<Metronome>, CountTicks| {
                metronome.planned.map(|_| metronome.ticks)
            })
            .on_timer(move |metronome, _| std::future::ready(ticking.tick(metronome)))
    }

    fn switch(&self, mut metronome: Entity<Metronome>, is_on: bool) {
        let due = metronome.timer(TIMER);
        self.expect("E27", due.is_some() == metronome.planned.is_some(), || {
            format!("a timer for {:?} is due at {due:?}", metronome.planned)
        });
        if !is_on {
            return metronome.delete();
        }
        let repeat = match metronome.key()[0] {
            0 => Repeat::every(INTERVALS[0]),
            _ => Repeat::cron("* * * * * *", "Europe/Berlin").expect("it is valid"),
        };
        metronome.set_repeating_timer(TIMER, repeat);
        let set = metronome.timer(TIMER);
        self.expect("E27", due.is_none() || due == set, || {
            format!("setting a timer again moves it from {due:?} to {set:?}")
        });
        if due.is_none() {
            metronome.planned = set;
        }
    }

    fn tick(&self, mut metronome: Entity<Metronome>) -> Result<(), BoxError> {
        let (next, now, margin) = (metronome.timer(TIMER), metronome.now(), self.clock_margin());
        let planned = std::mem::replace(&mut metronome.planned, next);
        metronome.ticks += 1;
        let interval = INTERVALS[usize::from(metronome.key()[0])];
        let is_right = planned.zip(next).is_some_and(|(planned, next)| {
            let step = next.duration_since(planned).unwrap_or_default();
            if step > interval {
                self.reach("repeating timers that missed a time");
            }
            let is_a_later_time =
                !step.is_zero() && step.as_millis().is_multiple_of(interval.as_millis());
            is_a_later_time && planned <= now + margin && now < next + margin
        });
        self.expect("E27", is_right, || {
            format!("a timer for {planned:?} fires at {now:?}, and is then set for {next:?}")
        });
        self.reach("repeating timers fired");
        match self.fails(0.1) {
            true => Err("on purpose".into()),
            false => Ok(()),
        }
    }

    pub(super) async fn start_metronome(&self, client: &EntityClient) {
        let key = random().below(INTERVALS.len() as u64) as u8;
        self.ask(client, key, Switch(true)).await;
    }

    /// Each timer still fires. It is then cancelled, because drills count the timers that run.
    pub(super) async fn check_metronomes(self, client: EntityClient) -> Result<(), Unmet> {
        let checks = (0..INTERVALS.len() as u8).map(|key| self.check_metronome(&client, key));
        try_join_all(checks).await.map(drop)
    }

    async fn check_metronome(&self, client: &EntityClient, key: u8) -> Result<(), Unmet> {
        // A snapshot fires no timer, as a request would (E10).
        let count = || client.ask(vec![key], CountTicks);
        let (first, end) = (count().await?, now() + TICK_TIMEOUT + self.clock_margin());
        while first.is_some() && count().await? == first {
            require("E27", now() < end, || {
                format!("the timer of metronome {key} has stopped after {first:?} times")
            })?;
            sleep(POLL_INTERVAL).await;
        }
        Ok(client.ask(vec![key], Switch(false)).await?)
    }
}
