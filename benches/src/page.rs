//! `docs/benchmarks.md`, and its picture.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::compare::{Group, Row, Section, Table};
use crate::{Failure, load};

const DOCS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs");

const ABOUT: &str = "\
# Benchmarks

This page compares funk with its rivals, and with the least that the same work can cost. [Scale](scale.md) explains what limits these
figures, and what they mean for larger clusters.

## Method

`cargo run --profile dist -p funk-benches` measures everything and writes this page. That profile is `release` with link-time
optimisation, for the library and for its rivals and floors in Rust. Processes of the program `funk` are those of the image, built
[with profile-guided optimisation](production.md#the-fastest-program) as well. After the builds the run needs nginx, wrk, Python,
PostgreSQL, and an idle machine for about 45 minutes. `--only failover,idle` measures some parts, `--quick` only checks that everything
runs, and `--load 60` adds an hour of load.

Both sides of a comparison run on one machine in the same run, and take turns to go first. A time is the median of all turns. *Times as
fast* is the median of the turns' ratios: above 1, funk is faster. Times depend on the machine, ratios less so. Nothing is written to
a disk unless a row says so.

- Guards of *different nodes* are the floor for two threads: the same work, without any shared memory.
- *tonic over TLS* is gRPC with mutual TLS, as nodes use it. *QUIC alone* is quinn, which funk uses, with one stream for each call and
  nothing on top. *Tuned,* it also has funk's packet size, windows, congestion control and socket buffers.
- *A plain proxy* is hyper and axum with persistent connections. It does not encrypt, and it knows where the application is, whereas
  funk forwards over mutual TLS to a node that checks that it owns the shard. *A proxy that encrypts* also uses mutual TLS to reach the
  application.
- *The sidecar* is the program `funk`, under load from wrk. Behind it, and behind its rivals, is an nginx that responds with 100 bytes.
  Each nginx is one process with persistent connections, and does not encrypt. *Its plain build* is what `cargo install --profile dist`
  builds, without profile-guided optimisation.
- The sidecar has two pairs of floors, with the same server, client, added headers and threads. *Hyper alone* and *hyper and QUIC
  alone* only pass requests on. *Hyper and a guard* and *hyper and a call* add what strict ownership takes: timeouts, a pool of
  connections, and a guard here or a call that carries the request to the owner. None of them parses a key, checks a request or can
  retry it. They are floors for the plain build, but lack its [order of functions](scale.md#what-limits-the-speed).
- *A client's call* goes straight to the owner. *A call over one hop* is made on a node that does not own the shard.
- *Entries* of 100 bytes are proposed on the leader, and count once they are applied there. *Appends to a file* write as many entries at
  once as there are in flight, and flush them to the disk.
- *Entities* get 64 typed calls at a time, on three nodes with data directories. The *transactions* are `BEGIN`, `SELECT FOR UPDATE`,
  `UPDATE` and `COMMIT` with prepared statements, in a PostgreSQL with its default settings. *Reads by hand* are the floor: a `Keeper`
  that only locks the key and decodes its JSON. *On any node,* a third of the calls are local.
";

/// The current page, split before its last section, the hour of load, which is seldom measured with the rest.
fn read() -> (String, String) {
    let mut page = fs::read_to_string(Path::new(DOCS).join("benchmarks.md")).unwrap_or_default();
    let at = page.find(&format!("\n## {}", load::TITLE));
    let load = page.split_off(at.unwrap_or(page.len()));
    (page, load)
}

/// Writes the page.
pub(crate) fn write(sections: &[Section]) -> Result<(), Failure> {
    let mut page = String::from(ABOUT);
    writeln!(page, "\nMeasured on {}, with {}.", machine(), libraries())?;
    writeln!(
        page,
        "\n![How many times as fast as the rival](benchmarks.svg)"
    )?;
    let mut compared = Vec::new();
    for section in sections {
        match section {
            Section::Group(group) => {
                writeln!(page, "\n## {}\n", group.title)?;
                compare(&mut page, group)?;
                compared.extend(&group.rows);
            }
            Section::Table(measured) => table(&mut page, measured)?,
        }
    }
    if !page.contains(load::TITLE) {
        page += &read().1;
    }
    fs::write(Path::new(DOCS).join("benchmarks.md"), page)?;
    fs::write(Path::new(DOCS).join("benchmarks.svg"), picture(&compared)?)?;
    Ok(())
}

/// Replaces the section on load, and leaves the others.
pub(crate) fn write_load(sections: &[Section]) -> Result<(), Failure> {
    if let [Section::Table(load)] = sections {
        let (mut page, _) = read();
        table(&mut page, load)?;
        fs::write(Path::new(DOCS).join("benchmarks.md"), page)?;
    }
    Ok(())
}

fn table(page: &mut String, table: &Table) -> Result<(), Failure> {
    writeln!(page, "\n## {}\n\n{}\n", table.title, table.about)?;
    writeln!(page, "| {} |", table.head.join(" | "))?;
    writeln!(page, "|{}", " --- |".repeat(table.head.len()))?;
    for row in &table.rows {
        writeln!(page, "| {} |", row.join(" | "))?;
    }
    Ok(())
}

/// The versions of the libraries that take most of the time.
fn libraries() -> String {
    let lock = fs::read_to_string(Path::new(DOCS).join("../Cargo.lock")).unwrap_or_default();
    let version = |name: &str| {
        let (_, rest) = lock.split_once(&format!("name = \"{name}\""))?;
        Some(format!("{name} {}", rest.split('"').nth(1)?))
    };
    let names = [
        "tokio", "quinn", "ring", "openraft", "hyper", "axum", "tonic",
    ];
    let versions: Vec<_> = names.into_iter().filter_map(version).collect();
    versions.join(", ")
}

fn compare(page: &mut String, group: &Group) -> Result<(), Failure> {
    let head = match group.is_rate {
        true => "| what | funk, each second | beside | each second | times as fast |",
        false => "| what | funk | beside | takes | times as fast |",
    };
    writeln!(page, "{head}\n| --- | --- | --- | --- | --- |")?;
    for row in &group.rows {
        let shown = |one: Duration| match group.is_rate {
            true => thousands(1.0 / one.as_secs_f64()),
            false => time(one),
        };
        let (ours, theirs) = (shown(row.ours), shown(row.theirs));
        let (what, rival, ratio) = (&row.what, row.rival, row.ratio);
        writeln!(
            page,
            "| {what} | {ours} | {rival} | {theirs} | {ratio:.2} |"
        )?;
    }
    Ok(())
}

/// Three significant digits with a comma, as in 12,300.
fn thousands(rate: f64) -> String {
    let unit = 10_f64.powi((rate.log10().floor() as i32 - 2).max(0));
    let rate = ((rate / unit).round() * unit) as u64;
    match rate {
        0..1_000 => rate.to_string(),
        _ => format!("{},{:03}", rate / 1_000, rate % 1_000),
    }
}

/// Three significant digits with a unit.
fn time(time: Duration) -> String {
    let nanos = time.as_secs_f64() * 1e9;
    let (value, unit) = match nanos {
        0.0..1e3 => (nanos, "ns"),
        1e3..1e6 => (nanos / 1e3, "µs"),
        _ => (nanos / 1e6, "ms"),
    };
    let digits = if value < 10.0 {
        2
    } else {
        usize::from(value < 100.0)
    };
    format!("{value:.digits$} {unit}")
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

/// A bar for each comparison with a rival, on a scale on which twice and half as fast are equally long.
fn picture(rows: &[&Row]) -> Result<String, Failure> {
    const LINE: usize = 22;
    const MIDDLE: f64 = 640.0;
    /// For a factor of two.
    const STEP: f64 = 60.0;
    let height = LINE * (rows.len() + 1);
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"-30 0 990 {height}\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <title>How many times as fast as the rival</title>\n\
         <rect x=\"-30\" width=\"990\" height=\"{height}\" fill=\"#ffffff\"/>\n"
    );
    for (at, row) in rows.iter().enumerate() {
        let (top, text) = (LINE * at + LINE / 2, LINE * at + LINE + 4);
        let length = (row.ratio.log2() * STEP).clamp(-140.0, 260.0);
        let (from, colour) = match length < 0.0 {
            true => (MIDDLE + length, "#d97706"),
            false => (MIDDLE, "#0f766e"),
        };
        let label = format!("{}: {}", row.what, row.rival);
        writeln!(
            svg,
            "<text x=\"480\" y=\"{text}\" text-anchor=\"end\" fill=\"#1f2937\">{label}</text>\
             <rect x=\"{from:.0}\" y=\"{}\" width=\"{:.0}\" height=\"12\" fill=\"{colour}\"/>\
             <text x=\"{:.0}\" y=\"{text}\" fill=\"#1f2937\">{:.2}</text>",
            top + 3,
            length.abs().max(1.0),
            (MIDDLE + length.max(0.0)) + 6.0,
            row.ratio
        )?;
    }
    writeln!(
        svg,
        "<path d=\"M{MIDDLE} 0V{height}\" stroke=\"#1f2937\"/>\n</svg>"
    )?;
    Ok(svg)
}
