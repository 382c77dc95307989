//! Measures stalls: those of requests during a fault, and those of the machine itself.

pub mod machine;
pub mod windows;

use std::sync::OnceLock;

use funk::runtime::Environment;
use funk::time::Time;

/// The one clock that everything is measured by. All nodes run in this process, and a node that is not
/// simulated keeps its leases by this very clock, so that [`funk::ShardGuard::valid_until`] can be compared with it.
pub fn now() -> Time {
    static ENVIRONMENT: OnceLock<Environment> = OnceLock::new();
    ENVIRONMENT.get_or_init(Environment::system).now()
}
