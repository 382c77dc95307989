//! What a user learns about a seed that fails.

use std::path::PathBuf;
use std::{env, fmt, fs, io};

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
    /// The file with the timeline of the run that has these faults.
    pub timeline: io::Result<PathBuf>,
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
        let written = fs::create_dir_all(folder).and_then(|()| fs::write(&path, text));
        let with_path =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        Self {
            failure,
            faults,
            timeline: written.map_err(with_path).map(|()| path),
            test: test.map(str::to_owned),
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
        let count = faults.list.len();
        writeln!(f, "faults, timed from the start of the test: {count}")?;
        for fault in &faults.list {
            writeln!(f, "  {fault}")?;
        }
        match &self.timeline {
            Ok(path) => writeln!(f, "timeline: {}", path.display())?,
            Err(error) => writeln!(f, "the timeline could not be written to {error}")?,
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
