//! An order's job reserves, waits for a payment or a timeout, and ships or releases (rules W1 to W5).

use std::collections::BTreeMap;
use std::time::Duration;

use funk::typed::Message;
use funk_state::{BoxError, Entity, EntityClient, GiveUp, Index, Job, Kind, RetryPolicy, Snapshot};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};

use super::{Program, Shop, Unmet, all_pages, random, require, sleep};

const KIND: &str = "order";
/// The job's own transactions must keep its terms.
const BY_PROCESS: Index = Index::new(KIND, "process");
const JOB: &str = "fulfil";
const PAYMENT: &str = "payment";
/// Their keys are one byte, from 0. Each is used for one process after another.
const ORDERS: u8 = 5;
const LONGEST_STEP: Duration = Duration::from_millis(200);
const LONGEST_WAIT: Duration = Duration::from_millis(800);

/// A random number that names one run of a step, or one payment.
type Stamp = u32;
/// The process and the run that have produced it.
type StepResult = (usize, Stamp);

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(super) struct Order {
    /// The number of the job's latest start.
    process: Option<usize>,
    /// The signal that the job has accepted.
    payment: Option<Stamp>,
    is_closed: bool,
    is_compensated: bool,
}

impl Order {
    fn term(&self) -> Option<String> {
        Some(format!("{}/{}", self.process?, self.is_closed))
    }

    fn is_finished(&self) -> bool {
        self.process.is_none() || self.is_closed || self.is_compensated
    }
}

/// What the world outside has seen of one start of a job.
#[derive(Debug, Default)]
struct Process {
    ids: BTreeMap<&'static str, String>,
    /// Those that an attempt has got, so they are durable.
    results: BTreeMap<&'static str, StepResult>,
    /// The outcome of its wait, as an attempt or a sender was told it.
    payment: Option<Option<Stamp>>,
    has_begun_to_wait: bool,
    has_failed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Observations {
    processes: Vec<Process>,
    /// The process and the step of each id.
    steps: BTreeMap<String, (usize, &'static str)>,
}

/// Starts a process if there is none, and sometimes in place of one.
#[derive(Serialize, Deserialize)]
struct Place;

impl Message for Place {
    type Reply = ();
}

#[derive(Serialize, Deserialize)]
struct Pay;

impl Message for Pay {
    /// The process that runs, if any, and the only outcome that its wait can have.
    type Reply = Result<Option<(usize, Option<Stamp>)>, ()>;
}

#[derive(Serialize, Deserialize)]
struct ReadOrder;

impl Message for ReadOrder {
    type Reply = (Order, bool);
}

fn stamp() -> Stamp {
    random().below(1 << 32) as Stamp
}

/// An attempt that reads the process of its successor has ended, so it can begin no step.
async fn process_of(job: &Job<Order>) -> Result<usize, BoxError> {
    let process = job.snapshot().await?.into_inner().process;
    Ok(process.ok_or("the order has no process")?)
}

impl Shop {
    pub(super) fn orders(&self, program: Program) -> Kind<Order> {
        let [placing, paying, running, failing] = [(); 4].map(|()| self.clone());
        let kind = Kind::<Order>::new(KIND)
            .on(move |order, Place| {
                placing.place(order);
                std::future::ready(())
            })
            .on(move |order, Pay| paying.clone().pay(order))
            .on_read(async |order: Snapshot<Order>, ReadOrder| {
                let has_job = order.has_job(JOB);
                (order.into_inner(), has_job)
            })
            .job(JOB, move |job| running.clone().fulfil(job))
            .on_job_failed(move |job, _| failing.clone().compensate(job));
        match program {
            Program::WithoutIndexes => kind,
            Program::WithOldTerms | Program::Current => kind.index(BY_PROCESS, Order::term),
        }
    }

    fn process<T>(&self, process: usize, access: impl FnOnce(&mut Process) -> T) -> T {
        self.observe(|seen| access(&mut seen.orders.processes[process]))
    }

    fn check_ended(&self, order: &Order) {
        self.expect("W4", order.is_finished(), || {
            format!("a job has ended without its last step or its failure's handler: {order:?}")
        });
    }

    fn place(&self, mut order: Entity<Order>) {
        let random = &mut random();
        if !order.has_job(JOB) {
            self.check_ended(&order);
        } else if random.chance(0.1) {
            self.reach("jobs with steps replaced");
            // A start alone would wait for a compensation (rule W14), which would then see the next process.
            order.cancel_job(JOB);
        } else {
            return;
        }
        let process = self.observe(|seen| {
            seen.orders.processes.push(Process::default());
            seen.orders.processes.len() - 1
        });
        *order = Order {
            process: Some(process),
            ..Order::default()
        };
        match random.below(4) as u32 {
            0 => order.start_job(JOB),
            attempts => order.start_job_with(JOB, RetryPolicy::default().attempts(attempts)),
        }
    }

    async fn pay(self, mut order: Entity<Order>) -> <Pay as Message>::Reply {
        let (payment, has_job) = (stamp(), order.has_job(JOB));
        let signal = order.signal_job(JOB, PAYMENT, &payment).await;
        let is_accepted = signal.map_err(drop)?.is_accepted();
        let Some(process) = order.process.filter(|_| has_job) else {
            self.expect("W2", !is_accepted, || "a signal has no job".to_owned());
            return Ok(None);
        };
        if is_accepted {
            let earlier = order.payment.replace(payment);
            self.expect("W2", earlier.is_none(), || {
                format!("process {process} accepts a second signal")
            });
            if !self.process(process, |process| process.has_begun_to_wait) {
                self.reach("signals before their wait");
            }
        } else if order.payment.is_none() {
            self.reach("signals that came too late");
        }
        Ok(Some((process, order.payment)))
    }

    fn check_payment(&self, process: usize, payment: Option<Stamp>) {
        let known = self.process(process, |process| *process.payment.get_or_insert(payment));
        self.expect("W2", known == payment, || {
            format!("the wait of process {process} has the outcomes {known:?} and {payment:?}")
        });
    }

    fn check_result(&self, process: usize, name: &'static str, result: StepResult) {
        self.expect("W5", result.0 == process, || {
            format!("process {process} gets the result of process {}", result.0)
        });
        let known = self.process(process, |process| {
            *process.results.entry(name).or_insert(result)
        });
        self.expect("W1", known == result, || {
            format!("the step {name} has the results {known:?} and {result:?}")
        });
    }

    fn check_id(&self, process: usize, name: &'static str, id: &str) {
        let earlier = self.process(process, |process| process.ids.insert(name, id.to_owned()));
        if let Some(earlier) = earlier {
            self.reach("steps that ran again before they had a result");
            self.expect("W1", earlier == id, || {
                format!("the step {name} of process {process} has the ids {earlier} and {id}")
            });
        }
        let step = (process, name);
        let other = self.observe(|seen| seen.orders.steps.insert(id.to_owned(), step));
        self.expect("W1", other.is_none_or(|other| other == step), || {
            format!("the steps {other:?} and {step:?} have the same id")
        });
    }

    async fn step(
        &self,
        job: &Job<Order>,
        process: usize,
        name: &'static str,
    ) -> Result<(), BoxError> {
        let (is_stored, has_failed) = self.process(process, |process| {
            (process.results.contains_key(name), process.has_failed)
        });
        let action = |id: String| async move {
            self.expect("W1", !is_stored, || {
                format!("the step {name} of process {process} runs although its result is durable")
            });
            self.expect("W4", !has_failed || name == "refund", || {
                format!("the step {name} of process {process} runs after it has failed for good")
            });
            self.check_id(process, name, &id);
            sleep(random().span(Duration::ZERO, LONGEST_STEP)).await;
            if name == "ship" && random().chance(0.15) {
                return Err(BoxError::from(GiveUp::new("on purpose")));
            }
            match self.fails(0.15) {
                true => Err("on purpose".into()),
                false => Ok((process, stamp())),
            }
        };
        self.check_result(process, name, job.step(name, action).await?);
        if is_stored {
            self.reach("steps skipped for their result");
        }
        Ok(())
    }

    async fn fulfil(self, job: Job<Order>) -> Result<(), BoxError> {
        let process = process_of(&job).await?;
        self.step(&job, process, "reserve").await?;
        if process.is_multiple_of(4) {
            job.sleep("pause", LONGEST_STEP).await?;
        }
        // Only a signal can end the wait of every third.
        let timeout = match process % 3 {
            0 => Duration::MAX,
            _ => random().span(Duration::ZERO, LONGEST_WAIT),
        };
        self.process(process, |process| process.has_begun_to_wait = true);
        let payment = job.wait_for::<Stamp>(PAYMENT, timeout).await?;
        self.check_payment(process, payment);
        let (step, situation) = match payment {
            Some(_) => ("ship", "waits ended by a signal"),
            None => ("release", "waits ended by a timeout"),
        };
        self.reach(situation);
        self.step(&job, process, step).await?;
        let close = job.update_once("close", |order| {
            self.expect("W1", !order.is_closed, || {
                format!("process {process} is closed twice")
            });
            self.expect("W2", order.payment == payment, || {
                format!("the wait of {order:?} has returned {payment:?}")
            });
            order.is_closed = true;
            Ok(())
        });
        close.await?;
        match self.fails(0.1) {
            true => Err("on purpose, after the last step".into()),
            false => Ok(()),
        }
    }

    async fn compensate(self, job: Job<Order>) -> Result<(), BoxError> {
        let process = process_of(&job).await?;
        let hold = job.result::<StepResult>("reserve").await?;
        // Only a step shows that this attempt had not ended when it read the above.
        self.step(&job, process, "refund").await?;
        let known = self.process(process, |process| {
            process.has_failed = true;
            process.results.get("reserve").copied()
        });
        self.expect("W4", known.is_none() || known == hold, || {
            format!("a failure's handler finds {hold:?} in place of {known:?}")
        });
        self.reach("jobs that failed for good");
        let report = job.update_once("report", |order| {
            self.expect("W4", !order.is_compensated, || {
                format!("process {process} is compensated twice")
            });
            order.is_compensated = true;
            Ok(())
        });
        report.await
    }

    pub(super) async fn place_order(&self, client: &EntityClient) {
        let key = random().below(ORDERS.into()) as u8;
        self.ask(client, key, Place).await;
    }

    pub(super) async fn pay_any_order(&self, client: &EntityClient) {
        let key = random().below(ORDERS.into()) as u8;
        self.pay_order(client, key).await;
    }

    async fn pay_order(&self, client: &EntityClient, key: u8) {
        if let Some(Ok(Some((process, payment)))) = self.ask(client, key, Pay).await {
            self.check_payment(process, payment);
        }
    }

    /// Pays all orders. Then their jobs end and leave nothing behind, and their index equals their states.
    pub(super) async fn check_orders(self, client: EntityClient) -> Result<(), Unmet> {
        let ends = (0..ORDERS).map(|key| self.check_order(&client, key));
        let mut rows = Vec::new();
        for (key, order) in (0..).zip(try_join_all(ends).await?) {
            rows.extend(order.term().map(|term| (term.into_bytes(), key)));
        }
        rows.sort();
        let found = all_pages(|| client.find(BY_PROCESS)).await?;
        let stored = (found.iter()).map(|found| (found.term.as_bytes().to_vec(), found.key[0]));
        require("X1", stored.eq(rows.clone()), || {
            format!("the index has {found:?}, and the orders have {rows:?}")
        })
    }

    async fn check_order(&self, client: &EntityClient, key: u8) -> Result<Order, Unmet> {
        let (order, has_job) = client.ask(vec![key], ReadOrder).await?;
        if has_job {
            if order.payment.is_none() {
                self.pay_order(client, key).await;
            }
            let jobs = client.jobs_of(KIND, vec![key]).await?;
            return Err(Unmet("W2", format!("a job does not end: {jobs:?}")));
        }
        self.check_ended(&order);
        let stored = client.get(KIND, vec![key]).await?.unwrap_or_default();
        let jobs = client.jobs_of(KIND, vec![key]).await?;
        // Its outcome and its unread signals stay (W9, W10).
        require(
            "W5",
            stored.maps.keys().all(|map| map == "funk jobs") && jobs.is_empty(),
            || format!("a job has left {:?} and {jobs:?}", stored.maps),
        )?;
        Ok(order)
    }
}
