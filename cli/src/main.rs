//! The program `funk`.
#![allow(
    clippy::disallowed_methods,
    reason = "this program stands outside the nodes: it measures them with the machine's own clock and threads"
)]
#![deny(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "they panic on a closed pipe: use `write_out` and `errln!`"
)]

mod arguments;
mod ca;
mod call;
mod client;
mod config;
mod counter;
mod ctl;
mod demo;
#[cfg(unix)]
mod dev;
mod failure;
mod hints;
mod inspect;
mod node;
mod output;
mod proxy;
mod recover;
mod reference;
mod state;
mod status;
mod stop;
mod threads;

use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::LazyLock;

use clap::error::ErrorKind;
use clap::{Parser, Subcommand};
use funk::versions::VersionRange;
use funk_config::internal::hide_passwords;

use failure::{BAD_ARGUMENTS, Failure, finish};
use output::{errln, write_on, write_out};

/// Glibc's allocator keeps the peak of each thread, so a node with a busy store would take twice the memory that it uses.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Without a filter: only what means that something is broken. Openraft would also report each request that is in flight when the demo
/// stops a node; a failure of raft is logged by the library itself.
const LOG_DEFAULT: &str = "error,openraft=off";
/// Exit status after Ctrl-C, by convention.
const INTERRUPTED: u8 = 130;

/// What `--version` prints after the program's name. Nodes can form a cluster if they have a protocol version in common.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    let release = env!("CARGO_PKG_VERSION");
    format!("{release}\nprotocol versions {}", VersionRange::SPOKEN)
});

/// Run nodes and operate clusters that are built with the funk library
#[derive(Parser)]
#[command(name = "funk", version = VERSION.as_str(), arg_required_else_help = true)]
struct Program {
    /// Read all further arguments as percent-encoded, such as a key with a line break: a%0Ab
    #[arg(long = "encoded")]
    _encoded: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a cluster in this process under load, kill and restart its nodes, and check its guarantees
    Demo(demo::DemoArgs),
    /// Run copies of your program as a cluster on this machine, behind one address, and test it under faults
    #[cfg(unix)]
    #[command(after_help = dev::EXAMPLES, mut_args = dev::adapt_help)]
    Dev(Box<dev::DevArgs>),
    /// Run one node of a cluster, with a built-in service of counters
    #[command(after_help = node::EXAMPLES)]
    Node(Box<node::CountingNodeArgs>),
    /// Run one node of a cluster beside an HTTP program in any language, which handles the requests for the node's shards
    #[command(after_help = proxy::EXAMPLES)]
    Proxy(Box<proxy::ProxyArgs>),
    /// Write the routes that your program declares, for `funk proxy --routes-file`
    #[cfg(unix)]
    #[command(after_help = dev::routes::EXAMPLES)]
    Routes(dev::routes::RoutesArgs),
    /// Read or increment counters on a running cluster, once or as a load test
    Call(call::CallArgs),
    /// Show the state of a running node, and of the cluster as that node sees it
    Status(status::StatusArgs),
    /// Inspect a cluster (nodes, shards, history, plan) and administer it (drain, pin, freeze, step-down, remove)
    Ctl(ctl::CtlArgs),
    /// Inspect, query, repair, back up and restore the entities of a cluster
    #[command(after_help = state::EXAMPLES)]
    State(state::StateArgs),
    /// Send SIGTERM to a node on this machine, so that it hands its shards over and exits
    #[command(after_help = stop::EXAMPLES)]
    Stop(stop::StopArgs),
    /// Check the data directory of a stopped node for corruption and show what it contains
    Inspect(inspect::InspectArgs),
    /// Form a new cluster from the data directory of one stopped node, after a quorum is permanently lost
    Recover(recover::RecoverArgs),
    /// Check the settings of a node or a proxy, and show where each comes from
    Config(config::ConfigArgs),
    /// Create a certificate authority and issue certificates for nodes and clients
    Ca(ca::CaArgs),
    /// Print a script that makes your shell complete the arguments of `funk`
    #[command(after_help = reference::COMPLETIONS)]
    Completions(reference::CompletionsArgs),
    /// Write manual pages for all commands to a directory
    Man(reference::ManArgs),
}

/// Parses the command line. Flags that the proxy requires may come from its variables or its file instead.
fn parse_command() -> Result<Command, Failure> {
    let words = hints::encoding::decode(std::env::args_os().collect());
    let words: Vec<OsString> = words.unwrap_or_else(|failure| {
        exit_with(&clap::Error::raw(
            ErrorKind::InvalidUtf8,
            failure.message + "\n",
        ))
    });
    let is_proxy = words.get(1).is_some_and(|word| word == "proxy");
    match Program::try_parse_from(&words) {
        Ok(Program { command, .. }) if !is_proxy => Ok(command),
        Err(error) if !is_proxy || error.kind() == ErrorKind::DisplayHelp => exit_with(&error),
        _ => proxy::settings::complete(&words[2..])
            .map(|arguments| Command::Proxy(Box::new(arguments))),
    }
}

/// Prints help, or an error of the command line. Clap's errors quote the argument, which may be a URL with a password.
fn exit_with(error: &clap::Error) -> ! {
    let text = error.to_string();
    let hidden = hide_passwords(&text);
    if !error.use_stderr() || hidden == text {
        error.exit()
    }
    errln!("{hidden}");
    std::process::exit(error.exit_code())
}

fn main() -> ExitCode {
    let command = match parse_command() {
        Ok(command) => command,
        Err(failure) => return finish("proxy", Err(failure)),
    };
    let is_node = matches!(command, Command::Node(_) | Command::Proxy(_));
    if is_node && let Err(error) = output::queue_stderr() {
        errln!("funk: cannot start the thread that writes the log: {error}");
        return ExitCode::FAILURE;
    }
    if is_node {
        output::queue_panics();
    }
    let _flush = output::FlushAtExit;
    let log_default = match is_node {
        true => output::LOG_DEFAULT_OF_NODES,
        false => LOG_DEFAULT,
    };
    output::start_log(log_default);
    let runtime = match is_node {
        true => threads::runtime(),
        false => tokio::runtime::Runtime::new(),
    };
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            errln!("funk: cannot start the async runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    let status = match command {
        Command::Demo(arguments) => run_demo(&arguments, &runtime),
        #[cfg(unix)]
        Command::Dev(arguments) => finish("dev", runtime.block_on(dev::run(*arguments))),
        Command::Node(arguments) => finish("node", runtime.block_on(node::run(*arguments))),
        Command::Proxy(arguments) => finish("proxy", runtime.block_on(proxy::run(*arguments))),
        #[cfg(unix)]
        Command::Routes(arguments) => {
            finish("routes", runtime.block_on(dev::routes::run(arguments)))
        }
        Command::Call(arguments) => finish("call", runtime.block_on(call::run(arguments))),
        Command::Status(arguments) => finish("status", runtime.block_on(status::run(arguments))),
        Command::Ctl(arguments) => finish("ctl", runtime.block_on(ctl::run(arguments))),
        Command::State(arguments) => finish("state", runtime.block_on(state::run(arguments))),
        Command::Stop(arguments) => finish("stop", stop::run(&arguments)),
        Command::Inspect(arguments) => finish("inspect", inspect::run(&arguments)),
        Command::Recover(arguments) => finish("recover", recover::run(&arguments)),
        Command::Config(arguments) => finish("config", config::run(arguments)),
        Command::Ca(arguments) => finish("ca", ca::run(arguments)),
        Command::Completions(arguments) => {
            finish("completions", reference::completions(&arguments))
        }
        Command::Man(arguments) => finish("man", reference::man(&arguments)),
    };
    // Nothing is left to do, and dropping the runtime would wait for a disk that hangs.
    runtime.shutdown_background();
    status
}

fn run_demo(arguments: &demo::DemoArgs, runtime: &tokio::runtime::Runtime) -> ExitCode {
    let options = match arguments.check(rand::random()) {
        Ok(options) => options,
        Err(errors) => return bad_arguments(&errors),
    };
    runtime.block_on(async {
        let run = async {
            match &arguments.console {
                Some(host_port) => finish("demo", demo::console::run(&options, host_port).await),
                None => report(&options, demo::run(&options).await),
            }
        };
        tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => {
                errln!("funk demo: interrupted; all nodes are stopped");
                ExitCode::from(INTERRUPTED)
            }
            status = run => status,
        }
    })
}

fn bad_arguments(errors: &[demo::OptionError]) -> ExitCode {
    for error in errors {
        errln!("funk demo: {error}");
    }
    errln!("funk demo: see `funk demo --help`");
    ExitCode::from(BAD_ARGUMENTS)
}

fn report(options: &demo::Options, outcome: Result<demo::Outcome, demo::DemoError>) -> ExitCode {
    let outcome = match outcome {
        Ok(outcome) => outcome,
        Err(error) => {
            errln!("funk demo: {error} (seed {})", options.seed);
            return ExitCode::FAILURE;
        }
    };
    let is_right = outcome.wrong.is_empty();
    let text = match (options.json, options.table && is_right) {
        (true, _) => outcome.json,
        (false, true) => outcome.text + "\nAll checks passed.\n",
        (false, false) => outcome.text,
    };
    let written = write_out(text.lines());
    if is_right || written.is_err() {
        return finish("demo", written);
    }
    errln!("");
    for wrong in &outcome.wrong {
        errln!("funk demo: {wrong}");
    }
    errln!(
        "funk demo: failed with seed {}; run it again with --seed {} to kill the same nodes",
        options.seed,
        options.seed
    );
    ExitCode::FAILURE
}
