//! The children of jobs. Each has the key of its parent's entity.

use std::time::Duration;

use funk_cluster::{BoxError, GiveUp, Job, JobFunction, Kind};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::world::Node;

pub(crate) const HELP: JobFunction<Task, String> = JobFunction::new("helper", "help");

#[derive(Serialize, Deserialize)]
pub(crate) struct Task {
    pub(crate) scope: String,
    pub(crate) name: String,
    pub(crate) pause: Option<Duration>,
    pub(crate) end: Option<String>,
}

async fn help(job: Job<()>, task: Task) -> Result<String, BoxError> {
    let Node { world, .. } = job.dependency();
    let new_token = async |_| Ok::<_, BoxError>(world.new_token());
    let token = job.step("token", new_token).await?;
    let fields = json!({ "scope": task.scope, "name": task.name, "token": token });
    world.note(job.key(), "child", fields);
    if let Some(pause) = task.pause {
        job.sleep("pause", pause).await?;
    }
    match task.end.as_deref() {
        Some(end @ ("give_up" | "keep")) => return Err(GiveUp::new(end).into()),
        Some("hang") => _ = job.wait_for::<()>("nothing", Duration::MAX).await?,
        _ => {}
    }
    Ok(token)
}

async fn undo(job: Job<()>, reason: String) -> Result<(), BoxError> {
    if reason == "keep" {
        return Ok(job.keep_steps().await?);
    }
    let Node { world, .. } = job.dependency();
    let token: Option<String> = job.result("token").await?;
    world.note(job.key(), "undone", json!({ "token": token }));
    Ok(())
}

pub(crate) fn kind() -> Kind<()> {
    Kind::new("helper").function(HELP, help).on_job_failed(undo)
}
