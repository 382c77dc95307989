//! `.NAME.fence/`: fencing that holds without a lock.
//!
//! A check of the token is not enough, because a process can be suspended between any check and its `rename`. So every change
//! is a `rename` out of or into a directory of that operation alone, its *stage*, and a later owner removes the stage. The file
//! system then fails the `rename`.
//!
//! An operation creates its stage `TOKEN.ID`, and then lists the fence. It gives up if an entry has a newer token, and removes
//! all other stages otherwise. Of two operations at least one sees the other's entry, so the older one either gives up, or is
//! revoked or complete before the newer one touches the file. The first operation with a token leaves the *marker* `TOKEN`, which
//! stands in for its stage from then on. A fence has so few entries that one system call lists them all.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;

use super::mount::{Paths, if_exists};
use super::{FencedError, check_token, io_error};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::Epoch;

/// The one file in a stage.
const STAGED: &str = "content";
/// How often the removal of a stage is tried. Its operation can get in the way once, by putting its file there.
const REVOKE_ATTEMPTS: usize = 3;

/// One operation on a file.
pub(super) struct Fence {
    paths: Paths,
    token: Epoch,
    stage: String,
}

/// A stage or a marker.
struct Entry {
    name: String,
    token: Epoch,
    is_stage: bool,
}

impl Fence {
    /// `id` tells the operation from others with the same token.
    pub(super) fn new(paths: Paths, token: Epoch, id: u64) -> Self {
        Self {
            paths,
            token,
            stage: format!("{}.{id:016x}", token.0),
        }
    }

    pub(super) fn read(&self) -> Result<Option<Vec<u8>>, FencedError> {
        let entries = self.entries()?;
        if !matches!(&entries[..], [only] if !only.is_stage && only.token == self.token) {
            self.staged(|fence| fence.check_stage())?;
        }
        let path = self.paths.content();
        if_exists(self.paths.mount.lookup(&path).and_then(fs::read)).map_err(io_error(&path))
    }

    pub(super) fn write(&self, content: &[u8]) -> Result<(), FencedError> {
        self.staged(|fence| {
            let staged = fence.staged_file();
            let written = File::create(fence.paths.mount.create(&staged))
                .and_then(|mut file| file.write_all(content).and_then(|()| file.sync_all()));
            fence.explain(written)?;
            fence.commit(staged, fence.paths.content())
        })
    }

    pub(super) fn remove(&self) -> Result<(), FencedError> {
        self.staged(|fence| {
            let path = fence.paths.content();
            match fence.explain(fence.paths.exists(&path))? {
                true => fence.commit(path, fence.staged_file()),
                // An earlier removal may have failed before it was durable.
                false => {
                    fence.check_stage()?;
                    fence.explain(fence.paths.sync(&fence.paths.dir))
                }
            }
        })
    }

    fn staged_file(&self) -> PathBuf {
        self.paths.fence().join(&self.stage).join(STAGED)
    }

    /// Runs `work` once this operation has a stage and no other one has.
    fn staged(
        &self,
        work: impl FnOnce(&Self) -> Result<(), FencedError>,
    ) -> Result<(), FencedError> {
        let created = self.paths.create_in_fence(&self.stage);
        created.map_err(io_error(&self.paths.fence()))?;
        let result = self.entries().and_then(|entries| {
            self.explain(self.take_over(&entries))?;
            work(self)
        });
        // The next operation removes a stage that is left.
        let _ = self.remove_stage(&self.stage);
        result
    }

    fn take_over(&self, entries: &[Entry]) -> io::Result<()> {
        let paths = &self.paths;
        let (stages, markers): (Vec<_>, Vec<_>) = entries.iter().partition(|entry| entry.is_stage);
        for stage in stages {
            if stage.name != self.stage && !mutated(Mutant::PendingWritesNotRevoked) {
                self.remove_stage(&stage.name)?;
            }
        }
        if !markers.iter().any(|marker| marker.token == self.token) {
            self.drop_cached_lookups()?;
            let marker = paths.fence().join(self.token.0.to_string());
            File::create(paths.mount.create(&marker))?;
            paths.sync(&paths.fence())?;
            paths.sync(&paths.dir)?;
        }
        let mut older = markers.iter().filter(|marker| marker.token < self.token);
        older.try_for_each(|marker| paths.remove_file(&paths.fence().join(&marker.name)))
    }

    /// An NFS client may remember for a minute that a name did not exist, or which file it named. It forgets that when it changes
    /// the directory and learns that others have changed it too. Once for each token is enough: nobody else writes under it.
    fn drop_cached_lookups(&self) -> io::Result<()> {
        let probe = self.paths.hidden("probe");
        File::create(self.paths.mount.create(&probe))?;
        self.paths.remove_file(&probe)
    }

    /// The step that changes the file. It fails if the stage was removed.
    fn commit(&self, from: PathBuf, to: PathBuf) -> Result<(), FencedError> {
        let paths = &self.paths;
        let from = paths.mount.lookup(&from);
        let renamed = from.and_then(|from| fs::rename(from, paths.mount.create(&to)));
        self.explain(renamed)?;
        paths.sync(&paths.dir).map_err(io_error(&paths.dir))
    }

    /// Reports an error as revocation if that has caused it.
    fn explain<T>(&self, result: io::Result<T>) -> Result<T, FencedError> {
        result.or_else(|error| {
            self.check_stage()?;
            Err(io_error(&self.paths.content())(error))
        })
    }

    /// Fails if the operation was revoked.
    fn check_stage(&self) -> Result<(), FencedError> {
        if self.entries()?.iter().any(|entry| entry.name == self.stage) {
            return Ok(());
        }
        let text = "a later operation has cancelled this one, which had lost its lock; try again";
        Err(io_error(&self.paths.content())(io::Error::other(text)))
    }

    /// Lists the fence. Fails if it has seen a newer token.
    fn entries(&self) -> Result<Vec<Entry>, FencedError> {
        let fence = self.paths.fence();
        let parse = |name: String| {
            let token = Epoch(name.split('.').next()?.parse().ok()?);
            let is_stage = name.contains('.');
            Some(Entry {
                name,
                token,
                is_stage,
            })
        };
        let names = self.paths.list(&fence).map_err(io_error(&fence))?;
        let entries: Vec<Entry> = names.into_iter().filter_map(parse).collect();
        let newest = entries.iter().map(|entry| entry.token).max();
        check_token(self.token, newest.unwrap_or(self.token))?;
        Ok(entries)
    }

    fn remove_stage(&self, stage: &str) -> io::Result<()> {
        let stage = self.paths.fence().join(stage);
        let remove = || if_exists(self.paths.mount.lookup(&stage).and_then(fs::remove_dir_all));
        for _ in 1..REVOKE_ATTEMPTS {
            match remove() {
                Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {}
                removed => return removed.map(drop),
            }
        }
        remove().map(drop)
    }
}
