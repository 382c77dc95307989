//! Reports the node's state to the service manager, for systemd's `Type=notify`.

use std::time::Duration;

use funk::{Event, NodeState, Notice};

/// How long a leaving node may exceed its shutdown timeout before the service manager kills it.
const GRACE: Duration = Duration::from_secs(10);

/// Reports the node's current state. The node counts as started when it first serves.
pub fn notice(notice: &Notice) {
    match notice {
        Notice::Event(Event::StateChanged { to, .. }) => {
            notify(&to.to_string(), *to == NodeState::Operational, None);
        }
        Notice::Event(Event::StandsStill(standstill)) => {
            notify(&standstill.to_string(), false, None);
        }
        _ => {}
    }
}

/// The node leaves the cluster: it must not be killed meanwhile.
pub fn leaving(timeout: Duration) {
    notify("leaving the cluster", false, Some(timeout + GRACE));
}

#[cfg(unix)]
fn notify(status: &str, serves: bool, stop_timeout: Option<Duration>) {
    use sd_notify::NotifyState;

    // Each line is a message of its own.
    let status = status.replace(['\n', '\r'], " ");
    let mut states = vec![NotifyState::Status(&status)];
    if serves {
        states.push(NotifyState::Ready);
    }
    if let Some(timeout) = stop_timeout {
        let timeout = u32::try_from(timeout.as_micros()).unwrap_or(u32::MAX);
        states.extend([
            NotifyState::Stopping,
            NotifyState::ExtendTimeoutUsec(timeout),
        ]);
    }
    // Does nothing if no service manager listens.
    if let Err(error) = sd_notify::notify(&states) {
        tracing::warn!(%error, "cannot report this node's state to the service manager");
    }
}

#[cfg(not(unix))]
fn notify(_: &str, _: bool, _: Option<Duration>) {}
