//! The address at which peers reach a node. One that listens on all addresses of its machine finds out which, and follows it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Mutex;

use funk::internal::lock;

/// Documentation addresses (RFC 5737, RFC 3849): unassigned, but routed like any distant address.
const FAR: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

#[derive(Debug)]
pub(crate) struct OwnAddress {
    /// Empty if the address was given: then it stays.
    candidates: Vec<SocketAddr>,
    current: Mutex<SocketAddr>,
}

impl OwnAddress {
    /// An address that is known.
    pub(crate) fn given(addr: SocketAddr) -> Self {
        Self {
            candidates: Vec::new(),
            current: Mutex::new(addr),
        }
    }

    /// That of a socket which listens on all addresses: the one from which packets leave to these peers, or to far away.
    pub(crate) fn find(bound: SocketAddr, peers: &[SocketAddr]) -> Self {
        let far = FAR.map(|ip| SocketAddr::new(ip, bound.port()));
        let local = [
            IpAddr::from(Ipv4Addr::LOCALHOST),
            Ipv6Addr::LOCALHOST.into(),
        ];
        let local = local.map(|ip| SocketAddr::new(ip, bound.port()));
        let (near, peers): (Vec<_>, Vec<_>) =
            peers.iter().partition(|peer| peer.ip().is_loopback());
        let all = peers.into_iter().chain(far).chain(near).chain(local);
        // A socket for IPv6 carries IPv4 as well.
        let candidates: Vec<_> = all.filter(|to| bound.is_ipv6() || to.is_ipv4()).collect();
        let first = candidates.iter().find_map(|to| source_towards(*to));
        let ip = first.unwrap_or(Ipv4Addr::LOCALHOST.into());
        Self {
            candidates,
            current: Mutex::new(SocketAddr::new(ip, bound.port())),
        }
    }

    pub(crate) fn get(&self) -> SocketAddr {
        *lock(&self.current)
    }

    /// Whether it may change.
    pub(crate) fn is_followed(&self) -> bool {
        !self.candidates.is_empty()
    }

    /// Switches to another address if the machine has lost this one, or has gained a better one than loopback. Returns whether it
    /// did.
    pub(crate) fn refresh(&self) -> bool {
        let current = self.get();
        if !current.ip().is_loopback() && is_here(current.ip()) {
            return false;
        }
        let sources = self.candidates.iter().find_map(|to| source_towards(*to));
        let Some(ip) = sources.filter(|ip| *ip != current.ip()) else {
            return false;
        };
        let mut stored = lock(&self.current);
        *stored = SocketAddr::new(ip, current.port());
        true
    }
}

/// The address from which packets to a peer would leave. Nothing is sent: the system only looks the route up.
fn source_towards(peer: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match peer {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    let source = socket.local_addr().ok()?.ip();
    (!source.is_unspecified()).then_some(source)
}

fn is_here(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_one_that_this_machine_has() {
        for bound in ["0.0.0.0:7401", "[::]:7401"] {
            let own = OwnAddress::find(bound.parse().unwrap(), &[]);
            let addr = own.get();
            assert!(own.is_followed() && is_here(addr.ip()), "{addr}");
            assert_eq!(addr.port(), 7_401);
            assert!(!own.refresh(), "nothing has changed");
        }
    }

    #[test]
    fn one_that_is_gone_is_replaced() {
        let own = OwnAddress::find("0.0.0.0:7401".parse().unwrap(), &[]);
        let found = own.get();
        *own.current.lock().unwrap() = "192.0.2.7:7401".parse().unwrap();
        assert!(own.refresh());
        assert_eq!(own.get(), found);
    }

    #[test]
    fn one_that_was_given_stays() {
        let own = OwnAddress::given("192.0.2.7:7401".parse().unwrap());
        assert!(!own.is_followed());
    }
}
