//! On SIGUSR1 a node writes its log and state to a new data directory, which `funk recover` needs if the node has none.

use std::io;

/// SIGUSR1, on systems that have it.
pub(super) struct SaveSignal {
    #[cfg(unix)]
    signal: tokio::signal::unix::Signal,
}

impl SaveSignal {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            #[cfg(unix)]
            signal: tokio::signal::unix::signal(tokio::signal::unix::SignalKind::user_defined1())?,
        })
    }

    pub(super) async fn next(&mut self) {
        #[cfg(unix)]
        self.signal.recv().await;
        #[cfg(not(unix))]
        std::future::pending::<()>().await;
    }
}
