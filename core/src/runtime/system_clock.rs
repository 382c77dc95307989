//! Reads the clocks of the operating system: one that counts a suspend, and one that may stop in it.

use std::time::Duration;

use crate::types::time::Time;

#[cfg(target_os = "linux")]
pub(super) fn system_now() -> Time {
    clock(rustix::time::ClockId::Boottime)
}

#[cfg(target_os = "linux")]
pub(super) fn system_monotonic() -> Duration {
    clock(rustix::time::ClockId::Monotonic).since(Time::default())
}

#[cfg(any(target_os = "linux", target_vendor = "apple"))]
fn clock(id: rustix::time::ClockId) -> Time {
    let now = rustix::time::clock_gettime(id);
    Time(now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64)
}

/// Apple's CLOCK_MONOTONIC counts sleep, whereas the standard library's clock does not.
#[cfg(target_vendor = "apple")]
pub(super) fn system_now() -> Time {
    use std::sync::atomic::{AtomicU64, Ordering};

    // The system derives it from the wall clock and the time of boot. A correction of those must not move it back.
    static LATEST: AtomicU64 = AtomicU64::new(0);
    let Time(now) = clock(rustix::time::ClockId::Monotonic);
    Time(now.max(LATEST.fetch_max(now, Ordering::Relaxed)))
}

// Elsewhere the standard library's clock serves for both, and may stop in suspend.
#[cfg(not(any(target_os = "linux", target_vendor = "apple")))]
pub(super) fn system_now() -> Time {
    Time::default() + system_monotonic()
}

#[cfg(not(target_os = "linux"))]
#[allow(clippy::disallowed_methods, reason = "the seam itself")]
pub(super) fn system_monotonic() -> Duration {
    static ORIGIN: std::sync::OnceLock<std::time::Instant> = std::sync::OnceLock::new();
    ORIGIN.get_or_init(std::time::Instant::now).elapsed() + Duration::from_secs(1)
}
