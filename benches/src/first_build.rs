//! The processor time that the README's two commands take to compile.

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
    let mut rows = Vec::new();
    for (command, arguments) in [
        ("`cargo run -- demo`", &["build", "--bin", "funk"][..]),
        ("then `cargo test`", &["test", "--no-run"]),
    ] {
        let before = seconds_of_children()?;
        let mut build = cargo();
        build
            .args(arguments)
            .arg("--locked")
            .env("CARGO_INCREMENTAL", "0")
            .env("CARGO_TARGET_DIR", folder.path());
        if !build.status().await?.success() {
            return Err(format!("`cargo {}` failed", arguments.join(" ")).into());
        }
        let minutes = (seconds_of_children()? - before) / 60.0;
        rows.push(vec![command.to_owned(), format!("{minutes:.1} min")]);
    }
    bench.table(Table {
        title: "The first build",
        about: "Compiling for the README's commands, in an empty build folder and with `CARGO_INCREMENTAL=0`.",
        head: &["command", "processor time"],
        rows,
    });
    Ok(())
}
