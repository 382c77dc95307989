//! `funk dev`: copies of a program as a cluster on this machine, behind one address.

mod balancer;
mod chaos;
mod console;
mod data_dir;
mod fleet;
mod node;
mod options;
mod process;
mod process_table;
mod program;
mod report;
pub(crate) mod routes;

use std::ffi::OsStr;
use std::future::pending;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use funk::Signals;
use funk_cluster::internal::server::{Limits, Port};
use funk_cluster::internal::{open_files, web};
use tokio::net::TcpListener;
use tokio::sync::Notify;

use crate::arguments::HostPort;
use crate::failure::Failure;
use crate::{INTERRUPTED, output};
use data_dir::{CONSOLE_FILE, DataDir, SECRET_FILE};
use fleet::Fleet;
use node::{Launch, Node};
use options::Shared;
pub(crate) use options::{DevArgs, EXAMPLES, adapt_help};
use process::Process;
use report::Report;

/// For what sends no event, such as a port that begins to listen.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often the processes that the tests have started are looked up.
const DESCENDANTS_INTERVAL: Duration = Duration::from_secs(1);
/// A second signal within this time does not force the exit: `npm run` forwards the Ctrl-C that the terminal has sent already.
const REPEATED_SIGNAL: Duration = Duration::from_millis(300);
/// How long interrupted tests may take to exit.
const TEST_GRACE: Duration = Duration::from_secs(2);

pub(crate) async fn run(arguments: DevArgs) -> Result<u8, Failure> {
    let mut signals = Signals::new().map_err(Failure::error)?;
    output::queue_stderr().map_err(Failure::error)?;
    open_files::raise_limit();
    let (fleet, console) = prepare(&arguments).await?;
    let mut tests = None;
    let result = tokio::select! {
        biased;
        () = signals.next() => Ok(if arguments.test.is_some() { INTERRUPTED } else { 0 }),
        why = fleet.supervise() => Err(why),
        result = serve(&arguments, &fleet, &console, &mut tests) => result,
    };
    let stop = async {
        if let Some(tests) = &tests {
            tests.stop(TEST_GRACE).await;
        }
        fleet.stop().await;
    };
    let stopping = Instant::now();
    let forced = async {
        signals.next().await;
        while stopping.elapsed() < REPEATED_SIGNAL {
            signals.next().await;
        }
    };
    tokio::select! {
        () = stop => {}
        () = forced => fleet.kill().await,
    }
    let result = result.map_err(Failure::error);
    if fleet.report.is_ready() && (arguments.chaos || tests.is_some()) {
        fleet
            .report
            .finished(*result.as_ref().unwrap_or_else(|failure| &failure.status));
    }
    result
}

/// Checks the settings and opens all ports. Also returns the console's URL.
async fn prepare(arguments: &DevArgs) -> Result<(Arc<Fleet>, String), Failure> {
    let settings = Shared::load(arguments)?;
    let check_nodes = |nodes| match arguments.chaos && nodes < chaos::MIN_NODES {
        true => Err(Failure::bad_arguments(format!(
            "--chaos needs --nodes {} or more, not {nodes}, so that a majority survives each fault",
            chaos::MIN_NODES
        ))),
        false => Ok(()),
    };
    // Before a new directory records the number.
    arguments.nodes.map_or(Ok(()), check_nodes)?;
    let dir = DataDir::open(
        &settings.data_dir,
        arguments.nodes,
        settings.cluster.as_deref(),
    )
    .await?;
    check_nodes(dir.nodes)?;
    let (clients, address) = listen("--http", &settings.http).await?;
    let (console, console_address) = listen("--console", &arguments.console).await?;
    // Short enough to type, and exact as a number in JavaScript.
    let seed = arguments.seed.unwrap_or(rand::random::<u32>().into());
    let fleet = Arc::new(Fleet {
        nodes: (1..=dir.nodes)
            .map(Node::new)
            .collect::<io::Result<_>>()
            .map_err(Failure::error)?,
        report: Report::new(arguments.json, arguments.chaos.then_some(seed))
            .map_err(Failure::error)?,
        url: format!("{}://{address}", settings.scheme),
        used: Notify::new(),
        launch: Launch {
            funk: std::env::current_exe().map_err(Failure::error)?,
            program: arguments.program.clone(),
            settings,
            dir,
        },
    });
    let (routes, url) = console::routes(fleet.clone(), console_address);
    let dir = &fleet.launch.dir;
    dir.write_private(CONSOLE_FILE, &url)?;
    if fleet.launch.settings.needs_secret && !dir.path.join(SECRET_FILE).exists() {
        dir.write_private(SECRET_FILE, &format!("{:032x}", rand::random::<u128>()))?;
    }
    let clients = Port::new(clients, Limits::of_relay());
    tokio::spawn(balancer::serve(clients, fleet.clone()));
    tokio::spawn(Port::new(console, Limits::of_console()).serve(routes));
    Ok((fleet, url))
}

/// Also returns the address at which this machine reaches the listener.
async fn listen(flag: &str, address: &HostPort) -> Result<(TcpListener, SocketAddr), Failure> {
    let (listener, mut address) =
        web::listen(flag, address)
            .await
            .map_err(|Failure { status, message }| {
                Failure::new(
                    status,
                    format!("{message}; choose another port, or any free one with `{flag} 0`"),
                )
            })?;
    if address.ip().is_unspecified() {
        address.set_ip(match address {
            SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        });
    }
    Ok((listener, address))
}

/// Starts the nodes, the tests and the faults. Returns the tests' exit status; without tests it returns only on a failure.
async fn serve(
    arguments: &DevArgs,
    fleet: &Fleet,
    console: &str,
    tests: &mut Option<Process>,
) -> Result<u8, String> {
    fleet.start().await?;
    if !fleet.is_complete() {
        // A node has crashed, and `supervise` is about to return the reason.
        return pending().await;
    }
    // Faults would prove nothing while the tests are still loading.
    let used = fleet.used.notified();
    fleet.report.ready(&fleet.url, console);
    if let Some(command) = &arguments.test {
        let started = start_tests(command, &fleet.url, console, arguments.json);
        *tests = Some(started.map_err(|error| format!("cannot run --test: {error}"))?);
    }
    let faults = async {
        used.await;
        match fleet.report.seed {
            Some(seed) => chaos::run(fleet, seed).await,
            None => pending().await,
        }
    };
    tokio::select! {
        biased;
        status = exit_status(tests.as_ref()) => match (status, fleet.report.history().faults) {
            (0, 0) if arguments.chaos => Err(NO_FAULT.to_owned()),
            _ => Ok(status),
        },
        Err(why) = faults => Err(why),
    }
}

const NO_FAULT: &str = "the tests ended before any fault, so they show nothing about failures. Let them send requests to \
                        $FUNK_URL until `rounds` in $FUNK_CONSOLE/status is at least 1";

fn start_tests(script: &OsStr, url: &str, console: &str, json: bool) -> io::Result<Process> {
    let mut command = Command::new("/bin/sh");
    command
        .arg("-c")
        .arg(script)
        .env("FUNK_URL", url)
        .env("FUNK_CONSOLE", console)
        .env("PYTHONUNBUFFERED", "1")
        .stdin(Stdio::null());
    if json {
        output::children::redirect(&mut command);
    }
    Process::spawn(command)
}

/// The tests' exit status as a shell reports it.
async fn exit_status(tests: Option<&Process>) -> u8 {
    let Some(tests) = tests else {
        return pending().await;
    };
    let mut searched = Instant::now();
    loop {
        if let Some(status) = tests.poll() {
            let code = status.code().unwrap_or(128 + status.signal().unwrap_or(0));
            return code as u8;
        }
        if searched.elapsed() > DESCENDANTS_INTERVAL {
            tests.find_descendants();
            searched = Instant::now();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
