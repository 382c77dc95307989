//! The processor time of the first `cargo run --release`, and the size of the program.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::Failure;
use crate::compare::{Bench, Table};
use crate::folder::Folder;
use crate::processes::cargo;

/// Runs rustc for a crate of the workspace, and appends its processor time to a file beside this script.
const WRAPPER: &str = r#"#!/usr/bin/env bash
exec {errors}>&2
TIMEFORMAT="${CARGO_PKG_NAME:-rustc} %U %S"
{ time "$@" 2>&"$errors"; } 2>>"${0%/*}/times"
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

pub(crate) async fn run(bench: &mut Bench) -> Result<(), Failure> {
    if bench.is_quick() || !bench.wants("first build") {
        return Ok(());
    }
    let folder = Folder::new("build")?;
    let wrapper = folder.path().join("wrapper");
    fs::write(&wrapper, WRAPPER)?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
    let mut build = cargo();
    build
        .args(["build", "--release", "--locked", "--package", "funk-cli"])
        .env("CARGO_TARGET_DIR", folder.path())
        .env("RUSTC_WORKSPACE_WRAPPER", wrapper)
        .env("LC_ALL", "C");
    let before = seconds_of_children()?;
    if !build.status().await?.success() {
        return Err("the program cannot be built".into());
    }
    let total = seconds_of_children()? - before;

    let (mut core, mut others) = (0.0, 0.0);
    for line in fs::read_to_string(folder.path().join("times"))?.lines() {
        let (name, times) = line.split_once(' ').ok_or("malformed times")?;
        let seconds: Result<f64, _> = times.split(' ').map(str::parse::<f64>).sum();
        *(if name == "funk" {
            &mut core
        } else {
            &mut others
        }) += seconds?;
    }
    let bytes = fs::metadata(folder.path().join("release/funk"))?.len();
    let minutes = [total, total - core - others, core, others];
    let mut row = minutes
        .map(|seconds| format!("{:.1} min", seconds / 60.0))
        .to_vec();
    row.push(format!("{:.1} MB", bytes as f64 / 1e6));
    bench.table(Table {
        title: "The first build",
        about: "\
Processor time of `cargo build --release` in an empty build folder, and the size of the program. The dependencies are the floor. \
Openraft is generic, so most of it is compiled as part of the core.",
        head: &["all", "dependencies", "the core", "funk's other crates", "the program"],
        rows: vec![row],
    });
    Ok(())
}
