//! Standard output and standard error, which may be closed, full or never read.

use std::backtrace::{Backtrace, BacktraceStatus};

pub(crate) use funk_cluster::internal::output::*;

/// Like `eprintln!`, which panics if the line cannot be written.
macro_rules! errln {
    ($($format:tt)*) => {
        $crate::output::write_stderr((format!($($format)*) + "\n").as_bytes())
    };
}
pub(crate) use errln;

/// From now on, a panic does not wait for standard error either.
pub(crate) fn queue_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let (thread, backtrace) = (std::thread::current(), Backtrace::capture());
        errln!("thread '{}' {panic}", thread.name().unwrap_or("unnamed"));
        if backtrace.status() == BacktraceStatus::Captured {
            errln!("{backtrace}");
        }
    }));
}
