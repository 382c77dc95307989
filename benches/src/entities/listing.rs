//! `funk state list` of a million entities, beside their backup.

use std::fmt::Write;
use std::time::Instant;

use tokio::process::Command;

use super::proxies::Servers;
use crate::Failure;
use crate::compare::Bench;
use crate::folder::Folder;
use crate::processes::{free_addresses, program};
use crate::sidecar::nginx;

const TURNS: usize = 3;

pub(crate) async fn run_listing(bench: &mut Bench) -> Result<(), Failure> {
    bench.group("Listing entities");
    let (count, name) = if bench.is_quick() {
        (1_000, "1,000")
    } else {
        (1_000_000, "a million")
    };
    let (folder, app) = (Folder::new("listing")?, free_addresses(1)[0]);
    let _program = nginx(&folder, app, app, "return 204;").await?;
    let proxies = Servers::proxies(bench, &folder, &[app; 3], "url").await?;
    let (funk, node) = (program(bench).await?, proxies.addrs[0].to_string());
    let state = async |words: &[&str]| -> Result<_, Failure> {
        let (mut command, begun) = (Command::new(&funk), Instant::now());
        command
            .current_dir(folder.path())
            .arg("state")
            .args(words)
            .args(["--connect", &node]);
        let output = command.kill_on_drop(true).output().await?;
        match output.status.success() {
            true => Ok((begun.elapsed(), String::from_utf8(output.stdout)?)),
            false => Err(String::from_utf8_lossy(&output.stderr).into()),
        }
    };
    let mut lines = String::new();
    for key in 0..count {
        writeln!(
            lines,
            r#"{{"kind":"proxy","key":"{key}","text":"{key:0100}"}}"#
        )?;
    }
    std::fs::write(folder.path().join("lines"), lines)?;
    state(&["import", "lines"]).await?;
    let ours = async || match state(&["list"]).await? {
        (time, keys) if keys.lines().count() == count => Ok(time),
        _ => Err("the listing has a wrong number of keys".into()),
    };
    let theirs = async || match state(&["backup", "backup"]).await? {
        (time, summary) if summary.contains(&format!(" {count} entities")) => Ok(time),
        (_, summary) => Err(summary.into()),
    };
    let what = format!("`funk state list` of {name} entities of 100 bytes in the log");
    bench
        .compare(what, TURNS, ours, "their backup", theirs)
        .await
}
