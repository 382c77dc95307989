//! Discovery on one machine: each node writes its address to a file that other nodes of the same user read.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use funk::Cluster;
use funk_quic::internal::{development_dir, files};

/// Most files that are read. More than these can only be leftovers of failed tests.
const MAX_FILES: usize = 256;
/// Larger files are ignored: an address with its port takes less than 64 bytes.
const MAX_FILE_BYTES: u64 = 256;

/// This node's address file, removed when the node stops. After a crash it stays, harmlessly, until the node's name or address is
/// reused.
pub(super) struct AddressFile {
    path: PathBuf,
    addr: SocketAddr,
}

impl AddressFile {
    pub(super) fn create(cluster: &Cluster, addr: SocketAddr) -> Option<Self> {
        let failed = |error: &dyn std::fmt::Display| {
            tracing::warn!(%error, "cannot discover other nodes on this machine: pass their addresses with --join");
        };
        let dir = development_dir().map_err(|error| failed(&error)).ok()?;
        let dir = dir.with_file_name("nodes").join(cluster.name().as_str());
        // One file per address.
        let path = dir.join(addr.port().to_string());
        let written = files::make_private_dir(&dir)
            .and_then(|()| files::replace(&path, &format!("{addr}\n")));
        written.map_err(|error| failed(&error)).ok()?;
        Some(Self { path, addr })
    }

    /// The addresses in the other nodes' files.
    pub(super) fn others(&self) -> Vec<SocketAddr> {
        let entries = self.path.parent().and_then(|dir| fs::read_dir(dir).ok());
        let read = |entry: std::io::Result<fs::DirEntry>| {
            let bytes = files::read_limited(&entry.ok()?.path(), MAX_FILE_BYTES).ok()?;
            str::from_utf8(&bytes).ok()?.trim().parse().ok()
        };
        let found = entries
            .into_iter()
            .flatten()
            .take(MAX_FILES)
            .filter_map(read);
        found.filter(|addr| *addr != self.addr).collect()
    }
}

impl Drop for AddressFile {
    fn drop(&mut self) {
        // A leftover file only causes failed connection attempts.
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_oversized_address_file_is_ignored() {
        let dir = std::env::temp_dir().join(format!("funk-address-files-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let limit = MAX_FILE_BYTES as usize;
        fs::write(dir.join("2"), format!("{:limit$}", "127.0.0.1:2")).unwrap();
        fs::write(dir.join("3"), format!("{:limit$}\n", "127.0.0.1:3")).unwrap();
        let own = AddressFile {
            path: dir.join("1"),
            addr: ([127, 0, 0, 1], 1).into(),
        };
        let others = own.others();
        fs::remove_dir_all(&dir).unwrap();
        assert_eq!(others, [([127, 0, 0, 1], 2).into()]);
    }
}
