//! The file layer in memory, for a node without a data directory that receives entities from one that has.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use super::files::{File, Files, Lock};
use crate::types::sync::lock;

const PIECE_BYTES: usize = 64 << 10;

#[derive(Debug, Default)]
pub(crate) struct MemoryFiles(Mutex<BTreeMap<String, MemoryFile>>);

#[derive(Clone, Debug, Default)]
struct MemoryFile(Arc<Mutex<Contents>>);

/// Sparse, because a database extends its file far beyond what it writes.
#[derive(Debug, Default)]
struct Contents {
    pieces: BTreeMap<u64, Vec<u8>>,
    len: u64,
}

/// Splits a range of a file into the number of each piece, the offset in it, and the range relative to `offset`.
fn pieces(offset: u64, len: usize) -> impl Iterator<Item = (u64, usize, std::ops::Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let at = offset + done as u64;
        let within = (at % PIECE_BYTES as u64) as usize;
        let range = done..len.min(done + PIECE_BYTES - within);
        done = range.end;
        (!range.is_empty()).then_some((at / PIECE_BYTES as u64, within, range))
    })
}

impl Files for MemoryFiles {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(lock(&self.0).keys().cloned().collect())
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        lock(&self.0).insert(name.to_owned(), MemoryFile::default());
        self.open(name)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        let file = lock(&self.0).get(name).cloned();
        Ok(Box::new(file.ok_or(io::ErrorKind::NotFound)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut files = lock(&self.0);
        let file = files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        files.insert(to.to_owned(), file);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        lock(&self.0).remove(name);
        Ok(())
    }

    fn sync_dir(&self) -> io::Result<()> {
        Ok(())
    }

    fn lock(&self) -> io::Result<Option<Box<dyn Lock>>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn path(&self, name: &str) -> PathBuf {
        name.into()
    }
}

impl File for MemoryFile {
    fn len(&self) -> io::Result<u64> {
        Ok(lock(&self.0).len)
    }

    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let contents = lock(&self.0);
        let mut bytes = vec![0; contents.len.saturating_sub(offset).min(len as u64) as usize];
        for (number, within, range) in pieces(offset, bytes.len()) {
            if let Some(piece) = contents.pieces.get(&number) {
                bytes[range.clone()].copy_from_slice(&piece[within..][..range.len()]);
            }
        }
        Ok(bytes)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_at(self.len()?, bytes)
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut contents = lock(&self.0);
        contents.len = contents.len.max(offset + bytes.len() as u64);
        for (number, within, range) in pieces(offset, bytes.len()) {
            let piece = contents.pieces.entry(number);
            let piece = piece.or_insert_with(|| vec![0; PIECE_BYTES]);
            piece[within..][..range.len()].copy_from_slice(&bytes[range]);
        }
        Ok(())
    }

    fn truncate(&mut self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_span_pieces_and_holes_read_as_zeros() {
        let files = MemoryFiles::default();
        let (offset, bytes) = (3 * PIECE_BYTES as u64 - 2, [1, 2, 3, 4]);
        files.create("a").unwrap().write_at(offset, &bytes).unwrap();
        files.rename("a", "b").unwrap();
        let file = files.open("b").unwrap();
        assert_eq!(file.read(offset - 1, 9).unwrap(), [0, 1, 2, 3, 4]);
        assert_eq!(file.read(7, 2).unwrap(), [0, 0]);
        assert!(files.open("a").is_err());
    }
}
