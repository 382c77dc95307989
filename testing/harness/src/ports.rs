//! Ports that no other test uses, in this test program or in any other on the machine.
//!
//! A program claims ports by binding a UDP socket that stands for them. The system releases that claim when the program ends, however
//! it ends.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Below the ports that systems give to clients, so nobody takes a node's port while it is down. `funk dev` uses ports below 12,000,
/// and the suites in Python use those from 20,000 on.
const PORTS: Range<u16> = 12_050..20_000;
/// A program claims this many ports at a time, by binding the first of them.
const BLOCK_SIZE: u16 = 50;

/// The blocks that this program has claimed, and the ports that it has not yet given out.
struct Blocks {
    claims: Vec<UdpSocket>,
    unused: Range<u16>,
}

impl Blocks {
    fn next_port(&mut self) -> u16 {
        if self.unused.is_empty() {
            self.claim_another();
        }
        self.unused.next().expect("a new block has ports")
    }

    fn claim_another(&mut self) {
        let mut firsts = Vec::from_iter(PORTS.step_by(BLOCK_SIZE.into()));
        // Successive programs begin with different blocks, because the processes of a killed test may outlive it.
        let offset = std::process::id() as usize % firsts.len();
        firsts.rotate_left(offset);
        let (first, claim) = (firsts.into_iter())
            .find_map(|first| Some((first, UdpSocket::bind(loopback(first)).ok()?)))
            .unwrap_or_else(|| panic!("no port from {PORTS:?} is free"));
        self.claims.push(claim);
        self.unused = first + 1..first + BLOCK_SIZE;
    }
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// A loopback address whose port is free for UDP and TCP, and another one each time.
pub fn free_address() -> SocketAddr {
    static BLOCKS: Mutex<Blocks> = Mutex::new(Blocks {
        claims: Vec::new(),
        unused: 0..0,
    });
    let mut blocks = BLOCKS.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        let address = loopback(blocks.next_port());
        if UdpSocket::bind(address).is_ok() && TcpListener::bind(address).is_ok() {
            return address;
        }
    }
}

/// Ports that a test cannot choose. Each value is the port that stands for them.
#[derive(Clone, Copy)]
pub enum FixedPorts {
    /// Those of the examples, and of any node without `--listen`: from 7401, 8081 and 9081 on.
    Defaults = 12_000,
    /// 8201 to 8203, which the logs in the data directories of earlier releases name.
    Released = 12_001,
}

/// Keeps other tests off some [`FixedPorts`] until it is dropped. It must outlive the processes that use them.
#[must_use]
pub struct Claim {
    _socket: UdpSocket,
}

impl FixedPorts {
    /// Waits until no other test uses these ports.
    pub fn claim(self) -> Claim {
        loop {
            match UdpSocket::bind(loopback(self as u16)) {
                Ok(socket) => return Claim { _socket: socket },
                Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse, "{error}"),
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}
