//! The processor time of the first `cargo run --release`, and the size of the program.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use tokio::process::Command;

use crate::Failure;
use crate::compare::{Bench, Table};
use crate::folder::Folder;
use crate::processes::cargo;

/// Runs rustc for a crate of the workspace, and appends its processor time to a file beside this script.
const WRAPPER: &str = r#"#!/usr/bin/env bash
exec {errors}>&2
TIMEFORMAT="${CARGO_PKG_NAME:-rustc} %U %S"
{ time "$@" $EXTRA_FLAGS 2>&"$errors"; } 2>>"${0%/*}/times"
"#;
/// The unit of times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

/// The processor time of all child processes that have ended.
fn seconds_of_children() -> Result<f64, Failure> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    let (_, fields) = stat.rsplit_once(')').ok_or("malformed /proc/self/stat")?;
    let ticks = fields.split_whitespace().skip(13).take(2);
    Ok(ticks.map(str::parse::<f64>).sum::<Result<f64, _>>()? / TICKS_PER_SECOND)
}

fn release_build(target: &Path) -> Command {
    let mut build = cargo();
    build
        .args(["build", "--release", "--locked", "--package", "funk-cli"])
        .env("CARGO_TARGET_DIR", target);
    build
}

async fn succeed(build: &mut Command) -> Result<(), Failure> {
    match build.status().await?.success() {
        true => Ok(()),
        false => Err("the program cannot be built".into()),
    }
}

/// Builds the program in `target`, with further flags for funk's own crates. Returns the seconds of the core and of the others.
async fn build(target: &Path, name: &str, flags: &str) -> Result<(f64, f64), Failure> {
    // With another wrapper cargo builds these crates again, and keeps the dependencies.
    let folder = target.join(name);
    let wrapper = folder.join("wrapper");
    fs::create_dir(&folder)?;
    fs::write(&wrapper, WRAPPER)?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
    let mut build = release_build(target);
    build
        .env("RUSTC_WORKSPACE_WRAPPER", wrapper)
        .env("EXTRA_FLAGS", flags)
        .env("LC_ALL", "C");
    succeed(&mut build).await?;
    let (mut core, mut others) = (0.0, 0.0);
    for line in fs::read_to_string(folder.join("times"))?.lines() {
        let (name, times) = line.split_once(' ').ok_or("malformed times")?;
        let seconds: Result<f64, _> = times.split(' ').map(str::parse::<f64>).sum();
        *(if name == "funk" {
            &mut core
        } else {
            &mut others
        }) += seconds?;
    }
    Ok((core, others))
}

/// The seconds of a first build with the lowest level of optimisation.
async fn least_optimised() -> Result<f64, Failure> {
    let (folder, before) = (Folder::new("least")?, seconds_of_children()?);
    succeed(release_build(folder.path()).env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "1")).await?;
    Ok(seconds_of_children()? - before)
}

pub(crate) async fn run(bench: &mut Bench) -> Result<(), Failure> {
    if bench.is_quick() || !bench.wants("first build") {
        return Ok(());
    }
    let folder = Folder::new("build")?;
    let before = seconds_of_children()?;
    let (core, others) = build(folder.path(), "optimised", "").await?;
    let total = seconds_of_children()? - before;
    let dependencies = total - core - others;
    let bytes = fs::metadata(folder.path().join("release/funk"))?.len();
    let unoptimised = build(folder.path(), "unoptimised", "-C opt-level=0").await?;
    let unoptimised = dependencies + unoptimised.0 + unoptimised.1;
    let least = least_optimised().await?;
    let minutes = [total, dependencies, core, others, least, unoptimised];
    let mut row = minutes
        .map(|seconds| format!("{:.1} min", seconds / 60.0))
        .to_vec();
    row.push(format!("{:.1} MB", bytes as f64 / 1e6));
    bench.table(Table {
        title: "The first build",
        about: "\
Processor time of `cargo build --release` in an empty build folder, and the size of the program. Openraft is generic, so most \
of it is compiled as part of the core. *Least optimised* is the floor for a release build: the same with `opt-level = 1` instead of 3. *Unoptimised* keeps the \
dependencies as they are, and does not optimise funk's own crates at all.",
        head: &["all", "dependencies", "the core", "funk's other crates", "least optimised", "unoptimised", "the program"],
        rows: vec![row],
    });
    Ok(())
}
