//! Returns the blocks that the file no longer uses to the file system (rules D15 and D18).

use std::cmp::Reverse;
use std::io;

use funk::internal::lock;

use super::blocks::BLOCK;
use super::free_list::used_blocks;
use super::{Commit, Database};
use crate::mutants::{Mutant, mutated};

/// So much unused space is not worth releasing on a disk that has room, nor is a thirty-second of a larger file.
const SLACK_BYTES: u64 = 4 << 20;
/// The most ranges that are released while the next checkpoint may be waiting.
const RANGES_PER_CHECKPOINT: usize = 64;

/// How thoroughly blocks are released.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::store) enum Effort {
    /// Leaves the blocks that the next checkpoints would take again.
    Busy,
    /// Includes the blocks that the latest write has freed, which costs another commit.
    Idle,
    /// Leaves nothing, because the disk is nearly full.
    All,
}

impl Database {
    /// The bytes that the file takes on the disk.
    pub(in crate::store) fn allocated(&self) -> io::Result<u64> {
        self.blocks.file().allocated()
    }

    /// The free space inside the file that its file system cannot take back.
    pub(in crate::store) fn trapped_bytes(&self) -> u64 {
        lock(&self.status).trapped_bytes.unwrap_or(0)
    }

    /// Whether a reader keeps blocks that this commit or an earlier one has freed.
    fn has_reader_before(&self, commit: u64) -> bool {
        let readers = &lock(&self.status).readers;
        readers
            .iter()
            .any(|(read, reader)| *read < commit && reader.strong_count() > 0)
    }

    /// Call after a checkpoint. Returns whether a later call may release more, even without further changes.
    pub(in crate::store) fn release(&self, effort: Effort) -> io::Result<bool> {
        let (latest, unerased) = {
            let status = lock(&self.status);
            (status.commits, status.unerased)
        };
        let erases = unerased.is_some_and(|commit| {
            !self.has_reader_before(commit) || mutated(Mutant::ErasureIgnoresReaders)
        });
        let effort = if erases { Effort::All } else { effort };
        let is_incomplete = effort == Effort::Busy || self.has_reader_before(latest);
        if effort != Effort::Busy {
            // Redb frees the blocks of one commit with the next.
            self.write(
                &mut std::iter::empty(),
                Commit::Checkpoint { rewrite_cost: 0 },
            )?;
        }
        let unreadable = || {
            self.blocks
                .volume()
                .corrupt(0, "its list of free blocks cannot be read")
        };
        let used = used_blocks(&self.blocks).ok_or_else(unreadable)?;
        let used_bytes = used.len() * BLOCK;
        let unused_bytes = self.allocated()?.saturating_sub(used_bytes);
        let slack = SLACK_BYTES.max(used_bytes / 32);
        let limit = match effort {
            _ if mutated(Mutant::FreeBlocksKept) => 0,
            Effort::All => usize::MAX,
            Effort::Idle if unused_bytes > slack => 16 * RANGES_PER_CHECKPOINT,
            Effort::Busy if unused_bytes > slack + 2 * self.blocks.recent_bytes() => {
                RANGES_PER_CHECKPOINT
            }
            Effort::Idle | Effort::Busy => 0,
        };
        let mut has_holes = lock(&self.status).trapped_bytes.is_none();
        let mut ranges = if limit > 0 {
            self.blocks.releasable(&used)
        } else {
            Vec::new()
        };
        ranges.sort_by_key(|range| Reverse(range.end - range.start));
        for range in ranges.iter().take(limit) {
            has_holes = has_holes && self.blocks.release(range.clone())?;
            if erases && !has_holes {
                self.blocks.wipe(range.clone())?;
            }
        }
        if !ranges.is_empty() {
            self.blocks.sync_releases()?;
        }
        let mut status = lock(&self.status);
        status.trapped_bytes = (!has_holes).then_some(unused_bytes);
        status.unerased.take_if(|_| erases);
        Ok(is_incomplete || has_holes && ranges.len() > limit)
    }
}
