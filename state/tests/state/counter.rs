//! The entity that most tests use.

use std::time::Duration;

use funk::runtime::Environment;
use funk::typed::Message;
use funk_state::{BoxError, Entity, ErrorKind, Kind};
use serde::{Deserialize, Serialize};

#[derive(Default, Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Counter {
    pub(crate) value: u64,
    /// The timers that have fired, in order.
    pub(crate) fired: Vec<String>,
    pub(crate) padding: String,
    pub(crate) ratio: f64,
}

/// Steps that one handler takes in order. The reply is the state afterwards, or why a step failed.
#[derive(Serialize, Deserialize)]
pub(crate) struct Run(pub(crate) Vec<Step>);

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Step {
    Add,
    Sleep(u64),
    Pad(usize),
    Ratio(f64),
    Set(String, u64),
    Cancel(String),
    Delete,
    Fail,
    Panic,
    /// Moves the entity into a task that outlives the handler.
    Leak,
    Ask(String, Vec<Step>),
    Keep,
}

impl Message for Run {
    type Reply = Result<Counter, Option<ErrorKind>>;
}

pub(crate) fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

pub(crate) async fn sleep(millis: u64) {
    Environment::current().sleep(ms(millis)).await;
}

async fn run(mut counter: Entity<Counter>, Run(steps): Run) -> Result<Counter, Option<ErrorKind>> {
    for step in steps {
        match step {
            Step::Add => counter.value += 1,
            Step::Sleep(millis) => sleep(millis).await,
            Step::Pad(bytes) => counter.padding = "x".repeat(bytes),
            Step::Ratio(ratio) => counter.ratio = ratio,
            Step::Set(name, millis) => counter.set_timer(&name, ms(millis)),
            Step::Cancel(name) => assert!(counter.cancel_timer(&name)),
            Step::Delete => counter.delete(),
            Step::Keep => counter.keep_changes(),
            Step::Fail => return Err(None),
            Step::Panic => panic!("as the test asked"),
            Step::Leak => {
                Environment::current().spawn(async move {
                    sleep(60_000).await;
                    drop(counter);
                });
                return Ok(Counter::default());
            }
            Step::Ask(key, steps) => drop(
                counter
                    .ask(key, Run(steps))
                    .await
                    .map_err(|error| Some(error.kind()))??,
            ),
        }
    }
    Ok(counter.clone())
}

/// A timer called `until N` fails, after changing the state, while the counter is below N. `kept N` keeps its changes, and fails
/// until N timers have fired. `sleep N` takes N ms, and `again N` also sets itself for a past time.
async fn fire(mut counter: Entity<Counter>, name: String) -> Result<(), BoxError> {
    counter.fired.push(name.clone());
    match name.split_once(' ') {
        Some(("until", bound)) if counter.value < bound.parse()? => return Err("not yet".into()),
        Some(("kept", bound)) if counter.fired.len() < bound.parse()? => {
            counter.keep_changes();
            return Err("not yet".into());
        }
        Some(("sleep", millis)) => sleep(millis.parse()?).await,
        Some(("again", millis)) => {
            sleep(millis.parse()?).await;
            counter.set_timer_at(&name, std::time::UNIX_EPOCH);
        }
        _ => {}
    }
    Ok(())
}

pub(crate) fn kind() -> Kind<Counter> {
    Kind::new("counter").on(run).on_timer(fire)
}
