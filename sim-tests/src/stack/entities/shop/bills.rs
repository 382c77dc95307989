//! A bill's job catches an error, races signals against a step and a time, takes events, and may be aborted (rules W6 to W10).

use std::collections::BTreeMap;
use std::time::Duration;

use funk::typed::Message;
use funk_state::{BoxError, Entity, EntityClient, Error, Job, Kind, RetryPolicy};
use serde::{Deserialize, Serialize};

use super::{Shop, Unmet, random, require, sleep};

const JOB: &str = "collect";
const EVENT: &str = "item";
/// Their keys are one byte, from 0.
const BILLS: u8 = 2;
const LONGEST_STEP: Duration = Duration::from_millis(300);

#[derive(Default, Debug, Serialize, Deserialize)]
pub(super) struct Bill {
    /// A random number for each start of the job.
    run: u64,
    /// Events carry their numbers. These were accepted, and these were consumed or found unread.
    sent: u64,
    taken: u64,
    owes_compensation: bool,
}

/// By run and name: what the first attempt has seen, once that was durable.
#[derive(Debug, Default)]
pub(super) struct Observations(BTreeMap<(u64, &'static str), String>);

#[derive(Serialize, Deserialize)]
enum Act {
    Send,
    Approve,
    Reject,
    Abort,
    /// Checks what a job has left, and starts none.
    Audit,
}

impl Message for Act {
    /// Whether the job runs.
    type Reply = Result<bool, Error>;
}

fn restart(bill: &mut Entity<Bill>) {
    bill.run = random().below(u64::MAX);
    bill.start_job(JOB);
}

impl Shop {
    pub(super) fn bills(&self) -> Kind<Bill> {
        let [acting, running, failing] = [(); 3].map(|()| self.clone());
        Kind::new("bill")
            .on(move |bill, act: Act| acting.clone().act(bill, act))
            .job(JOB, move |job| running.clone().collect(job))
            .on_job_failed(move |job, _| failing.clone().refund(job))
    }

    fn seen(&self, run: u64, name: &'static str) -> Option<String> {
        self.observe(|seen| seen.bills.0.get(&(run, name)).cloned())
    }

    fn expect_same(&self, rule: &'static str, run: u64, name: &'static str, value: String) {
        let earlier = self.observe(|seen| seen.bills.0.insert((run, name), value.clone()));
        self.expect(
            rule,
            earlier.as_ref().is_none_or(|earlier| *earlier == value),
            || format!("{name} was {earlier:?}, and is now {value:?}"),
        );
    }

    fn take_event(&self, bill: &mut Bill, number: u64) {
        self.expect("W9", number == bill.taken, || {
            format!("event {number} reaches {bill:?}")
        });
        bill.taken += 1;
    }

    async fn act(self, mut bill: Entity<Bill>, act: Act) -> Result<bool, Error> {
        if !bill.has_job(JOB) {
            for unread in bill.take_unread_signals(JOB).await? {
                if unread.name == EVENT {
                    self.take_event(&mut bill, unread.value()?);
                }
            }
            self.expect("W9", bill.taken == bill.sent, || {
                format!("an event is lost: {bill:?}")
            });
            self.expect("W10", !bill.owes_compensation, || {
                format!("no compensation: {bill:?}")
            });
            if matches!(act, Act::Audit) {
                return Ok(false);
            }
            restart(&mut bill);
        }
        let number = bill.sent;
        match act {
            Act::Send => {
                bill.sent += u64::from(bill.send_event(JOB, EVENT, &number).await?.is_accepted())
            }
            Act::Approve => _ = bill.signal_job(JOB, "approve", &()).await?,
            Act::Reject => _ = bill.signal_job(JOB, "reject", &()).await?,
            Act::Abort => bill.owes_compensation |= bill.abort_job(JOB, "on purpose").await?,
            Act::Audit => {}
        }
        Ok(true)
    }

    async fn charge(&self, run: u64, step: &'static str, id: String) -> Result<(), BoxError> {
        self.expect_same("W1", run, step, id);
        sleep(random().span(Duration::ZERO, LONGEST_STEP)).await;
        if random().chance(0.4) {
            Err("declined".into())
        } else {
            Ok(())
        }
    }

    async fn collect(self, job: Job<Bill>) -> Result<(), BoxError> {
        let run = job.snapshot().await?.run;
        let has_gone_on = self.seen(run, "backup").is_some();
        let card = job.step("card", |id| {
            self.expect("W6", !has_gone_on, || {
                "the card is charged after the backup".to_owned()
            });
            self.charge(run, "card", id)
        });
        if card.await.is_err() {
            self.reach("errors of steps that were caught");
            job.step_with("backup", RetryPolicy::default().attempts(2), |id| {
                self.charge(run, "backup", id)
            })
            .await?;
        }
        let race = job
            .race("decision")
            .signal("approve")
            .signal("reject")
            .timeout(LONGEST_STEP);
        let winner = match run % 2 {
            0 => race.await,
            _ => {
                race.step("review", |id| self.charge(run, "review", id))
                    .await
            }
        };
        // This commit stores the error of a race, too.
        job.update_once("decided", |_| Ok(())).await?;
        self.reach("races that were decided");
        self.expect_same(
            "W8",
            run,
            "the winner",
            format!(
                "{:?}",
                winner.ok().map(|winner| winner.map(|winner| winner.name))
            ),
        );
        let Some(number) = job.next_event(EVENT, LONGEST_STEP).await? else {
            return Ok(());
        };
        let continued = job.update_once("continue", |bill| {
            self.take_event(bill, number);
            if !self.shared.is_calm() {
                restart(bill);
            }
            Ok(())
        });
        continued.await
    }

    async fn refund(self, job: Job<Bill>) -> Result<(), BoxError> {
        let run = job.snapshot().await?.run;
        for step in ["card", "backup"] {
            let ran = self.seen(run, step);
            let begun = job.begun(step).await?;
            self.expect("W10", ran.is_none() || ran == begun, || {
                format!("{step} ran as {ran:?}, but has begun as {begun:?}")
            });
        }
        // The job may have been aborted with an event that it had received but not handled.
        let event = job.next_event(EVENT, Duration::ZERO).await?;
        let is_handled = job.result::<()>("continue").await?.is_some();
        let refunded = job.update_once("refund", |bill| {
            if let Some(number) = event.filter(|_| !is_handled) {
                self.take_event(bill, number);
            }
            if std::mem::take(&mut bill.owes_compensation) {
                self.reach("jobs that were aborted and compensated");
            }
            Ok(())
        });
        refunded.await
    }

    pub(super) async fn change_bill(&self, client: &EntityClient) {
        let act = match random().below(8) {
            0 => Act::Abort,
            1 | 2 => Act::Approve,
            3 | 4 => Act::Reject,
            _ => Act::Send,
        };
        self.ask(client, random().below(BILLS.into()) as u8, act)
            .await;
    }

    /// All jobs end, and each event is accounted for.
    pub(super) async fn check_bills(self, client: EntityClient) -> Result<(), Unmet> {
        for key in 0..BILLS {
            let is_running = client.ask(vec![key], Act::Audit).await??;
            let jobs = client.jobs_of("bill", vec![key]).await?;
            require("W8", !is_running, || {
                format!("a job does not end: {jobs:?}")
            })?;
        }
        Ok(())
    }
}
