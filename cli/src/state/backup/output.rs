//! Where a backup is written: a file, or a pipe.

use std::fs::File;
use std::io::{self, Seek, Write};

/// A pipe's first bytes wait in memory, so that a small backup can always begin again.
const HELD_BYTES: usize = 16 << 20;

pub(super) trait Output: Write {
    /// Discards what an interrupted attempt has written. Returns whether that was possible.
    fn reset(&mut self) -> io::Result<bool>;
}

impl Output for &File {
    fn reset(&mut self) -> io::Result<bool> {
        self.set_len(0)?;
        self.rewind().map(|()| true)
    }
}

/// Passes its bytes on once they exceed [`HELD_BYTES`], or at a flush.
pub(super) struct Pipe<W> {
    output: W,
    /// `None` once output has begun.
    held: Option<Vec<u8>>,
}

impl<W> Pipe<W> {
    pub(super) fn new(output: W) -> Self {
        Self {
            output,
            held: Some(Vec::new()),
        }
    }
}

impl<W: Write> Write for Pipe<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.held {
            Some(held) if held.len() + bytes.len() <= HELD_BYTES => held.write(bytes),
            Some(_) => self.flush().and_then(|()| self.output.write(bytes)),
            None => self.output.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output
            .write_all(&self.held.take().unwrap_or_default())?;
        self.output.flush()
    }
}

impl<W: Write> Output for Pipe<W> {
    fn reset(&mut self) -> io::Result<bool> {
        Ok(self.held.as_mut().map(Vec::clear).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipe_can_begin_again_until_output_has_begun() {
        let mut pipe = Pipe::new(Vec::new());
        pipe.write_all(&vec![1; HELD_BYTES]).unwrap();
        assert!(pipe.reset().unwrap());
        let second = [vec![2; HELD_BYTES], vec![3], vec![4]];
        second.iter().for_each(|part| pipe.write_all(part).unwrap());
        assert!(!pipe.reset().unwrap());
        assert!(pipe.output == second.concat());
    }
}
