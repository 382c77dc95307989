//! The copy of a data directory that precedes a recovery.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;

use crate::wal::disk::{Disk, LOCK_FILE};
use crate::wal::files::{Files, STEP_BYTES, Space};
use crate::wal::{private, volume};

/// The smallest hole that common file systems have.
const BLOCK_BYTES: usize = 4 << 10;

/// Whether a copy includes the entities, which a recovery does not change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Entities {
    Required,
    IfThereIsRoom,
}

/// Copies `dir` to the new directory `backup`.
pub(super) fn copy(
    files: &dyn Files,
    dir: &Path,
    backup: &Path,
    entities: Entities,
) -> io::Result<()> {
    private::dir().create(backup)?;
    fill(files, dir, backup, entities).inspect_err(|_| {
        // A partial backup could be mistaken for a complete one.
        let _ = fs::remove_dir_all(backup);
    })
}

fn fill(files: &dyn Files, dir: &Path, backup: &Path, entities: Entities) -> io::Result<()> {
    let names = files.list()?.into_iter();
    let (mut left_out, mut copied): (Vec<_>, Vec<_>) = names
        .filter(|name| name != LOCK_FILE)
        .partition(|name| name.starts_with(volume::FILE));
    let total = |names: &[String]| -> io::Result<u64> {
        names.iter().map(|name| allocated(&dir.join(name))).sum()
    };
    let demand = Demand {
        log_bytes: total(&copied)?,
        entity_bytes: total(&left_out)?,
        shares_volume: shares_volume(dir, backup)?,
    };
    let target = Disk::open(backup)?;
    let space = target.space();
    if space.map_or(Ok(true), |space| demand.includes(entities, space))? {
        copied.append(&mut left_out);
    }
    for name in copied {
        copy_sparse(&dir.join(&name), &backup.join(&name))?;
    }
    target.sync_dir()?;
    Disk::open(&backup.join(".."))?.sync_dir()
}

/// The space that a copy would take.
struct Demand {
    log_bytes: u64,
    entity_bytes: u64,
    /// Whether the copy is on the node's own volume.
    shares_volume: bool,
}

impl Demand {
    /// Whether the entities are copied. Fails if the files that must be copied do not fit.
    fn includes(&self, entities: Entities, space: Space) -> io::Result<bool> {
        let all = self.log_bytes + self.entity_bytes;
        let reserve = space.reserve();
        let (needed, is_included) = match entities {
            Entities::Required if self.shares_volume => (all + reserve, true),
            Entities::Required => (all, true),
            // Below twice its reserve, a node raises an alert.
            Entities::IfThereIsRoom if all + 2 * reserve <= space.available => (all, true),
            // The recovery deletes the old log, so its copy only borrows from the reserve.
            Entities::IfThereIsRoom => (self.log_bytes, false),
        };
        match needed.saturating_sub(space.available).div_ceil(1 << 20) {
            0 => Ok(is_included),
            missing => Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!("the copy needs {missing} MiB more than that disk can spare"),
            )),
        }
    }
}

/// The size of a file without its holes.
fn allocated(path: &Path) -> io::Result<u64> {
    #[cfg(unix)]
    return Ok(std::os::unix::fs::MetadataExt::blocks(&path.metadata()?) * 512);
    #[cfg(not(unix))]
    return Ok(path.metadata()?.len());
}

#[cfg(unix)]
fn shares_volume(one: &Path, other: &Path) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt;

    Ok(one.metadata()?.dev() == other.metadata()?.dev())
}

#[cfg(not(unix))]
fn shares_volume(_: &Path, _: &Path) -> io::Result<bool> {
    Ok(true)
}

/// Copies a file durably. Blocks of zeros become holes, whereas `fs::copy` fills holes.
fn copy_sparse(from: &Path, to: &Path) -> io::Result<()> {
    let source = File::open(from)?;
    let mut target = private::file().write(true).create_new(true).open(to)?;
    let (mut step, mut offset) = (Vec::new(), 0);
    while (&source).take(STEP_BYTES).read_to_end(&mut step)? > 0 {
        let is_zero = |block: &[u8]| *block == [0; BLOCK_BYTES][..block.len()];
        let holes: Vec<bool> = step.chunks(BLOCK_BYTES).map(is_zero).collect();
        let mut rest = &step[..];
        for run in holes.chunk_by(bool::eq) {
            let (bytes, later) = rest.split_at(rest.len().min(run.len() * BLOCK_BYTES));
            if !run[0] {
                target.seek(SeekFrom::Start(offset))?;
                target.write_all(bytes)?;
            }
            offset += bytes.len() as u64;
            rest = later;
        }
        step.clear();
    }
    target.set_len(offset)?;
    target.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::sim_disk::SimDisk;

    #[test]
    fn half_a_copy_is_not_left_behind() {
        let dir = std::env::temp_dir().join(format!("funk-half-a-copy-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("a"), "there").unwrap();
        // It names a second file, which cannot be copied.
        let files = SimDisk::new();
        for name in ["a", "b"] {
            files.create(name).unwrap();
        }
        let backup = dir.join("backup");
        let error = copy(&files, &dir, &backup, Entities::IfThereIsRoom).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        assert!(!backup.exists());
        fs::remove_dir_all(&dir).unwrap();
    }
}
