//! Nodes of one user on one machine leave notes for each other.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use funk::Cluster;
use funk_quic::{development_dir, files};

/// Notes that are read; more are left behind by a test that went wrong.
const MAX_NOTES: usize = 256;
/// Larger files are ignored: an address with its port takes less than 64 bytes.
const MAX_FILE_BYTES: u64 = 256;

/// A file that says where a node is. Removed with the node; after a crash it stays until the node's name or address is used again,
/// which does no harm.
pub(super) struct Note {
    path: PathBuf,
    addr: SocketAddr,
}

impl Note {
    pub(super) fn leave(cluster: &Cluster, addr: SocketAddr) -> Option<Self> {
        let failed = |error: &dyn std::fmt::Display| {
            tracing::warn!(%error, "other nodes on this machine are not found by themselves: name some with --join");
        };
        let dir = development_dir().map_err(|error| failed(&error)).ok()?;
        let dir = dir.with_file_name("nodes").join(cluster.name().as_str());
        // One address has one note.
        let path = dir.join(addr.port().to_string());
        let written = files::make_private_dir(&dir)
            .and_then(|()| files::replace(&path, &format!("{addr}\n")));
        written.map_err(|error| failed(&error)).ok()?;
        Some(Self { path, addr })
    }

    /// Where the notes of others lead to.
    pub(super) fn others(&self) -> Vec<SocketAddr> {
        let notes = self.path.parent().and_then(|dir| fs::read_dir(dir).ok());
        let read = |entry: std::io::Result<fs::DirEntry>| {
            let bytes = files::read_limited(&entry.ok()?.path(), MAX_FILE_BYTES).ok()?;
            str::from_utf8(&bytes).ok()?.trim().parse().ok()
        };
        let found = notes.into_iter().flatten().take(MAX_NOTES).filter_map(read);
        found.filter(|addr| *addr != self.addr).collect()
    }
}

impl Drop for Note {
    fn drop(&mut self) {
        // If it stays, nobody answers there.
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
        let own = Note {
            path: dir.join("1"),
            addr: ([127, 0, 0, 1], 1).into(),
        };
        let others = own.others();
        fs::remove_dir_all(&dir).unwrap();
        assert_eq!(others, [([127, 0, 0, 1], 2).into()]);
    }
}
