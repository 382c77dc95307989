//! Writes measurements into the manual. Each replaces the section of its title, and the rest of the page stays.

use std::fs;
use std::process::Command;

use crate::Failure;
use crate::compare::{Bench, Group, Section, Table};
use crate::processes::profile;

const DOCS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs");
/// A section stays on the page that has its heading. A new one goes to the last page.
const PAGES: [&str; 2] = ["operating/benchmarks.md", "internals/measurements.md"];

/// Writes the sections that the run has measured completely. A quick run prints the pages instead.
///
/// A run that `is_whole` names its machine once, and any other below each section.
pub(crate) fn write(bench: &Bench, is_whole: bool) -> Result<(), Failure> {
    let paths = PAGES.map(|page| format!("{DOCS}/{page}"));
    let mut pages = (paths.iter().map(fs::read_to_string)).collect::<Result<Vec<_>, _>>()?;
    let version = env!("CARGO_PKG_VERSION");
    let origin = format!(
        "\nVersion {version}, profile `{}`, on {}.\n",
        profile()?,
        machine()
    );
    if is_whole {
        replace(&mut pages, "The machine", &origin);
    }
    let footer = if is_whole { "" } else { &origin };
    for section in bench.sections() {
        match section {
            Section::Group(group) if group.is_partial || group.rows.is_empty() => {}
            Section::Group(group) => replace(
                &mut pages,
                group.title,
                &(markdown(&comparisons(group)) + footer),
            ),
            Section::Table(table) => replace(&mut pages, table.title, &(markdown(table) + footer)),
        }
    }
    for (path, page) in paths.iter().zip(pages) {
        match bench.is_quick() {
            true => print!("\n{page}"),
            false => fs::write(path, page)?,
        }
    }
    Ok(())
}

/// Replaces a section, or appends it.
fn replace(pages: &mut [String], title: &str, body: &str) {
    let heading = format!("\n## {title}\n");
    let found = pages.iter().position(|page| page.contains(&heading));
    let page = &mut pages[found.unwrap_or(PAGES.len() - 1)];
    let start = page.find(&heading).unwrap_or(page.len());
    let mut headings = page.match_indices("\n## ").map(|(at, _)| at);
    let end = headings.find(|&at| at > start).unwrap_or(page.len());
    page.replace_range(start..end, &(heading + body));
}

fn markdown(table: &Table) -> String {
    let mut text = String::new();
    if !table.about.is_empty() {
        text += &format!("\n{}\n", table.about);
    }
    text += &format!("\n| {} |\n", table.head.join(" | "));
    text += &format!("|{}\n", " --- |".repeat(table.head.len()));
    for row in &table.rows {
        text += &format!("| {} |\n", row.join(" | "));
    }
    text
}

fn comparisons(group: &Group) -> Table {
    let rows = group.rows.iter().map(|row| {
        let [ours, theirs, ratio] = row.figures(group.is_rate);
        vec![
            row.what.clone(),
            ours,
            format!("{}: {theirs}", row.rival),
            ratio,
        ]
    });
    Table {
        title: group.title,
        about: "",
        head: &["what", "funk", "rival", "times as fast"],
        rows: rows.collect(),
    }
}

fn machine() -> String {
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let mut lines = cpus.lines();
    let model = lines.find_map(|line| Some(line.strip_prefix("model name")?.split_once(": ")?.1));
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let rust = Command::new("rustc").arg("--version").output();
    let rust = rust.map_or(String::new(), |said| {
        String::from_utf8_lossy(&said.stdout).trim().to_owned()
    });
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    format!(
        "{cores} cores of {}, Linux {}, {rust}",
        model.unwrap_or("an unknown processor"),
        kernel.trim()
    )
}
