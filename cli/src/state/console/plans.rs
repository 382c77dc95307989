//! Changes of many jobs: the console lists them, the operator confirms that list, and only those that have not moved on are changed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use futures_util::{StreamExt, TryStreamExt};
use serde_json::json;
use tokio::time::Instant;

use super::http::{Parameters, Rejection, Reply, respond};
use super::session::Session;
use crate::state::job_repairs::Repair;
use crate::state::job_selection::{Filter, Listed};
use crate::state::shards::Shards;

/// A further plan replaces the one that was used longest ago.
const MAX_PLANS: usize = 16;
const SHOWN_GROUPS: usize = 3;
const FILE_PREFIX: &str = "funk-console-jobs-";
/// A file outlives its console, which an operator may end in order to run the command.
const FILE_LIFETIME: Duration = Duration::from_secs(24 * 3_600);

/// The jobs that an operator has been asked about, as far as they are not yet changed.
pub(super) struct Plan {
    id: u32,
    repair: Repair,
    jobs: Vec<Listed>,
}

fn keep(session: &Session, plan: Plan) {
    let plans = &mut session.memory().plans;
    plans.insert(0, plan);
    plans.truncate(MAX_PLANS);
}

fn remove_old_files() -> io::Result<()> {
    for entry in fs::read_dir(std::env::temp_dir())?.flatten() {
        let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        let is_own = entry.file_name().to_string_lossy().starts_with(FILE_PREFIX);
        if is_own && age().is_some_and(|age| age > FILE_LIFETIME) {
            // It may be another user's.
            _ = fs::remove_file(entry.path());
        }
    }
    Ok(())
}

/// Writes the list for the command that the page shows. Only this user can read it.
fn write_file(plan: &Plan) -> io::Result<PathBuf> {
    remove_old_files()?;
    let path = std::env::temp_dir().join(format!("{FILE_PREFIX}{:08x}.jsonl", plan.id));
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = BufWriter::new(options.write(true).create_new(true).open(&path)?);
    for job in &plan.jobs {
        writeln!(file, "{}", crate::output::json(job))?;
    }
    file.flush()?;
    std::path::absolute(path)
}

/// Lists the jobs for a `repair` and a `filter`, as a dry run does. It changes nothing in the cluster.
pub(super) async fn plan(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    let (repair, filter): (Repair, Filter) =
        (parameters.json("repair")?, parameters.json("filter")?);
    let (entities, count) = session.connect().await?;
    let entities = &entities;
    repair.check(filter.state())?;
    let selected = filter.select(Shards { entities, count });
    let jobs: Vec<Listed> = selected.map_ok(|job| (&job).into()).try_collect().await?;
    repair.check_all(&jobs)?;
    let mut groups = BTreeMap::<_, usize>::new();
    for job in &jobs {
        *groups.entry(job.group()).or_default() += 1;
    }
    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|(_, count)| Reverse(*count));
    let further_groups = groups.drain(groups.len().min(SHOWN_GROUPS)..).count();
    let id = rand::random();
    let plan = Plan { id, repair, jobs };
    let file = write_file(&plan);
    let response = respond(&json!({
        "id": id,
        "count": plan.jobs.len(),
        "groups": groups,
        "further_groups": further_groups,
        "file": file.as_ref().ok().map(|path| path.to_string_lossy()),
        "file_error": file.as_ref().err().map(ToString::to_string),
    }));
    keep(&session, plan);
    Ok(response)
}

/// Changes the next `rate` jobs of the plan `id`, which takes a second. The page repeats this, so closing it stops the repair.
///
/// The response has the counts also after an `error`. The outcome of each job that has met one is `unknown`.
pub(super) async fn continue_plan(
    State(session): State<Arc<Session>>,
    parameters: Parameters,
) -> Reply {
    let (id, rate): (u32, NonZeroU32) = (parameters.parsed("id")?, parameters.parsed("rate")?);
    let (entities, _) = session.connect().await?;
    let plan = session
        .memory()
        .plans
        .extract_if(.., |plan| plan.id == id)
        .next();
    let gone = "the console no longer has this list of jobs; begin again";
    let mut plan = plan.ok_or_else(|| Rejection(StatusCode::CONFLICT, gone.to_owned()))?;
    let (begun, count) = (Instant::now(), plan.jobs.len().min(rate.get() as usize));
    let batch = Vec::from_iter(plan.jobs.drain(..count));
    let results: Vec<_> = plan
        .repair
        .apply_all(&entities, &batch, rate)
        .collect()
        .await;
    let count_of = |wanted| {
        results
            .iter()
            .filter(|result| result.as_ref().ok().copied() == wanted)
            .count()
    };
    let error = results.iter().find_map(|result| result.as_ref().err());
    let response = respond(&json!({
        "changed": count_of(Some(true)),
        "skipped": count_of(Some(false)),
        "unknown": count_of(None),
        "left": plan.jobs.len(),
        "error": error.map(ToString::to_string),
    }));
    if !plan.jobs.is_empty() && error.is_none() {
        tokio::time::sleep_until(begun + Duration::from_secs(1)).await;
        keep(&session, plan);
    }
    Ok(response)
}
