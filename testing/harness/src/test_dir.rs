//! Where one test keeps its files.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

/// Directories that this program has given out: its tests run side by side.
static DIRS_TAKEN: AtomicU32 = AtomicU32::new(0);

/// A folder that is kept if the test fails.
pub struct TestDir {
    folder: PathBuf,
    processes: AtomicU32,
    way: Vec<String>,
}

impl TestDir {
    pub fn new(test: &str) -> Self {
        let number = DIRS_TAKEN.fetch_add(1, Ordering::Relaxed);
        let id = std::process::id();
        let folder = std::env::temp_dir().join(format!("funk-{test}-{id}-{number}"));
        // A failed test with the same process id may have left it.
        let _ = std::fs::remove_dir_all(&folder);
        std::fs::create_dir_all(&folder)
            .unwrap_or_else(|error| panic!("{} cannot be made: {error}", folder.display()));
        Self {
            folder,
            processes: AtomicU32::new(0),
            way: Vec::new(),
        }
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// From now on programs are started by way of this command, which ends as what it is given: `ip netns exec NAME`.
    pub fn start_by(&mut self, way: Vec<String>) {
        self.way = way;
    }

    /// The command by way of which programs are started; empty: there is none.
    pub fn way(&self) -> &[String] {
        &self.way
    }

    /// A file for what a process prints; the numbers are in the order of starting.
    pub fn transcript(&self, number: u32, name: &str, pipe: &str) -> PathBuf {
        self.folder.join(format!("{number:03}-{name}.{pipe}"))
    }

    /// The number of a new process.
    pub fn number(&self) -> u32 {
        self.processes.fetch_add(1, Ordering::Relaxed) + 1
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("what the processes printed is in {}", self.folder.display());
        } else {
            let _ = std::fs::remove_dir_all(&self.folder);
        }
    }
}
