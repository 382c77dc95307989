//! The directory that keeps the nodes' state between runs.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use funk::ids::ClusterName;
use serde::{Deserialize, Serialize};

use super::POLL_INTERVAL;
use super::options::MAX_NODES;
use crate::failure::{DATA_DIRECTORY, Failure};

const DEFAULT_NODES: u8 = 3;
const MANIFEST: &str = "cluster.json";
/// Has the URL of the console, with its token.
pub(super) const CONSOLE_FILE: &str = "console";
/// The default of `--wrap-id-secret`.
pub(super) const SECRET_FILE: &str = "wrap-id.secret";
/// The proxies of a run that was just killed hold the lock until they have exited.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const START_ANEW: &str =
    "delete the directory to start without state, or choose another with --data-dir";

/// What must stay the same in every run.
#[derive(Serialize, Deserialize)]
struct Manifest {
    cluster: String,
    nodes: u8,
}

pub(super) struct DataDir {
    /// Absolute, since a program may change its working directory.
    pub(super) path: PathBuf,
    pub(super) cluster: ClusterName,
    pub(super) nodes: u8,
    pub(super) lock: File,
}

impl DataDir {
    pub(super) async fn open(
        path: &Path,
        nodes: Option<u8>,
        cluster: Option<&str>,
    ) -> Result<Self, Failure> {
        let unusable =
            |why: String| Failure::new(DATA_DIRECTORY, format!("{} {why}", path.display()));
        let failed = |error: io::Error| {
            unusable(format!(
                "cannot be used: {error}; choose another directory with --data-dir"
            ))
        };
        let corrupt = || unusable(format!("has a corrupt {MANIFEST}: {START_ANEW}"));
        let lock = lock(path).await.map_err(failed)?;
        let file = path.join(MANIFEST);
        if !file.exists() {
            // Nodes contact the ports of their last run, which another project's nodes may have by now.
            let unique = format!("dev-{:08x}", rand::random::<u32>());
            let manifest = Manifest {
                cluster: cluster.map_or(unique, str::to_owned),
                nodes: nodes.unwrap_or(DEFAULT_NODES),
            };
            let json = serde_json::to_string(&manifest).expect("text and numbers always encode");
            funk_quic::internal::files::replace(&file, &json).map_err(failed)?;
        }
        let found = serde_json::from_slice::<Manifest>(&fs::read(file).map_err(failed)?).ok();
        let found = found
            .filter(|found| (1..=MAX_NODES).contains(&found.nodes))
            .ok_or_else(corrupt)?;
        let differs =
            |flag: String| unusable(format!("was created with {flag}: use that, {START_ANEW}"));
        if nodes.is_some_and(|nodes| nodes != found.nodes) {
            return Err(differs(format!("--nodes {}", found.nodes)));
        }
        if cluster.is_some_and(|cluster| cluster != found.cluster) {
            return Err(differs(format!("--cluster {}", found.cluster)));
        }
        Ok(Self {
            path: path.canonicalize().map_err(failed)?,
            cluster: ClusterName::new(&found.cluster).map_err(|_| corrupt())?,
            nodes: found.nodes,
            lock,
        })
    }

    /// Writes a file with one line, which only this user can read.
    pub(super) fn write_private(&self, name: &str, line: &str) -> Result<(), Failure> {
        let file = self.path.join(name);
        funk_quic::internal::files::replace(&file, &format!("{line}\n")).map_err(|error| {
            let message = format!("cannot write {}: {error}", file.display());
            Failure::new(DATA_DIRECTORY, message)
        })
    }
}

async fn lock(path: &Path) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    // Otherwise it would hide the user's own files.
    if fs::read_dir(path)?.next().is_none() {
        fs::write(path.join(".gitignore"), "*\n")?;
    }
    let file = File::options()
        .create(true)
        .append(true)
        .open(path.join("dev.lock"))?;
    let begun = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) if begun.elapsed() > LOCK_TIMEOUT => {
                return Err(io::Error::other("another `funk dev` is running in it"));
            }
            Err(TryLockError::WouldBlock) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}
