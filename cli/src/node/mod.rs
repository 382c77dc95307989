//! `funk node`: runs one node with the counter service until a signal stops it.

pub(crate) mod printer;
mod saving;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use funk::runtime::Environment;
use funk::{Builder, Cluster, Ending, Event, Events, Notice, Signals};
use funk_cluster::internal::web::Web;
use funk_cluster::internal::{open_files, supervisor};
use funk_config::internal::{HostPort, host_port_or_port};
use funk_config::{Config, Loaded};
use funk_proxy::Saves;

use crate::counter::{Counter, CounterState};
use crate::failure::{ERROR, Failure, NOT_LEFT, SUPERSEDED};
use printer::{End, Printer};
use saving::SaveSignal;

/// A stopping node waits for no peer. This limits the wait if it hangs anyway, for example on its disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits the wait for the final events, which a node that hangs never sends.
const FINAL_EVENTS_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) const EXAMPLES: &str = "\
Examples:
  funk node                                            several on one machine form a cluster
  funk node --tls certs --name n1                      the same on a network that lets mDNS through
  funk node --name n1 --listen 127.0.0.1:7401 --join 127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403 --bootstrap-expect 3
  funk node --name n2 --listen 127.0.0.1:7402 --join 127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403 --bootstrap-expect 3
  funk node --name n4 --listen 127.0.0.1:7404 --join 127.0.0.1:7401             only join, never form a cluster
  funk node --name n1 --listen 192.0.2.1:7401 --tls certs --join 192.0.2.2:7401  other machines: see `funk ca --help`
  funk node --name n1 --listen 0.0.0.0:7401 --tls certs --join nodes.example:7401    all addresses of this machine

All nodes can get the same --join list, which may contain their own address. Start them in any order, or all at once.

Every flag above except --json, --http and --http-host can also be set by an environment variable (FUNK_DATA_DIR for
--data-dir) or in the TOML file of --config. `funk config check` shows the effective values and their sources.

With --data-dir, everything the node acknowledges is on its disk, and after a restart it resumes from there. Without it
the log is kept in memory only: a restarted node gets everything from the others, and if all nodes stop, the cluster's
state is lost.

On SIGTERM or SIGINT the node hands its shards to other nodes and leaves the cluster, within --shutdown-timeout. A second
signal stops it at once. You can stop all nodes together: each exits with status 0 once all of them have released
their shards. If they have data directories, nothing is lost, and the cluster resumes when most of them are started
again. On SIGUSR1 the node writes its log and state to a new data directory: see `funk recover --help`.

With --json, every line on standard output is an object with `at_ms` (milliseconds of the machine's monotonic clock)
and `event`. The first is {\"event\":\"listening\",\"addr\":..,\"node\":..,\"boot\":..}, the last
{\"event\":\"stopped\",\"reason\":..} with the reason left, stopped, superseded or failed.
Shards that a `shards_gained` event counts are counted again by a later `shards_released`, unless the node is killed.

Exit status:
  0  the node left the cluster, on a signal or because an operator removed it
  1  an error that a restart may cure, such as a full disk or a panic
  2  invalid arguments
  3  it stopped without leaving: --shutdown-timeout expired, or a second signal arrived
  4  it cannot listen on an address
  5  a newer process runs under the same node name
  6  the data directory cannot be used: not writable, corrupt, in use, or another node's. The message says what to do

The log on standard error has warnings and errors. For more, set FUNK_LOG to info, to debug, or to a filter such as
funk=debug. Lines that standard output or standard error does not accept are dropped and counted: they never stop the node.";

/// Arguments that `funk node` and `funk proxy` share.
#[derive(Args, Clone, Debug)]
pub(crate) struct NodeArgs {
    #[command(flatten)]
    config: Config,
    /// Print events as JSON, one object per line
    #[arg(long)]
    json: bool,
    /// `config` with the variables and the file, if those have been read already.
    #[arg(skip)]
    pub(crate) loaded: Option<Loaded>,
}

/// Arguments of `funk node`.
#[derive(Args, Clone, Debug)]
pub(crate) struct CountingNodeArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// TCP address for the console, probes and monitoring over HTTP: /console, /livez, /readyz, /settledz, /status and /metrics. A port alone
    /// listens on this machine only
    #[arg(long, value_name = "ADDR", value_parser = host_port_or_port)]
    http: Option<HostPort>,
    /// Host names that requests to --http may use, besides its addresses and `localhost`
    #[arg(
        long,
        value_name = "NAME,...",
        value_delimiter = ',',
        requires = "http"
    )]
    http_host: Vec<String>,
}

/// Runs a node with the service of counters.
pub(crate) async fn run(mut arguments: CountingNodeArgs) -> Result<u8, Failure> {
    let loaded = arguments.node.config.clone().load()?;
    arguments.node.loaded = Some(loaded.with_disposable_state()?);
    let web = match &arguments.http {
        Some(address) => Some(Web::bind("--http", address, arguments.http_host).await?),
        None => None,
    };
    let counters = |builder: Builder, lines: &Arc<Printer>| {
        let (state, lines) = (CounterState::default(), lines.clone());
        let service = Counter {
            replica: state.replica.clone(),
            on_release: Box::new(move |shards| lines.released(shards)),
        };
        builder.service(service).state(state)
    };
    let started = |cluster: &Cluster, lines: &Printer| {
        if let Some(web) = web {
            lines.serves_health(web.serve(cluster));
        }
        None
    };
    run_with(arguments.node, counters, started).await
}

/// Runs a node with what `describe` adds, until it is signalled or stops by itself. Calls `started` once it runs.
pub(crate) async fn run_with(
    arguments: NodeArgs,
    describe: impl FnOnce(Builder, &Arc<Printer>) -> Builder,
    started: impl FnOnce(&Cluster, &Printer) -> Option<Saves>,
) -> Result<u8, Failure> {
    // First of all, so that an early signal does not kill the process.
    let failed = |error| Failure::error(format!("cannot listen for signals: {error}"));
    let mut signals = Signals::new().map_err(failed)?;
    let mut save = SaveSignal::new().map_err(failed)?;
    open_files::raise_limit();
    let loaded = arguments.loaded.map_or_else(|| arguments.config.load(), Ok);
    let prepared = loaded?.prepare()?;
    let (addr, timeout) = (prepared.local_addr(), prepared.shutdown_timeout());
    let no_thread = |error| Failure::error(format!("cannot start a thread: {error}"));
    let lines = Arc::new(Printer::new(arguments.json).map_err(no_thread)?);
    let cluster = prepared.start(|builder| describe(builder, &lines)).await?;
    lines.listening(addr, cluster.instance(), cluster.name());
    let saves = started(&cluster, &lines);
    let status = watch(timeout, saves, &cluster, (&mut signals, &mut save), &lines).await;
    if status == SUPERSEDED {
        return Err(Failure::superseded(&cluster));
    }
    match cluster.failure() {
        Some(reason) => Err(Failure::new(status, reason)),
        None => Ok(status),
    }
}

/// Prints what happens until the node has ended; the exit status.
async fn watch(
    timeout: Duration,
    saves: Option<Saves>,
    cluster: &Cluster,
    (signals, save): (&mut Signals, &mut SaveSignal),
    lines: &Printer,
) -> u8 {
    let mut event_log = EventLog {
        events: cluster.events(),
        lines,
        superseded: false,
    };
    // Until a signal comes, or the node ends by itself.
    let asked = loop {
        tokio::select! {
            biased;
            () = signals.next() => break true,
            () = save.next() => match cluster.save_to_new_directory().await {
                Ok(dir) => lines.saved(&dir),
                Err(error) => tracing::error!(error, "this node's log and state could not be saved"),
            },
            more = event_log.next() => if !more { break false },
        }
    };
    let ending = if asked {
        leave(timeout, saves, cluster, signals, &mut event_log).await
    } else {
        None
    };
    let end = if event_log.superseded {
        End::Superseded
    } else if cluster.failure().is_some() {
        End::Failed
    // By itself it only leaves if an operator has removed it.
    } else if !asked || ending == Some(Ending::Left) {
        End::Left
    } else {
        End::Stopped
    };
    lines.stopped(end);
    match end {
        End::Left => 0,
        End::Stopped => NOT_LEFT,
        End::Superseded => SUPERSEDED,
        End::Failed => ERROR,
    }
}

/// Leaves, or stops the node at a second signal (`None`).
async fn leave(
    timeout: Duration,
    saves: Option<Saves>,
    cluster: &Cluster,
    signals: &mut Signals,
    event_log: &mut EventLog<'_>,
) -> Option<Ending> {
    let environment = Environment::current();
    event_log.lines.leaving(timeout);
    supervisor::leaving(timeout);
    let mut shutdown = pin!(async {
        let until = environment.now() + timeout;
        if let Some(saves) = saves {
            saves.finish(timeout).await;
        }
        cluster.shutdown(until.since(environment.now())).await
    });
    let mut more = true;
    let ending = loop {
        tokio::select! {
            biased;
            ending = &mut shutdown => break Some(ending),
            () = signals.next() => break None,
            still = event_log.next(), if more => more = still,
        }
    };
    if ending.is_none() {
        environment.timeout(STOP_TIMEOUT, cluster.stop()).await;
    }
    let final_events = async {
        while more {
            more = event_log.next().await;
        }
    };
    environment
        .timeout(FINAL_EVENTS_TIMEOUT, final_events)
        .await;
    ending
}

/// Prints the node's events.
struct EventLog<'a> {
    events: Events,
    lines: &'a Printer,
    /// A newer incarnation of this node exists.
    superseded: bool,
}

impl EventLog<'_> {
    /// Prints the next event; `false`: the node has ended.
    async fn next(&mut self) -> bool {
        let Some(notice) = self.events.next().await else {
            return false;
        };
        self.superseded |= matches!(notice, Notice::Event(Event::Superseded { .. }));
        self.lines.notice(&notice);
        supervisor::notice(&notice);
        true
    }
}
