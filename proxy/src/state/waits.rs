//! What the program can wait for beside its transaction: the commit of its response, and the end of a job.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use funk::internal::lock;
use funk::runtime::Environment;
use funk_state::EntityClient;
use funk_state::internal::blob::job_outcome;
use tokio::sync::oneshot;

use super::fault::Fault;
use super::query::{Query, duration, name};
use super::reply::{Reply, outcome_json};

/// How long the outcome of a commit is kept for the program.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_WAIT: Duration = Duration::from_secs(20);
const MAX_WAIT: Duration = Duration::from_secs(60);

/// Asks for an outcome. The inner channel closes unless the commit is durable.
type Inquiry = oneshot::Sender<oneshot::Sender<()>>;

/// The commits that the program has asked about with `PUT URL/outcome`, by the token of their URL, which they outlive.
#[derive(Default)]
pub(super) struct Outcomes(Mutex<BTreeMap<u128, Inquiry>>);

impl Outcomes {
    fn inquiries(&self) -> MutexGuard<'_, BTreeMap<u128, Inquiry>> {
        lock(&self.0)
    }

    /// Send on the result once the commit is durable, and drop it otherwise.
    pub(super) fn keep(self: &Arc<Self>, token: u128) -> oneshot::Sender<()> {
        let ((durable, committed), (inquiry, asked)) = (oneshot::channel(), oneshot::channel());
        self.inquiries().insert(token, inquiry);
        let outcomes = self.clone();
        Environment::current().spawn(async move {
            let is_durable = committed.await.is_ok();
            match Environment::current().timeout(OUTCOME_TIMEOUT, asked).await {
                Some(Ok(reply)) if is_durable => _ = reply.send(()),
                Some(_) => {}
                None => drop(outcomes.inquiries().remove(&token)),
            }
        });
        durable
    }

    pub(super) async fn wait(&self, token: u128) -> Result<Reply, Fault> {
        let (reply, replied) = oneshot::channel();
        let inquiry = self.inquiries().remove(&token);
        drop(inquiry.ok_or_else(Fault::no_outcome)?.send(reply));
        let replied = replied.await.map_err(|_| Fault::no_outcome());
        replied.map(|()| Reply::Done)
    }
}

pub(super) fn timeout(query: &mut Query<'_>) -> Result<Duration, Fault> {
    let timeout = query.raw("timeout").map_or(Some(DEFAULT_WAIT), duration);
    timeout
        .filter(|timeout| *timeout <= MAX_WAIT)
        .ok_or_else(|| Fault::invalid("`timeout` must be at most 60 seconds"))
}

/// `GET URL/result`: the outcome of any entity's job, as soon as it has ended.
pub(super) async fn job_result(client: &EntityClient, query: &str) -> Result<Reply, Fault> {
    let mut query = Query::new(query)?;
    let kind = query.kind()?;
    let key = query.key()?.into();
    let job = name(&String::from_utf8_lossy(
        &query.bytes("job").unwrap_or_default(),
    ))?;
    let timeout = timeout(&mut query)?;
    query.end()?;
    let outcome = job_outcome(client, kind.as_str(), key, &job, timeout).await?;
    Ok(Reply::Json(outcome_json(outcome).to_string()))
}
