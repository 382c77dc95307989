//! Interprets a program in one attempt of its job.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use funk_cluster::node::runtime::Environment;
use funk_cluster::{BoxError, ChildRun, Entity, Error, GiveUp, Job, StepTimeout, StepTry};
use futures_util::future::{BoxFuture, join_all};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::bank::Credit;
use crate::helper::{HELP, Task};
use crate::program::{Action, Call, Method, Operation, Program};
use crate::world::{Flow, Node, ROWS, World};

const DELAY: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Declined {
    token: String,
    /// No stored copy has this.
    #[serde(skip)]
    is_original: bool,
}

impl fmt::Display for Declined {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.token)
    }
}

impl std::error::Error for Declined {}

/// An error, and the name of the operation that has returned it.
struct Raised {
    name: Option<String>,
    error: BoxError,
}

impl Raised {
    /// An error that no step has caused.
    fn own(error: impl Into<BoxError>) -> Self {
        Self {
            name: None,
            error: error.into(),
        }
    }

    fn is_catchable(&self) -> bool {
        self.name.is_some() && !self.error.is::<GiveUp>()
    }
}

/// The winner and its value. `None` is a timeout.
type Outcome = Option<(String, String)>;

fn describe(error: &BoxError) -> Value {
    let declined = error.downcast_ref::<Declined>();
    let text = match error.is::<StepTimeout>() {
        true => "timeout".to_owned(),
        false => error.to_string(),
    };
    let is_original = declined.is_some_and(|declined| declined.is_original);
    let class = [declined.is_some(), error.is::<io::Error>()];
    json!({ "error": text, "gives_up": error.is::<GiveUp>(), "is_original": is_original, "class": class })
}

pub(crate) struct Attempt<const KIND: u8> {
    job: Job<Flow<KIND>>,
    world: World,
    program: Arc<Program>,
    token: String,
    scope: String,
}

impl<const KIND: u8> Attempt<KIND> {
    pub(crate) async fn run(job: Job<Flow<KIND>>, reason: Option<String>) -> Result<(), BoxError> {
        let is_failure = reason.is_some();
        let node: Node = job.dependency();
        let mut attempt = Self {
            program: node.program(job.key()),
            token: node.world.new_token(),
            scope: String::new(),
            world: node.world,
            job,
        };
        let version = attempt.job.version();
        attempt.note(
            "start",
            json!({ "release": node.release, "version": version }),
        );
        if let Some(reason) = reason {
            attempt.note_begun_steps(reason).await?;
            if attempt.program.foreign {
                return Ok(());
            }
        }
        let name = if is_failure { "open-failure" } else { "open" };
        let open =
            |flow: &mut _| Ok(attempt.record(flow, "open", json!({ "is_failure": is_failure })));
        attempt.scope = attempt.job.update_once(name, open).await?;
        attempt.note("scope", json!({ "scope": attempt.scope }));

        let program = &*attempt.program;
        let block = if is_failure {
            &program.failed
        } else {
            &program.job
        };
        if let Err(Raised { name, error }) = attempt.block(block).await {
            attempt.note(
                "raise",
                json!({ "name": name, "gives_up": error.is::<GiveUp>() }),
            );
            return Err(error);
        }
        if is_failure && program.keeps {
            attempt.job.keep_steps().await?;
        }
        attempt.note("return", json!({}));
        Ok(())
    }

    fn note(&self, sort: &str, mut fields: Value) {
        fields["attempt"] = self.token.clone().into();
        self.world.note(self.job.key(), sort, fields);
    }

    /// Logs an event, appends it to the ledger, and returns that entry.
    fn record(&self, flow: &mut Entity<Flow<KIND>>, sort: &str, mut fields: Value) -> String {
        fields["attempt"] = self.token.clone().into();
        let entry = self.world.new_token();
        self.world.record(flow, sort, entry.clone(), fields);
        entry
    }

    async fn note_begun_steps(&self, reason: String) -> Result<(), BoxError> {
        let run: Option<String> = self.job.result("open").await?;
        let mut ids = json!({});
        for name in &self.program.steps {
            ids[name] = self.job.begun(name).await?.into();
        }
        self.note("begun", json!({ "reason": reason, "run": run, "ids": ids }));
        Ok(())
    }

    fn block<'a>(&'a self, operations: &'a [Operation]) -> BoxFuture<'a, Result<(), Raised>> {
        Box::pin(async move {
            for operation in operations {
                self.operate(operation).await?;
            }
            Ok(())
        })
    }

    async fn operate(&self, Operation { json, action }: &Operation) -> Result<(), Raised> {
        match action {
            Action::GiveUp => return Err(Raised::own(GiveUp::new("the program gives up"))),
            Action::Fail { name } => {
                if self.world.count_run(format!("{} {name}", self.scope)) == 0 {
                    return Err(Raised::own("the program fails"));
                }
            }
            Action::Branch { body, otherwise } => match self.read(json).await? % 2 {
                0 => self.block(body).await?,
                _ => self.block(otherwise).await?,
            },
            Action::While { rounds } => {
                while let Some(round) = rounds.get(self.read(json).await?) {
                    self.block(round).await?;
                }
            }
            Action::For { rounds } => {
                for round in rounds.iter().skip(self.read(json).await?) {
                    self.block(round).await?;
                }
            }
            Action::Effect { name, how } => self.effect(name, how, json).await?,
            Action::Rewrite { name, body, again } => {
                self.block(body).await?;
                self.effect(name, "add", json).await?;
                if let Some(again) = again {
                    self.block(again).await?;
                    self.effect(&format!("{name}-again"), "add", json).await?;
                }
            }
            Action::Catch {
                body,
                handler,
                raises,
            } => match self.block(body).await {
                Err(raised) if raised.is_catchable() => {
                    self.block(handler).await?;
                    if *raises {
                        return Err(raised);
                    }
                }
                result => result?,
            },
            Action::Parallel { branches } => {
                let branches = Vec::from_iter(branches.iter().map(|it| self.block(it)));
                for result in join_all(branches).await {
                    result?;
                }
            }
            Action::Call(call) => {
                if self.call(call, json).await?.is_none() {
                    self.block(&call.otherwise).await?;
                }
            }
        }
        Ok(())
    }

    /// The row of an operation's counter. `None` stands for the entity's value.
    fn row(&self, json: &Value) -> Option<String> {
        Some(format!("{} {}", self.scope, json["row"].as_str()?))
    }

    async fn read(&self, json: &Value) -> Result<usize, Raised> {
        let flow = self.job.snapshot().await.map_err(Raised::own)?;
        let count = match self.row(json) {
            Some(row) => ROWS.get(&flow, row).await.map_err(Raised::own)?,
            None => Some(flow.0),
        };
        let count = count.unwrap_or(0);
        let fields = json!({ "name": json["name"], "row": json["row"], "value": count });
        self.note("read", fields);
        Ok(count as usize)
    }

    /// Returns the previous count.
    async fn increment(&self, flow: &mut Entity<Flow<KIND>>, json: &Value) -> Result<u64, Error> {
        let Some(row) = self.row(json) else {
            return Ok(flow.increment());
        };
        let count = ROWS.get(flow, &row).await?.unwrap_or(0);
        ROWS.put(flow, row, &(count + 1));
        Ok(count)
    }

    async fn effect(&self, name: &str, how: &str, json: &Value) -> Result<(), Raised> {
        let mut fields = json!({ "operation": json });
        fields["operation"]["name"] = name.into();
        let (key, credit) = (self.job.key(), Credit(format!("{} {name}", self.scope)));
        if how == "call" {
            self.note("effect", fields);
            self.job.ask_ref(key, credit).await.map_err(Raised::own)?;
        } else {
            let change = |mut flow: Entity<Flow<KIND>>| async move {
                if how == "add" {
                    fields["count"] = self.increment(&mut flow, json).await?.into();
                }
                if how == "send" {
                    self.note("effect", fields);
                    flow.send(key, credit);
                } else {
                    self.record(&mut flow, "effect", fields);
                }
                Ok(())
            };
            self.job.update(change).await.map_err(Raised::own)?;
        }
        self.note("done", json!({ "name": name }));
        Ok(())
    }

    async fn call(&self, call: &Call, json: &Value) -> Result<Outcome, Raised> {
        self.note("call", json!({ "operation": json }));
        let result = self.perform(call).await;
        let mut fields = match &result {
            Ok(Some((winner, value))) => json!({ "winner": winner, "value": value }),
            Ok(None) => json!({}),
            Err(error) => describe(error),
        };
        fields["name"] = call.name.clone().into();
        self.note("outcome", fields);
        let name = Some(call.name.clone());
        result.map_err(|error| Raised { name, error })
    }

    async fn perform(&self, call: &Call) -> Result<Outcome, BoxError> {
        let (job, name) = (&self.job, &call.name);
        let value = match call.op {
            Method::Step => Some(self.step(call).await?),
            Method::Update => Some(
                job.update_once(name, |flow| self.update(call, flow))
                    .await?,
            ),
            Method::Restart => Some(job.update_once(name, |flow| Ok(self.restart(flow))).await?),
            Method::Child => match self.child(call).await {
                Err(error) if error.is::<GiveUp>() => Some("failed".to_owned()),
                result => Some(result?),
            },
            Method::Sleep => job.sleep(name, call.timeout()).await.map(|()| None)?,
            Method::Wait => job.wait_for(name, call.timeout()).await?,
            Method::Event => job.next_event(name, call.timeout()).await?,
            Method::Race => return self.race(call).await,
        };
        Ok(value.map(|value| (name.clone(), value)))
    }

    fn child(&self, child: &Call) -> ChildRun<'_, String> {
        let task = Task {
            scope: self.scope.clone(),
            name: child.name.clone(),
            pause: Some(child.timeout()).filter(|pause| *pause < Duration::MAX),
            end: child.end.clone(),
        };
        let run = (self.job).run(&child.name, HELP, self.job.key().clone(), &task);
        match child.deadline {
            Some(seconds) => run.timeout(Duration::from_secs_f64(seconds)),
            None => run,
        }
    }

    /// A plain step does not learn the number of its try.
    async fn step(&self, step: &Call) -> Result<String, BoxError> {
        let Some(options) = step.step_options() else {
            return self
                .job
                .step(&step.name, |id| self.act(step, id, None))
                .await;
        };
        let action = |own: StepTry| self.act(step, own.id, Some(own.number));
        self.job
            .step_with_options(&step.name, options, action)
            .await
    }

    async fn race(&self, call: &Call) -> Result<Outcome, BoxError> {
        let mut race = self.job.race(&call.name).timeout(call.timeout());
        for name in &call.signals {
            race = race.signal(name);
        }
        for name in &call.events {
            race = race.event(name);
        }
        for step in &call.steps {
            race = match step.step_options() {
                None => race.step(&step.name, move |id| self.act(step, id, None)),
                Some(options) => race.step_with_options(&step.name, options, move |own| {
                    self.act(step, own.id, Some(own.number))
                }),
            };
        }
        for child in &call.children {
            race = race.child(self.child(child));
        }
        let Some(winner) = race.await? else {
            return Ok(None);
        };
        let value = winner.value()?;
        Ok(Some((winner.name, value)))
    }

    fn restart(&self, flow: &mut Entity<Flow<KIND>>) -> String {
        if self.world.count_run(format!("{:?} restart", flow.key())) == 0 {
            self.record(flow, "restart", json!({}));
            flow.start_job_with(&self.program.variant, self.program.policy());
        }
        "done".to_owned()
    }

    /// Logs the beginning of a try. Returns its token, its effects, and how it ends.
    fn begin<'a>(
        &self,
        step: &'a Call,
        id: Option<String>,
        number: Option<u32>,
    ) -> (String, Vec<&'a str>, &'a str) {
        let token = self.world.new_token();
        tracing::debug!(token);
        self.note(
            "try",
            json!({ "name": step.name, "token": token, "id": id, "number": number }),
        );
        let run = self
            .world
            .count_run(format!("{} {}", self.scope, step.name));
        let mut effects = Vec::from_iter(step.tries[run.min(step.tries.len() - 1)].split(' '));
        let how = effects.pop().expect("a plan ends with its outcome");
        (token, effects, how)
    }

    fn write(&self, flow: &mut Entity<Flow<KIND>>, token: &str, effect: &str) {
        let mut fields = json!({ "token": token });
        if effect == "add" {
            fields["count"] = flow.increment().into();
        }
        self.record(flow, "write", fields);
    }

    fn end(&self, token: String, how: &str) -> Result<String, BoxError> {
        self.note("end", json!({ "token": token, "how": how }));
        match how {
            "return" => Ok(token),
            "give_up" => Err(GiveUp::new(token).into()),
            "time_out" => Err(io::Error::new(io::ErrorKind::TimedOut, token).into()),
            "cancel" => Err(io::Error::new(io::ErrorKind::Interrupted, token).into()),
            _ => Err(Box::new(Declined {
                token,
                is_original: true,
            })),
        }
    }

    fn update(&self, step: &Call, flow: &mut Entity<Flow<KIND>>) -> Result<String, BoxError> {
        let (token, effects, how) = self.begin(step, None, None);
        for effect in effects {
            self.write(flow, &token, effect);
        }
        self.end(token, how)
    }

    /// An action can change its entity only by an update, which commits at once (rule W13).
    async fn commit_write(&self, token: &str, effect: &str) -> Result<(), BoxError> {
        let change = |mut flow| {
            self.write(&mut flow, token, effect);
            self.note("commit", json!({ "token": token }));
            ready(Ok(()))
        };
        self.job.update(change).await?;
        self.note("committed", json!({ "token": token }));
        Ok(())
    }

    async fn act(&self, step: &Call, id: String, number: Option<u32>) -> Result<String, BoxError> {
        let (token, effects, how) = self.begin(step, Some(id), number);
        for effect in effects {
            match effect {
                "write" | "add" => {
                    if self.commit_write(&token, effect).await.is_err() {
                        return self.end(token, "throw");
                    }
                }
                "delay" => Environment::current().sleep(DELAY).await,
                "hold" => {
                    self.note("hold", json!({ "token": token }));
                    while !self.world.is_released(&token) {
                        Environment::current().sleep(POLL_INTERVAL).await;
                    }
                }
                _ => assert_eq!(effect, "commit", "there is no such effect"),
            }
        }
        let result = self.end(token, how);
        if how == "hang" {
            std::future::pending::<()>().await;
        }
        result
    }
}
