//! An [`App`] as a process: from its settings to its exit status.

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use funk::runtime::Environment;
use funk::{Cluster, Ending, Event, Events, Notice, Signals};
use funk_http::Sharded;
use tokio::net::TcpListener;

use crate::App;
use crate::internal::failure::{Failure, NOT_LEFT};
use crate::internal::server::{Limits, Port};
use crate::internal::web::{Web, listen};
use crate::internal::{open_files, output, supervisor};
use crate::settings::Settings;

/// Limits the wait for a node that hangs, for example on its disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

impl App {
    /// Runs the node until SIGTERM or Ctrl-C, then hands its shards over. Return the result from `main`.
    ///
    /// It serves HTTP/1 and HTTP/2 without TLS, answers probes on a second port, notifies systemd, and raises the limit on open
    /// files. It logs to standard error without blocking, unless the program has installed a `tracing` subscriber. Errors are
    /// printed, and have the exit statuses of `funk node`.
    ///
    /// Each setting of [`Config`](funk_config::Config) is read from its `FUNK_*` variable, or the file in `FUNK_CONFIG`. So are these:
    ///
    /// | variable | meaning | default |
    /// | --- | --- | --- |
    /// | `FUNK_LOCAL_NODE` | run as [node N on this machine](funk_config::local_node) | 1, unless `listen`, `join`, `tls` or `discover` is set |
    /// | `FUNK_HTTP` | the address of the routes | 127.0.0.1, port 8080 + N |
    /// | `FUNK_NODE_HTTP` | the address of the [probes](funk_http::health::routes) | 127.0.0.1, port 9080 + N |
    /// | `FUNK_NODE_HTTP_HOST` | host names that requests for probes may use | |
    /// | `FUNK_STATE` | `log`, or a PostgreSQL URL | `log` |
    /// | `FUNK_STATE_OWNER` | a name by which a new cluster [takes over the database](funk_state::EntitiesBuilder::store_owner) of the one before | |
    /// | `FUNK_FEED` | how many MiB of changes the [feed](funk_state::feed) keeps | no feed |
    /// | `FUNK_AWAIT_RESTORE` | a new cluster serves no entity until a backup is restored | `false` |
    pub async fn run(self) -> ExitCode {
        let _flush = output::FlushAtExit;
        match self.try_run().await {
            Ok(()) => ExitCode::SUCCESS,
            Err(failure) => {
                let message = funk_config::internal::hide_passwords(&failure.message);
                output::write_stderr(format!("error: {message}\n").as_bytes());
                ExitCode::from(failure.status)
            }
        }
    }

    async fn try_run(mut self) -> Result<(), Failure> {
        output::queue_stderr().map_err(Failure::error)?;
        output::start_log(output::LOG_DEFAULT_OF_NODES);
        open_files::raise_limit();
        let settings = Settings::load(self.config.clone())?;
        if let Some(url) = &settings.store {
            self = self
                .store_url(url)
                .map_err(|error| Failure::bad_arguments(format!("FUNK_STATE: {error}")))?;
        }
        if let Some(bytes) = settings.feed_bytes {
            self = self.entities(|entities| entities.feed(bytes));
        }
        if let Some(name) = &settings.store_owner {
            self = self.entities(|entities| entities.store_owner(name));
        }
        if settings.awaits_restore {
            self = self.entities(|entities| entities.await_restore(true));
        }
        // All ports first: a node that cannot serve must not join.
        let (listener, address) = listen("FUNK_HTTP", &settings.http).await?;
        let web = Web::bind("FUNK_NODE_HTTP", &settings.probes, settings.probe_hosts).await?;
        let node = settings.node.prepare()?;
        let timeout = node.shutdown_timeout();
        let (describe, service, _) = self.into_parts(|_| ());
        let cluster = node.start(describe).await?;
        let environment = Environment::current();
        let events = environment.spawn(report(cluster.events()));
        let (service, probes) = (service(&cluster), web.serve(&cluster));
        let name = cluster.node_id();
        output::write_stderr(
            format!("{name} listens on http://{address} (console: http://{probes}/console)\n")
                .as_bytes(),
        );
        let ending = serve(&cluster, listener, service, timeout).await;
        let stopped = environment.timeout(STOP_TIMEOUT, async {
            cluster.stop().await;
            events.await
        });
        let is_superseded = matches!(stopped.await, Some(Ok(true)));
        match (ending.map_err(Failure::error)?, cluster.failure()) {
            _ if is_superseded => Err(Failure::superseded(&cluster)),
            (_, Some(reason)) => Err(Failure::error(reason)),
            // A node that an operator has removed has stopped by itself.
            (Some(Ending::Left | Ending::Stopped), None) => Ok(()),
            (Some(ending), None) => Err(Failure::new(NOT_LEFT, ending)),
            (None, None) => Err(Failure::new(NOT_LEFT, "stopped by a second signal")),
        }
    }
}

/// Serves until the node has shut down, or until a second signal (`None`).
async fn serve(
    cluster: &Cluster,
    listener: TcpListener,
    service: Sharded,
    timeout: Duration,
) -> io::Result<Option<Ending>> {
    let port = Port::new(listener, Limits::of_routes());
    let shutdown = cluster.shutdown_signal()?;
    let server = async {
        port.serve_until(service, shutdown).await;
        io::Result::Ok(())
    };
    let mut signals = Signals::new()?;
    let second_signal = async {
        signals.next().await;
        supervisor::leaving(timeout);
        signals.next().await;
    };
    tokio::select! {
        ending = cluster.run_server(server, timeout) => ending.map(Some),
        () = second_signal => Ok(None),
    }
}

/// Reports the node's state to systemd until the node stops. Returns whether a newer process has taken its name.
async fn report(mut events: Events) -> bool {
    let mut is_superseded = false;
    while let Some(notice) = events.next().await {
        is_superseded |= matches!(notice, Notice::Event(Event::Superseded { .. }));
        supervisor::notice(&notice);
    }
    is_superseded
}
