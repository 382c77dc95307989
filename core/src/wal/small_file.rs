//! Small files beside the log, each a value and its CRC-32C, replaced atomically. A missing or corrupt file reads as `None`.

use std::io;

use super::files::Files;
use super::record::{checksum, u32_at};
use super::sync_dir;
use crate::types::ids::ClusterId;

/// Holds the id of the recovered cluster that has replaced the directory's (rule B4a).
const SUCCESSOR_FILE: &str = "successor";

/// Replaces the file; durable on return.
pub(super) fn write(files: &dyn Files, name: &str, value: &[u8]) -> io::Result<()> {
    let temporary = format!("{name}.new");
    let mut file = files.create(&temporary)?;
    file.append(&[value, &checksum(&[value]).to_le_bytes()].concat())?;
    file.sync()?;
    files.rename(&temporary, name)?;
    sync_dir(files)
}

pub(super) fn read<const N: usize>(files: &dyn Files, name: &str) -> Option<[u8; N]> {
    let bytes = files.open(name).ok()?.read(0, N + 5).ok()?;
    let (value, rest) = bytes.split_first_chunk::<N>()?;
    let is_intact = rest.len() == 4 && u32_at(rest, 0) == Some(checksum(&[value]));
    is_intact.then_some(*value)
}

pub(crate) fn write_successor(files: &dyn Files, successor: ClusterId) -> io::Result<()> {
    write(files, SUCCESSOR_FILE, &successor.0.to_le_bytes())
}

pub(crate) fn read_successor(files: &dyn Files) -> Option<ClusterId> {
    read(files, SUCCESSOR_FILE).map(|id| ClusterId(u128::from_le_bytes(id)))
}
