//! Termination signals, and the graceful shutdown of a node that runs a server.

use std::error::Error;
use std::io;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::maybe_done;

use super::cluster::Cluster;
use crate::node::Ending;

/// A server gets the timeout divided by this for its short requests, and as much again to close its streams.
const SERVER_DIVISOR: u32 = 8;

impl Cluster {
    /// Returns a future that completes on SIGTERM or Ctrl-C (see [`Signals`]), or when the node has stopped by itself.
    ///
    /// Call [`shutdown`](Self::shutdown) then. If the program has a server, see [`run_server`](Self::run_server).
    ///
    /// Needs the feature `signal`. From this call on these signals do not kill the process any more.
    ///
    /// # Errors
    ///
    /// Fails if the signal handlers cannot be installed.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    pub fn shutdown_signal(&self) -> io::Result<impl Future<Output = ()> + Send + use<>> {
        let mut signals = Signals::new()?;
        let ended = self.ended();
        Ok(async move {
            tokio::select! {
                () = signals.next() => {}
                () = ended => {}
            }
        })
    }

    /// Runs a server until it exits or [`shutdown_signal`](Self::shutdown_signal) completes, then shuts the node down. The
    /// shutdown takes at most slightly longer than `timeout`. Needs the feature `signal`.
    ///
    /// Give the server a `shutdown_signal` too, so that it stops accepting connections:
    ///
    /// ```ignore
    /// let server = axum::serve(listener, router).with_graceful_shutdown(cluster.shutdown_signal()?);
    /// cluster.run_server(server, Duration::from_secs(8)).await?;
    /// ```
    ///
    /// Awaiting the server and then calling [`shutdown`](Self::shutdown) can hang: the server waits for its streams, and these
    /// wait for [`draining`](crate::ShardGuard::draining), which only the shutdown causes. So the server gets an eighth of the
    /// time before the node hands its shards over, and another eighth afterwards.
    ///
    /// # Errors
    ///
    /// Returns the server's error once the node has shut down, or an error if signal handlers cannot be installed.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the server. The node keeps running, or keeps leaving if its [`shutdown`](Self::shutdown) has
    /// begun.
    pub async fn run_server<E: Into<Box<dyn Error + Send + Sync>>>(
        &self,
        server: impl IntoFuture<Output = Result<(), E>>,
        timeout: Duration,
    ) -> io::Result<Ending> {
        let signal = self.shutdown_signal()?;
        let mut server = pin!(maybe_done(server.into_future()));
        tokio::select! {
            () = signal => {}
            () = &mut server => {}
        }
        let (environment, part) = (&self.node().environment, timeout / SERVER_DIVISOR);
        environment.timeout(part, &mut server).await;
        let mut shutdown = pin!(self.shutdown(timeout - 2 * part));
        let ending = tokio::select! {
            ending = &mut shutdown => ending,
            () = &mut server => shutdown.await,
        };
        environment.timeout(part, &mut server).await;
        let served = server.take_output().unwrap_or(Ok(()));
        served.map(|()| ending).map_err(io::Error::other)
    }
}

/// Waits for termination signals. Needs the feature `signal`.
///
/// These are SIGTERM and SIGINT (Ctrl-C); on Windows Ctrl-C, Ctrl-Break, the closing of the console, and the shutdown
/// of the system. For a server that shuts down gracefully see [`Cluster::run_server`].
#[derive(Debug)]
pub struct Signals {
    #[cfg(unix)]
    terminate: tokio::signal::unix::Signal,
    #[cfg(unix)]
    interrupt: tokio::signal::unix::Signal,
    #[cfg(windows)]
    ctrl_c: tokio::signal::windows::CtrlC,
    #[cfg(windows)]
    ctrl_break: tokio::signal::windows::CtrlBreak,
    #[cfg(windows)]
    close: tokio::signal::windows::CtrlClose,
    #[cfg(windows)]
    shutdown: tokio::signal::windows::CtrlShutdown,
}

impl Signals {
    /// Starts to listen for the signals. From now on they do not kill the process any more, so it must exit by itself.
    ///
    /// # Errors
    ///
    /// Fails if the signal handlers cannot be installed.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    pub fn new() -> io::Result<Self> {
        #[cfg(unix)]
        {
            use tokio::signal::unix::{SignalKind, signal};
            Ok(Self {
                terminate: signal(SignalKind::terminate())?,
                interrupt: signal(SignalKind::interrupt())?,
            })
        }
        #[cfg(windows)]
        {
            use tokio::signal::windows;
            Ok(Self {
                ctrl_c: windows::ctrl_c()?,
                ctrl_break: windows::ctrl_break()?,
                close: windows::ctrl_close()?,
                shutdown: windows::ctrl_shutdown()?,
            })
        }
    }

    /// Waits for the next signal. Several that arrive at the same moment may count as one.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: no signal is lost if the future is dropped.
    pub async fn next(&mut self) {
        #[cfg(unix)]
        tokio::select! {
            biased;
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
        #[cfg(windows)]
        tokio::select! {
            biased;
            _ = self.ctrl_c.recv() => {}
            _ = self.ctrl_break.recv() => {}
            _ = self.close.recv() => {}
            _ = self.shutdown.recv() => {}
        }
    }
}
