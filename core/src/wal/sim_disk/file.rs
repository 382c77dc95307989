//! An open file of the simulated disk.

use std::io;
use std::ops::Range;

use super::{Change, FileId, PAGE_BYTES, SimDisk, write_at};
use crate::wal::files::File;

fn no_space() -> io::Error {
    io::Error::new(
        io::ErrorKind::StorageFull,
        "no space left on the simulated disk",
    )
}

#[derive(Debug)]
pub(super) struct SimFile {
    pub(super) disk: SimDisk,
    pub(super) file: FileId,
    pub(super) boot: u64,
}

impl File for SimFile {
    fn len(&self) -> io::Result<u64> {
        let mut state = self.disk.state();
        Ok(state.contents(self.file, self.boot)?.bytes.len() as u64)
    }

    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut state = self.disk.state();
        let bytes = &state.contents(self.file, self.boot)?.bytes;
        let from = bytes.len().min(offset as usize);
        let to = bytes.len().min(from.saturating_add(len));
        Ok(bytes[from..to].to_vec())
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_at(self.len()?, bytes)
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let (mut state, offset) = (self.disk.state(), offset as usize);
        let len = state.contents(self.file, self.boot)?.bytes.len();
        state.operate()?;
        let free = state.capacity.map(|most| most.saturating_sub(state.used()));
        let limit = len.saturating_add(free.unwrap_or(usize::MAX));
        let fits = bytes.len().min(limit.saturating_sub(offset));
        if offset <= limit {
            let available = state.available().unwrap_or(usize::MAX);
            let contents = state.contents(self.file, self.boot)?;
            let pages = offset / PAGE_BYTES..(offset + fits).div_ceil(PAGE_BYTES);
            if (pages.len() - contents.pages.range(pages.clone()).count()) * PAGE_BYTES > available
            {
                return Err(no_space());
            }
            contents.pages.extend(pages);
            write_at(&mut contents.bytes, offset, &bytes[..fits]);
            contents.unsynced.push(Change::Write {
                offset,
                bytes: bytes[..fits].to_vec(),
            });
        }
        if fits < bytes.len() {
            state.faults += 1;
            return Err(no_space());
        }
        Ok(())
    }

    fn allocated(&self) -> io::Result<u64> {
        let mut state = self.disk.state();
        Ok((state.contents(self.file, self.boot)?.pages.len() * PAGE_BYTES) as u64)
    }

    fn punch_hole(&mut self, range: Range<u64>) -> io::Result<bool> {
        let mut state = self.disk.state();
        state.contents(self.file, self.boot)?;
        state.operate()?;
        let contents = state.contents(self.file, self.boot)?;
        let end = contents.bytes.len().min(range.end as usize);
        let offset = end.min(range.start as usize);
        contents.bytes[offset..end].fill(0);
        for page in offset.div_ceil(PAGE_BYTES)..end / PAGE_BYTES {
            contents.pages.remove(&page);
        }
        let bytes = vec![0; end - offset];
        contents.unsynced.push(Change::Write { offset, bytes });
        Ok(true)
    }

    fn truncate(&mut self, len: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        state.contents(self.file, self.boot)?;
        state.operate()?;
        let contents = state.contents(self.file, self.boot)?;
        contents.bytes.truncate(len as usize);
        contents.bound_synced();
        let len = len as usize;
        contents.pages.retain(|page| page * PAGE_BYTES < len);
        contents.unsynced.push(Change::Truncate { len });
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let mut state = self.disk.state();
        state.contents(self.file, self.boot)?;
        let operation = state.operate()?;
        let lies = state.sync_lies;
        let checked = state.check_sync(operation);
        let contents = state.contents(self.file, self.boot)?;
        if checked.is_err() {
            contents.unsynced.clear();
        } else if !lies {
            contents.sync();
        }
        checked
    }
}
