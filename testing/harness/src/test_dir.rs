//! Where one test keeps its files, and the ports that it uses.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

/// Directories and ports that this program has given out: its tests run side by side.
static DIRS_TAKEN: AtomicU32 = AtomicU32::new(0);
static PORTS_TAKEN: AtomicU32 = AtomicU32::new(0);

/// Ports below those that systems give to clients: nobody takes a node's port while it is down.
const PORTS: std::ops::Range<u16> = 12_000..32_000;
/// Ports between those of two test programs that run at once, whose process ids are likely neighbours.
const PORTS_EACH: u32 = 256;

/// A folder that is kept if the test fails.
pub struct TestDir {
    folder: PathBuf,
    processes: AtomicU32,
    way: Vec<String>,
}

impl TestDir {
    pub fn new(test: &str) -> Self {
        let number = DIRS_TAKEN.fetch_add(1, Ordering::Relaxed);
        let id = std::process::id();
        let folder = std::env::temp_dir().join(format!("funk-{test}-{id}-{number}"));
        // A failed test with the same process id may have left it.
        let _ = std::fs::remove_dir_all(&folder);
        std::fs::create_dir_all(&folder)
            .unwrap_or_else(|error| panic!("{} cannot be made: {error}", folder.display()));
        Self {
            folder,
            processes: AtomicU32::new(0),
            way: Vec::new(),
        }
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// From now on programs are started by way of this command, which ends as what it is given: `ip netns exec NAME`.
    pub fn start_by(&mut self, way: Vec<String>) {
        self.way = way;
    }

    /// The command by way of which programs are started; empty: there is none.
    pub fn way(&self) -> &[String] {
        &self.way
    }

    /// A file for what a process prints; the numbers are in the order of starting.
    pub fn transcript(&self, number: u32, name: &str, pipe: &str) -> PathBuf {
        self.folder.join(format!("{number:03}-{name}.{pipe}"))
    }

    /// The number of a new process.
    pub fn number(&self) -> u32 {
        self.processes.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// An address on this machine that nobody uses, another one each time.
    pub fn address(&self) -> SocketAddr {
        free_address()
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("what the processes printed is in {}", self.folder.display());
        } else {
            let _ = std::fs::remove_dir_all(&self.folder);
        }
    }
}

/// A loopback address whose port is free for UDP and TCP, and another one each time.
pub fn free_address() -> SocketAddr {
    for _ in PORTS {
        let number = std::process::id() * PORTS_EACH + PORTS_TAKEN.fetch_add(1, Ordering::Relaxed);
        let port = PORTS.start + (number % u32::from(PORTS.end - PORTS.start)) as u16;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        if UdpSocket::bind(address).is_ok() && TcpListener::bind(address).is_ok() {
            return address;
        }
    }
    panic!("no port from {PORTS:?} is free");
}
