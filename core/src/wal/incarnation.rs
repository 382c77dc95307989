//! The number of the latest incarnation that used the directory. It increases even if the machine's clock goes back, because
//! peers reject an incarnation with a lower number than they have seen.
//!
//! Layout: the number (8 bytes), then its CRC-32C. If the file is missing or corrupt, the clock alone decides.

use std::io;

use super::files::Files;
use super::small_file;

const INCARNATION_FILE: &str = "run";

/// The number for a new incarnation: `clock`, or one more than the latest, whichever is larger. Writes nothing.
pub(crate) fn next(files: &dyn Files, clock: u64) -> u64 {
    clock.max(read(files).map_or(0, |latest| latest.saturating_add(1)))
}

/// Records the number of the current incarnation. It is durable on return.
pub(crate) fn record(files: &dyn Files, incarnation: u64) -> io::Result<()> {
    small_file::write(files, INCARNATION_FILE, &incarnation.to_le_bytes())
}

fn read(files: &dyn Files) -> Option<u64> {
    small_file::read(files, INCARNATION_FILE).map(u64::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::sim_disk::SimDisk;

    #[test]
    fn runs_are_numbered_upwards_though_the_clock_goes_back() {
        let disk = SimDisk::new();
        let mut begin = |clock| {
            let incarnation = next(&disk, clock);
            record(&disk, incarnation).unwrap();
            incarnation
        };
        assert_eq!([500, 200, 900].map(&mut begin), [500, 501, 900]);
        disk.create(INCARNATION_FILE)
            .unwrap()
            .append(&[7; 12])
            .unwrap();
        assert_eq!(next(&disk, 300), 300, "damaged: the clock decides");
    }
}
