//! The processor time of the first `cargo run --release`, and the size of the program.

use std::fs;

use crate::Failure;
use crate::compare::{Bench, Table};
use crate::folder::Folder;
use crate::processes::cargo;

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
    let before = seconds_of_children()?;
    let mut build = cargo();
    build
        .args(["build", "--release", "--locked", "--package", "funk-cli"])
        .env("CARGO_TARGET_DIR", folder.path());
    if !build.status().await?.success() {
        return Err("the program cannot be built".into());
    }
    let minutes = (seconds_of_children()? - before) / 60.0;
    let megabytes = fs::metadata(folder.path().join("release/funk"))?.len() as f64 / 1e6;
    bench.table(Table {
        title: "The first build",
        about: "`cargo build --release` in an empty build folder.",
        head: &["processor time", "the program"],
        rows: vec![vec![
            format!("{minutes:.1} min"),
            format!("{megabytes:.1} MB"),
        ]],
    });
    Ok(())
}
