//! What a user learns about a seed that fails.

use std::path::PathBuf;
use std::{env, fmt, fs, io};

use super::page::page;
use super::recording::{Recording, is_recording};
use super::search::{FAULTS_VARIABLE, SEEDS_VARIABLE};
use super::timeline::Timeline;
use crate::{Failure, Faults};

/// File names may have 255 bytes.
const MAX_NAME_BYTES: usize = 200;

/// The lowest seed that failed.
#[non_exhaustive]
pub struct Report {
    /// How it fails.
    pub failure: Failure,
    /// The faults that it needs to fail.
    pub faults: Faults,
    /// The file with the timeline of the run that has these faults. The same path with the extension `html` has it as a page.
    pub timeline: io::Result<PathBuf>,
    excerpt: String,
    /// Whether the runner's variables repeat the failure.
    pub(super) can_replay: bool,
    test: Option<String>,
}

impl Report {
    /// Writes the timeline. Call it on the thread of the test, which the test harness names after the test.
    pub(super) fn new(failure: Failure, faults: Faults, timeline: &Timeline) -> Self {
        let thread = std::thread::current();
        let test = thread.name().filter(|name| *name != "main");
        let mut name = test
            .unwrap_or("main")
            .replace("::", "-")
            .replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_");
        name.truncate(MAX_NAME_BYTES);
        let folder = timeline_folder();
        let path = folder.join(format!("{name}-seed-{}.log", failure.seed));
        let text = format!("{timeline}{failure}\n");
        let keys = timeline.keys_involved(&failure.reason);
        let page = page(timeline, &failure.to_string(), &keys);
        let written = fs::create_dir_all(folder)
            .and_then(|()| fs::write(&path, text))
            .and_then(|()| fs::write(path.with_extension("html"), page));
        let with_path =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        Self {
            failure,
            faults,
            timeline: written.map_err(with_path).map(|()| path),
            excerpt: timeline.excerpt(&keys),
            can_replay: true,
            test: test.map(str::to_owned),
        }
    }
}

/// Records a run with faults that has no [`Runner`](super::Runner), and prints a report if it fails.
pub(crate) struct Standalone {
    seed: u64,
    pub(crate) reason: Option<String>,
}

impl Standalone {
    /// Returns `None` if the run is recorded already.
    pub(crate) fn begin(seed: u64) -> Option<Self> {
        (!is_recording()).then(|| {
            Recording {
                seed,
                ..Recording::default()
            }
            .begin();
            Self { seed, reason: None }
        })
    }
}

impl Drop for Standalone {
    fn drop(&mut self) {
        let run = Recording::end();
        let panic = std::thread::panicking().then(|| "the test panicked".to_owned());
        if let Some(reason) = self.reason.take().or(panic) {
            let failure = Failure {
                seed: self.seed,
                at: run.now,
                reason,
            };
            let mut report = Report::new(failure, Faults::default(), &run.timeline);
            report.can_replay = false;
            return eprintln!("{report}");
        }
        for warning in &run.coverage.warnings {
            eprintln!("seed {}: warning: {warning}", self.seed);
        }
    }
}

/// `funk-sim` in cargo's target directory, or else in the directory for temporary files.
fn timeline_folder() -> PathBuf {
    let program = env::current_exe().unwrap_or_default();
    let profile = program.ancestors().find(|at| at.join("deps").is_dir());
    let target = profile.and_then(|profile| profile.parent());
    target
        .map_or_else(env::temp_dir, PathBuf::from)
        .join("funk-sim")
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (seed, faults) = (self.failure.seed, &self.faults);
        writeln!(f, "{}", self.failure)?;
        if self.can_replay {
            writeln!(
                f,
                "faults, timed from the start of the test: {}",
                faults.list.len()
            )?;
        }
        for fault in &faults.list {
            writeln!(f, "  {fault}")?;
        }
        if !self.excerpt.is_empty() {
            write!(f, "what happened to the keys involved:\n{}", self.excerpt)?;
        }
        match &self.timeline {
            Ok(path) => {
                writeln!(f, "timeline: {}", path.display())?;
                writeln!(f, "in a browser: {}", path.with_extension("html").display())?;
            }
            Err(error) => writeln!(f, "the timeline could not be written to {error}")?,
        }
        if !self.can_replay {
            return Ok(());
        }
        write!(
            f,
            "replay: {SEEDS_VARIABLE}={seed} {FAULTS_VARIABLE}='{faults}' cargo test"
        )?;
        match &self.test {
            Some(test) => write!(f, " -- --exact {test}"),
            None => Ok(()),
        }
    }
}

// `unwrap` prints this.
impl fmt::Debug for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Report {}
