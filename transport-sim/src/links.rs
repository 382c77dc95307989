//! Links with a limited rate. Each has one queue, which all packets and streams in its direction share.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Weak;
use std::time::Duration;

use turmoil::net::UdpSocket;

/// A queue holds what its link carries in this time.
const QUEUE_DURATION: Duration = Duration::from_millis(100);
/// The queue of a very slow link still holds a few packets.
const MIN_QUEUE_BYTES: usize = 12_000;
/// A stream sends what the link carries in this time at once, so that it does not hold up other streams for long.
const PIECE_DURATION: Duration = Duration::from_millis(5);
/// A stream sends at least the size of one packet at once.
const MIN_PIECE_BYTES: usize = 1_200;

/// The sending host and the receiving host.
pub(crate) type Direction = (IpAddr, IpAddr);

/// The links that have a limit, or have had one.
#[derive(Default)]
pub(crate) struct Links(BTreeMap<Direction, Link>);

#[derive(Default)]
struct Link {
    bytes_per_second: Option<u64>,
    /// When everything in the queue will have been sent.
    idle_at: Duration,
    packets: VecDeque<Packet>,
}

/// A datagram in a queue.
pub(crate) struct Packet {
    sent_at: Duration,
    /// Weak, so that a queue does not keep a port in use.
    socket: Weak<UdpSocket>,
    to: SocketAddr,
    bytes: Vec<u8>,
}

impl Packet {
    pub(crate) fn send(self) {
        if let Some(socket) = self.socket.upgrade() {
            let _ = socket.try_send_to(&self.bytes, self.to);
        }
    }
}

/// What a link does with a datagram.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Admission {
    Unlimited,
    /// [`Links::take_due`] returns it from this time on.
    Queued(Duration),
    Dropped,
}

impl Link {
    fn duration_of(&self, bytes: usize) -> Option<Duration> {
        let rate = self.bytes_per_second?;
        Some(Duration::from_nanos(bytes as u64 * 1_000_000_000 / rate))
    }

    /// Returns when these bytes will have been sent, or `None` without a limit.
    fn reserve(&mut self, now: Duration, bytes: usize) -> Option<Duration> {
        self.idle_at = self.idle_at.max(now) + self.duration_of(bytes)?;
        Some(self.idle_at)
    }
}

impl Links {
    pub(crate) fn set_rate(&mut self, direction: Direction, bytes_per_second: Option<u64>) {
        self.0.entry(direction).or_default().bytes_per_second = bytes_per_second;
    }

    /// Queues a datagram, unless the queue is full.
    pub(crate) fn admit(
        &mut self,
        now: Duration,
        from: IpAddr,
        socket: Weak<UdpSocket>,
        to: SocketAddr,
        bytes: &[u8],
    ) -> Admission {
        let Some(link) = self.0.get_mut(&(from, to.ip())) else {
            return Admission::Unlimited;
        };
        let capacity = link.duration_of(MIN_QUEUE_BYTES);
        if capacity.is_some_and(|capacity| link.idle_at > now + capacity.max(QUEUE_DURATION)) {
            return Admission::Dropped;
        }
        let Some(sent_at) = link.reserve(now, bytes.len()) else {
            return Admission::Unlimited;
        };
        link.packets.push_back(Packet {
            sent_at,
            socket,
            to,
            bytes: bytes.to_vec(),
        });
        Admission::Queued(sent_at)
    }

    /// Removes the datagrams whose time has come, in their order.
    pub(crate) fn take_due(&mut self, now: Duration, direction: Direction) -> Vec<Packet> {
        let packets = &mut self.0.entry(direction).or_default().packets;
        std::iter::from_fn(|| packets.pop_front_if(|packet| packet.sent_at <= now)).collect()
    }

    /// Queues a piece of a stream, and returns how long its sender must wait. It is never dropped, because turmoil's TCP does not
    /// retransmit.
    pub(crate) fn reserve(
        &mut self,
        now: Duration,
        direction: Direction,
        bytes: usize,
    ) -> Option<Duration> {
        Some(self.0.get_mut(&direction)?.reserve(now, bytes)? - now)
    }

    /// The largest piece of a stream, if the link has a limit.
    pub(crate) fn piece_bytes(&self, direction: Direction) -> Option<usize> {
        let rate = self.0.get(&direction)?.bytes_per_second?;
        Some(MIN_PIECE_BYTES.max((rate as f64 * PIECE_DURATION.as_secs_f64()) as usize))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_delays_packets_by_its_rate_and_drops_them_when_its_queue_is_full() {
        let [a, b] = [1, 2].map(|host| SocketAddr::from(([10, 0, 0, host], 1)));
        let (ms, direction) = (Duration::from_millis, (a.ip(), b.ip()));
        let mut links = Links::default();
        let send = |links: &mut Links, now, from: SocketAddr, to| {
            links.admit(ms(now), from.ip(), Weak::new(), to, &[0; 1_000])
        };
        links.set_rate(direction, Some(1_000_000));
        assert_eq!(send(&mut links, 0, b, a), Admission::Unlimited);
        for number in 1..=101 {
            assert_eq!(send(&mut links, 0, a, b), Admission::Queued(ms(number)));
        }
        assert_eq!(send(&mut links, 0, a, b), Admission::Dropped);
        assert_eq!(links.take_due(ms(10), direction).len(), 10);
        assert_eq!(links.reserve(ms(10), direction, 2_000), Some(ms(93)));
        assert_eq!(send(&mut links, 10, a, b), Admission::Queued(ms(104)));
        links.set_rate(direction, None);
        assert_eq!(send(&mut links, 10, a, b), Admission::Unlimited);
    }
}
