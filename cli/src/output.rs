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

/// Completes when standard output has lost its reader. Stays pending where that cannot be seen, as with a file.
pub(crate) async fn stdout_closed() {
    #[cfg(unix)]
    {
        use tokio::io::{Interest, unix::AsyncFd};

        // Only its readiness is used, so the descriptor stays blocking.
        #[allow(deprecated, reason = "sound, because the descriptor is never replaced")]
        let stdout = AsyncFd::with_interest(std::io::stdout(), Interest::WRITABLE);
        if let Ok(stdout) = stdout {
            while let Ok(mut readiness) = stdout.writable().await {
                if readiness.ready().is_write_closed() {
                    return;
                }
                readiness.clear_ready();
            }
        }
    }
    std::future::pending().await
}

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
