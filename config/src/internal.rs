//! What the program `funk` needs of this crate. Not covered by semantic versioning.
//!
//! `Config::load_beside` belongs here too, but needs the private parts of `layers.rs`.

use std::time::Duration;

pub use crate::host_port::{HostPort, host_port, host_port_or_port};
pub use crate::passwords::hide_passwords;

/// Certificates from files, for the commands that are no nodes.
pub mod credentials {
    pub use crate::credentials::*;
}

/// Seconds, with a fraction if need be; at most a day.
pub fn seconds(text: &str) -> Result<Duration, String> {
    const MAX: f64 = 86_400.0;
    match text.parse::<f64>() {
        Ok(seconds) if (0.0..=MAX).contains(&seconds) => Ok(Duration::from_secs_f64(seconds)),
        _ => Err(format!("expected seconds from 0 to {MAX}, for example 2.5")),
    }
}
