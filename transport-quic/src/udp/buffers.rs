//! The kernel's buffers for the UDP socket, and the warning when it grants less than was requested.
//!
//! Most Linux machines cap them by default, and many clusters never notice. So a cap is logged once, and is a warning in the
//! status only while it makes the kernel drop packets.

use std::net::UdpSocket;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use funk::runtime::Environment;
use quinn::udp::UdpSocketState;
use tracing::{info, warn};

use crate::runtime::Tasks;

/// Requested for each direction, so that a burst from many peers is not lost.
const BUFFER_BYTES: usize = 2 << 20;
/// How often the kernel's count of dropped packets is read while the buffers are capped.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How long the warning stays after the last dropped packet.
const WARN_FOR: Duration = Duration::from_secs(600);

/// Requests large buffers. The kernel may grant less without an error.
pub(crate) fn enlarge(socket: &UdpSocket) {
    if let Ok(state) = UdpSocketState::new(socket.into()) {
        let _ = state.set_recv_buffer_size(socket.into(), BUFFER_BYTES);
        let _ = state.set_send_buffer_size(socket.into(), BUFFER_BYTES);
    }
}

/// The buffers of a socket that got less than was requested.
#[derive(Debug)]
pub(crate) struct CappedBuffers {
    description: String,
    is_dropping: AtomicBool,
}

impl CappedBuffers {
    /// Logs the cap and watches for dropped packets. `None`: the buffers are not capped.
    pub(crate) fn watch(socket: &UdpSocket, tasks: &Tasks) -> Option<Arc<Self>> {
        let state = UdpSocketState::new(socket.into()).ok()?;
        // Linux reports twice what it granted: the other half is for its bookkeeping.
        let factor = if cfg!(target_os = "linux") { 2 } else { 1 };
        let receive = state.recv_buffer_size(socket.into()).ok()? / factor;
        let send = state.send_buffer_size(socket.into()).ok()? / factor;
        let description = describe(receive, send)?;
        // A cluster on loopback is an experiment on one machine.
        let is_logged = !socket.local_addr().ok()?.ip().is_loopback();
        match is_logged {
            true => warn!("bursts of packets may be lost, because {description}"),
            false => info!("{description}"),
        }
        let capped = Arc::new(Self {
            description,
            is_dropping: AtomicBool::new(false),
        });
        if let Some(counter) = DropCounter::of(socket).filter(|_| receive < BUFFER_BYTES) {
            let environment = tasks.environment().clone();
            tasks.spawn(capped.clone().poll_drops(counter, environment, is_logged));
        }
        Some(capped)
    }

    pub(crate) fn warning(&self) -> Option<String> {
        let is_dropping = self.is_dropping.load(Ordering::Relaxed);
        is_dropping.then(|| format!("packets were dropped, because {}", self.description))
    }

    async fn poll_drops(
        self: Arc<Self>,
        counter: DropCounter,
        environment: Environment,
        mut is_logged: bool,
    ) {
        let (mut known, mut warn_until) = (0, Duration::ZERO);
        loop {
            environment.sleep(POLL_INTERVAL).await;
            let dropped = environment.blocking(move || counter.read()).await;
            let (dropped, now) = (dropped.flatten().unwrap_or(known), environment.monotonic());
            if std::mem::replace(&mut known, dropped) != dropped {
                warn_until = now + WARN_FOR;
            }
            self.is_dropping.store(now < warn_until, Ordering::Relaxed);
            if let Some(warning) = self.warning().filter(|_| !is_logged) {
                warn!("{warning}");
                is_logged = true;
            }
        }
    }
}

/// What is capped, and the remedy. `None`: nothing is.
fn describe(receive: usize, send: usize) -> Option<String> {
    let buffers = [("receive", "rmem", receive), ("send", "wmem", send)];
    let capped = buffers.iter().filter(|(.., bytes)| *bytes < BUFFER_BYTES);
    let (sizes, mut settings): (Vec<_>, Vec<_>) = capped
        .map(|(name, setting, bytes)| {
            (
                format!("the UDP {name} buffer at {} KiB", bytes >> 10),
                format!("net.core.{setting}_max={BUFFER_BYTES}"),
            )
        })
        .unzip();
    if !cfg!(target_os = "linux") {
        settings = vec![format!("kern.ipc.maxsockbuf={}", 4 * BUFFER_BYTES)];
    }
    (!sizes.is_empty()).then(|| {
        format!(
            "the kernel caps {}: run `sysctl -w {}` on the host, then restart the node",
            sizes.join(" and "),
            settings.join(" ")
        )
    })
}

/// Where Linux counts the packets that it dropped for one socket.
#[derive(Clone, Copy)]
struct DropCounter {
    table: &'static str,
    inode: u64,
}

impl DropCounter {
    #[cfg(target_os = "linux")]
    fn of(socket: &UdpSocket) -> Option<Self> {
        use std::os::fd::AsRawFd;
        use std::os::unix::fs::MetadataExt;

        let file = std::fs::metadata(format!("/proc/self/fd/{}", socket.as_raw_fd()));
        let table = match socket.local_addr().ok()?.is_ipv4() {
            true => "/proc/self/net/udp",
            false => "/proc/self/net/udp6",
        };
        let inode = file.ok()?.ino();
        Some(Self { table, inode })
    }

    #[cfg(not(target_os = "linux"))]
    fn of(_: &UdpSocket) -> Option<Self> {
        None
    }

    fn read(self) -> Option<u64> {
        let table = std::fs::read_to_string(self.table).ok()?;
        table.lines().find_map(|line| {
            // The inode is in the tenth column, and the drops are in the last.
            let mut columns = line.split_whitespace();
            let is_ours = columns.nth(9)?.parse() == Ok(self.inode);
            columns.next_back().filter(|_| is_ours)?.parse().ok()
        })
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_capped_is_named() {
        assert_eq!(describe(BUFFER_BYTES, BUFFER_BYTES), None);
        assert_eq!(
            describe(212_992, 212_992).unwrap(),
            "the kernel caps the UDP receive buffer at 208 KiB and the UDP send buffer at 208 KiB: run `sysctl -w \
             net.core.rmem_max=2097152 net.core.wmem_max=2097152` on the host, then restart the node"
        );
        assert!(!describe(BUFFER_BYTES, 212_992).unwrap().contains("rmem"));
    }
}
