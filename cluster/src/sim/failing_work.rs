//! The check after each test: no timer, message, job or index may still fail once the faults have ended.

use std::collections::BTreeMap;
use std::time::Duration;

use funk::ShardId;
use funk::internal::lock;
use funk_state::{Error, Exported, IndexState};
use futures_util::TryStreamExt;
use futures_util::future::{try_join_all, try_join3};

use super::TestCluster;

/// Work that fails so many more times is taken to fail for ever. A mock that fails every other call does that once in a million.
const MAX_RETRIES: u32 = 20;
/// How long work may run after the test. A job that outlasts this gets only a warning, because some are meant to.
const MAX_WAIT: Duration = Duration::from_secs(15);
/// How often a build of an index is looked at, and how long it may take.
const INDEX_POLL_INTERVAL: Duration = Duration::from_millis(250);
const INDEX_POLLS: u32 = 60;

struct Failing {
    /// `timer`, `message` or `job`.
    work: &'static str,
    /// Its name and its entity.
    subject: String,
    failures: u32,
    retry_ms: u64,
    error: Option<String>,
}

/// Returns the reason why the run fails. Work whose description contains one of the `allowed` texts may fail.
pub(super) async fn check(cluster: &TestCluster, allowed: &[String]) -> Result<(), String> {
    let is_allowed = |text: &str| allowed.iter().any(|allowed| text.contains(allowed));
    let mut found = find_in_retries(cluster, &is_allowed).await;
    if matches!(found, Ok(None)) {
        found = find_unread_signals(cluster, &is_allowed).await;
    }
    if matches!(found, Ok(None)) {
        found = find_in_indexes(cluster, &is_allowed).await;
    }
    let (work, text) = match found {
        Ok(None) => return Ok(()),
        Ok(Some(found)) => found,
        Err(error) if is_allowed(&error.to_string()) => return Ok(()),
        Err(error) => ("store", error.to_string()),
    };
    Err(format!(
        "the program's {work} still fails after the faults have ended\n{text}\nIf the test expects this, pass a part of that line to `Check::allow_failures`"
    ))
}

type Found = Result<Option<(&'static str, String)>, Error>;

/// Skips from retry to retry, until nothing fails or something has failed too often.
async fn find_in_retries(cluster: &TestCluster, is_allowed: &dyn Fn(&str) -> bool) -> Found {
    let mut first_counts = BTreeMap::new();
    for _ in 0..3 * MAX_RETRIES {
        cluster.await_due(MAX_WAIT).await;
        let mut last_retry_ms = None;
        for Failing {
            work,
            subject,
            failures,
            retry_ms,
            error,
        } in list(cluster).await?
        {
            let error = error.as_deref().unwrap_or("no reason is known");
            let text = format!("{work} {subject} has failed {failures} times: {error}");
            if is_allowed(&text) {
                continue;
            }
            if failures >= *first_counts.entry((work, subject)).or_insert(failures) + MAX_RETRIES {
                return Ok(Some((work, text)));
            }
            last_retry_ms = last_retry_ms.max(Some(retry_ms));
        }
        let Some(retry_ms) = last_retry_ms else { break };
        cluster.jump_to(Duration::from_millis(retry_ms)).await;
    }
    Ok(None)
}

async fn list(cluster: &TestCluster) -> Result<Vec<Failing>, Error> {
    let (client, shards) = (cluster.client(), lock(&cluster.control).shards);
    let of_shard = |shard| {
        try_join3(
            client.failing_timers(shard),
            client.failing_messages(shard),
            client.jobs(shard),
        )
    };
    let mut failing = Vec::new();
    let mut add = |work, name: &str, entity: Exported, failures, retry_ms, error| {
        let key = entity.key.or(entity.key_hex).unwrap_or_default();
        let subject = format!("{name} of {} {key:?}", entity.kind);
        failing.push(Failing {
            work,
            subject,
            failures,
            retry_ms,
            error,
        });
    };
    for (timers, messages, jobs) in try_join_all((0..shards).map(ShardId).map(of_shard)).await? {
        for it in timers {
            add(
                "timer",
                &it.timer,
                it.entity,
                it.failures,
                it.retry_ms,
                it.last_error,
            );
        }
        for it in messages {
            let name = it.message.message.unwrap_or_default();
            add(
                "message",
                &name,
                it.entity,
                it.failures,
                it.retry_ms,
                Some(it.last_error),
            );
        }
        for it in jobs.into_iter().filter(|job| job.failures > 0) {
            add(
                "job",
                &it.job,
                it.entity,
                it.failures,
                it.due_ms,
                it.last_error,
            );
        }
    }
    Ok(failing)
}

/// Finds a job of a strict kind that has ended with signals that nobody has taken (rule W15).
async fn find_unread_signals(cluster: &TestCluster, is_allowed: &dyn Fn(&str) -> bool) -> Found {
    let client = cluster.client();
    let unread: Vec<_> = client.unread_signals(None, None).try_collect().await?;
    let mut texts = unread.into_iter().filter(|it| it.reported).map(|it| {
        let key = it.entity.key.or(it.entity.key_hex).unwrap_or_default();
        format!(
            "job {} of {} {key:?} has ended with unread signals; take them with `Kind::on_unread`",
            it.job, it.entity.kind
        )
    });
    Ok(texts
        .find(|text| !is_allowed(text))
        .map(|text| ("job", text)))
}

/// Finds an index that leaves an entity out, or that does not become ready.
async fn find_in_indexes(cluster: &TestCluster, is_allowed: &dyn Fn(&str) -> bool) -> Found {
    let mut found = None;
    for _ in 0..INDEX_POLLS {
        let indexes = cluster.client().indexes().await?.into_iter();
        let incomplete =
            indexes.filter(|index| index.state != IndexState::Ready || index.last_error.is_some());
        let mut texts = incomplete.map(|index| {
            let (name, error) = (
                index.name.as_deref().unwrap_or("of keys"),
                index.last_error.as_deref(),
            );
            format!(
                "index {name} of {}: {}",
                index.kind,
                error.unwrap_or("it is not ready")
            )
        });
        found = texts.find(|text| !is_allowed(text));
        if found.is_none() {
            break;
        }
        cluster.sleep(INDEX_POLL_INTERVAL).await;
    }
    Ok(found.map(|text| ("index", text)))
}
