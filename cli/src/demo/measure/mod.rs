//! The demo's measurements, which use their own clock and ledger instead of trusting the library.

pub(crate) mod counts;
pub(crate) mod ledger;

use std::time::Duration;

pub(crate) use funk_cli::stalls::{machine, now, windows};

/// A duration in milliseconds, to the microsecond. A non-zero duration is never rounded to zero.
pub(crate) fn milliseconds(span: Duration) -> f64 {
    span.as_nanos().div_ceil(1_000) as f64 / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nanosecond_is_not_nothing() {
        assert_eq!(milliseconds(Duration::ZERO), 0.0);
        assert_eq!(milliseconds(Duration::from_nanos(1)), 0.001);
        assert_eq!(milliseconds(Duration::from_micros(12_345)), 12.345);
    }
}
