//! A mailing's job runs limited steps, and is cancelled, replaced, imported or expired meanwhile (rules W19 to W21).

use std::time::Duration;

use funk::typed::Message;
use funk_state::{
    BoxError, Entity, EntityClient, Error, Job, Kind, Limit, RetryPolicy, StepOptions,
};
use futures_util::future::try_join;
use serde::{Deserialize, Serialize};

use super::super::now;
use super::{Shop, TIME_MARGIN, Unmet, random, require, sleep};

const KIND: &str = "mailing";
const JOB: &str = "send";
/// Their keys are one byte, from 0.
const MAILINGS: u8 = 4;
const TENANTS: u8 = 2;
const CONCURRENCY: u32 = 3;
const PER_TENANT: u32 = 2;
const RATE: u32 = 8;
const PERIOD: Duration = Duration::from_secs(2);
const LIMIT: Limit = Limit::new("mail")
    .concurrency(CONCURRENCY)
    .per_key(PER_TENANT)
    .rate(RATE, PERIOD);
const LONGEST_STEP: Duration = Duration::from_millis(600);

/// One try, in the time of the simulation.
#[derive(Debug)]
struct Try {
    tenant: u8,
    /// Its beginning was committed between these two times. A node may be paused in between.
    asked: Duration,
    begun: Duration,
    /// When its action has ended, if its result was then committed. Only such a try has certainly had its place all the time.
    ended: Option<Duration>,
}

#[derive(Debug, Default)]
pub(super) struct Observations(Vec<Try>);

#[derive(Serialize, Deserialize)]
enum Command {
    Ensure,
    Start,
    Cancel,
    Abort,
    Expire,
    Delete,
}

impl Message for Command {
    type Reply = Result<(), Error>;
}

async fn obey(mut mailing: Entity<()>, command: Command) -> Result<(), Error> {
    match command {
        Command::Ensure => mailing.ensure_job(JOB),
        Command::Start => mailing.start_job(JOB),
        Command::Cancel => _ = mailing.cancel_job(JOB),
        Command::Abort => _ = mailing.abort_job(JOB, "on purpose").await?,
        Command::Expire => mailing.expire_after(LONGEST_STEP),
        Command::Delete => mailing.delete(),
    }
    Ok(())
}

impl Shop {
    pub(super) fn mailings(&self) -> Kind<()> {
        let shop = self.clone();
        Kind::new(KIND)
            .on(obey)
            .job(JOB, move |job| shop.clone().send_all(job))
    }

    async fn send_all(self, job: Job<()>) -> Result<(), BoxError> {
        let retried = StepOptions::new().policy(RetryPolicy::default());
        let first = self.send(&job, "retried", retried);
        try_join(first, self.send(&job, "plain", StepOptions::new())).await?;
        let (tenant, asked) = (job.key()[0] % TENANTS, now());
        let options = StepOptions::new().limit(LIMIT.key([tenant]));
        let race = job.race("race").timeout(LONGEST_STEP);
        let race = race.step_with_options("raced", options, |_| self.provide(tenant, asked));
        race.await.map(drop)
    }

    async fn send(
        &self,
        job: &Job<()>,
        step: &str,
        options: StepOptions<'_>,
    ) -> Result<(), BoxError> {
        let (tenant, asked) = (job.key()[0] % TENANTS, now());
        let options = options.limit(LIMIT.key([tenant]));
        let (index, ended) = job
            .step_with_options(step, options, |_| self.provide(tenant, asked))
            .await?;
        self.observe(|seen| seen.mailings.0[index].ended = Some(ended));
        Ok(())
    }

    /// Returns the number of the try, and when it has ended.
    async fn provide(&self, tenant: u8, asked: Duration) -> Result<(usize, Duration), BoxError> {
        let index = self.observe(|seen| {
            seen.mailings.0.push(Try {
                tenant,
                asked,
                begun: now(),
                ended: None,
            });
            seen.mailings.0.len() - 1
        });
        sleep(random().span(Duration::ZERO, LONGEST_STEP)).await;
        match self.fails(0.2) {
            true => Err("the provider is down".into()),
            false => Ok((index, now())),
        }
    }

    pub(super) async fn change_mailing(&self, client: &EntityClient) {
        let key = random().below(MAILINGS.into()) as u8;
        let command = match random().below(16) {
            0 => Command::Start,
            1 => Command::Cancel,
            2 => Command::Abort,
            3 => Command::Expire,
            4 => Command::Delete,
            5 => return self.import_mailing(client, key).await,
            _ => Command::Ensure,
        };
        self.ask(client, key, command).await;
    }

    async fn import_mailing(&self, client: &EntityClient, key: u8) {
        // An import that is still on its way at the end would start a job after the final check.
        if !self.shared.is_calm()
            && let Ok(Some(line)) = client.get(KIND, vec![key]).await
            && client.import(&line).await.is_ok()
        {
            self.reach("mailings that were imported");
        }
    }

    /// All jobs end, no place is held, and no number of the limit was ever exceeded.
    pub(super) async fn check_mailings(self, client: EntityClient) -> Result<(), Unmet> {
        for key in 0..MAILINGS {
            let jobs = client.jobs_of(KIND, vec![key]).await?;
            require("W19", jobs.is_empty(), || {
                format!("a job does not end: {jobs:?}")
            })?;
        }
        let limits = client.step_limits().await?;
        let is_free = limits.iter().all(|it| it.running + it.waiting == 0);
        require("W19", is_free, || format!("a place is held: {limits:?}"))?;
        let window = PERIOD.saturating_sub(self.clock_margin());
        let (in_all, of_tenant, in_window) = self.observe(|seen| seen.mailings.peaks(window));
        let is_within = in_all <= CONCURRENCY && of_tenant <= PER_TENANT;
        self.expect("W20", is_within, || {
            format!("{in_all} limited steps have run at once, and {of_tenant} of one key")
        });
        self.expect("W21", in_window <= RATE, || {
            format!("{in_window} limited steps have begun within {window:?}")
        });
        if in_all == CONCURRENCY {
            self.reach("limits whose concurrency was reached");
        }
        if in_window == RATE {
            self.reach("limits whose rate was reached");
        }
        Ok(())
    }
}

impl Observations {
    /// The most tries that have certainly run at once, in all and of one tenant, and that have certainly begun within `window`.
    fn peaks(&self, window: Duration) -> (u32, u32, u32) {
        let most = |counts: &dyn Fn(&Try, &Try) -> bool| {
            let beside = |one| self.0.iter().filter(|other| counts(one, other)).count();
            self.0.iter().map(beside).max().unwrap_or(0) as u32
        };
        let runs = |one: &Try, other: &Try| {
            let lasts = |ended| one.begun + TIME_MARGIN < ended;
            other.begun <= one.begun && other.ended.is_some_and(lasts)
        };
        (
            most(&runs),
            most(&|one, other| runs(one, other) && one.tenant == other.tenant),
            most(&|one, other| other.asked >= one.asked && other.begun < one.asked + window),
        )
    }
}
