//! Obsolete: remove `base2histogram` from `[patch.crates-io]` in your manifest.
//!
//! This crate replaced openraft's histograms, which openraft no longer allocates. It stays so that manifests that name it still
//! build.

use std::fmt;
use std::marker::PhantomData;

/// Forgets every value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    /// An empty one, as it will stay.
    #[allow(
        clippy::new_without_default,
        reason = "openraft makes them by this name only"
    )]
    pub fn new() -> Self {
        Self(PhantomData)
    }

    /// Takes a value, and forgets it.
    pub fn record(&mut self, _value: u64) {}

    /// Takes a value that was seen several times, and forgets it.
    pub fn record_n(&mut self, _value: u64, _times: u64) {}

    /// Those of no values: all are 0.
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// What is known of the values of a histogram.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[allow(missing_docs, reason = "the names are those of the percentiles")]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not counted")
    }
}

/// A chart of several histograms, without any.
#[derive(Clone, Default, Debug)]
pub struct AsciiChart<T = ()>(PhantomData<T>);

impl<T> AsciiChart<T> {
    /// An empty one, as it will stay.
    #[allow(
        clippy::new_without_default,
        reason = "openraft makes them by this name only"
    )]
    pub fn new() -> Self {
        Self(PhantomData)
    }

    /// Leaves out the histogram.
    pub fn add(self, _name: &str, _histogram: Histogram<T>) -> Self {
        self
    }
}
