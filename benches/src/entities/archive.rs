//! What the feed and an archiver cost the writers. `.ci/tool programs.archive_speed` measures restores.

use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use funk_state::internal::archive::{Archive, Event, Folder, Options};
use tokio::sync::watch;

use super::nodes::{Count, Nodes};
use super::{IN_FLIGHT, KEYS, start_postgres, turn};
use crate::Failure;
use crate::compare::Bench;

/// The time per increment. It includes the archiver's last segment, so that none of its work falls into the rival's turn.
async fn archived(
    nodes: &std::sync::Arc<Nodes>,
    folder: &Path,
    duration: Duration,
) -> Result<Duration, Failure> {
    let (archive, options) = (Archive::new(Folder::new(folder)), Options::default());
    let (has_base, mut measured) = (watch::Sender::new(false), None);
    let report = |event| has_base.send_modify(|has| *has |= matches!(event, Event::Base { .. }));
    let load = async {
        _ = has_base.subscribe().wait_for(|has| *has).await;
        let (increment, begun) = (nodes.operation(|| Count::Increment), Instant::now());
        let each = turn(&increment, IN_FLIGHT, KEYS, duration).await;
        measured = Some((each, begun, SystemTime::UNIX_EPOCH.elapsed()));
    };
    archive
        .run(&nodes.clients[0], &options, report, load)
        .await?;
    let (each, begun, ended) = measured.ok_or("the load has not run")?;
    let each = each?.mul_f64(begun.elapsed().div_duration_f64(duration));
    // Fails if the archiver has not kept up.
    archive.find(Some(ended?.as_millis() as u64)).await?;
    std::fs::remove_dir_all(folder)?;
    Ok(each)
}

pub(super) async fn run(bench: &mut Bench) -> Result<(), Failure> {
    let duration = Duration::from_secs(if bench.is_quick() { 1 } else { 6 });
    let (one, other) = (start_postgres()?, start_postgres()?);
    for (name, stores) in [
        ("the log", ["log", "log"]),
        ("PostgreSQL", [&one.url(), &other.url()]),
    ] {
        let (dir, folder) = (one.dir.join(name), one.dir.join("archive"));
        let with = Nodes::start_with(stores[0], &dir, |entities| entities.feed(64 << 20)).await?;
        let without = Nodes::start(stores[1], &other.dir.join(name)).await?;
        let increment = without.operation(|| Count::Increment);
        let ours = async || archived(&with, &folder, duration).await;
        let theirs = async || turn(&increment, IN_FLIGHT, KEYS, duration).await;
        let what = format!("increments in {name}, with the feed and an archiver");
        bench.compare(what, 5, ours, "without both", theirs).await?;
        with.stop().await;
        without.stop().await;
    }
    Ok(())
}
