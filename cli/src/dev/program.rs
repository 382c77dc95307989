//! The user's program: how a copy is started, and asked for its routes.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::Once;
use std::time::{Duration, Instant};

use clap::Args;
use funk_proxy::{DeclaredRoutes, RoutesError};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::POLL_INTERVAL;
use super::process::Process;
use crate::arguments::seconds;
use crate::output::children::relay;
use crate::output::errln;

/// How long a program may take to exit after SIGTERM. Its proxy has left by then.
pub(super) const PROGRAM_GRACE: Duration = Duration::from_secs(2);
/// A start that takes longer than this is explained.
pub(super) const HINT_AFTER: Duration = Duration::from_secs(5);
/// A program without an SDK may never respond to the request for its routes.
const OPTIONAL_ROUTES_TIMEOUT: Duration = Duration::from_secs(10);
const PORT_HINT: &str = "It must stay in the foreground, and listen on 127.0.0.1 at the port in the variable PORT, or in an argument {port}";

#[derive(Args, Clone, Debug)]
pub(super) struct Program {
    /// How long a copy may take to listen on its port, in seconds
    #[arg(long, value_name = "SECONDS", default_value = "60", value_parser = seconds)]
    pub(super) start_timeout: Duration,
    /// Your program and its arguments, in which {port} is replaced by the copy's port
    #[arg(value_name = "COMMAND", last = true, required = true)]
    command: Vec<OsString>,
}

impl Program {
    /// Starts a copy, whose output appears after `prefix`.
    pub(super) fn spawn(
        &self,
        address: SocketAddr,
        variables: Vec<(&str, OsString)>,
        prefix: String,
    ) -> Result<Process, String> {
        let (program, port) = (&self.command[0], address.port().to_string());
        let with_port = |word: &OsString| match word.to_str() {
            Some(text) => text.replace("{port}", &port).into(),
            None => word.clone(),
        };
        let mut command = Command::new(program);
        command
            .args(self.command[1..].iter().map(with_port))
            .env("PORT", &port)
            .env("PYTHONUNBUFFERED", "1")
            .envs(variables)
            .stdin(Stdio::null());
        Process::spawn_logged(command, move |line| relay(&format!("{prefix} {line}"))).map_err(|error| {
            format!(
                "cannot run `{}`: {error}. Check its name and PATH; for shell syntax, use `-- sh -c '...'`",
                program.display()
            )
        })
    }

    /// Waits until the copy called `name` listens. `exit` says which process has exited, if one has.
    pub(super) async fn listening(
        &self,
        name: &str,
        address: SocketAddr,
        exit: impl Fn() -> Option<String>,
    ) -> Result<(), String> {
        let silent = format!("{name} does not listen on {address}");
        // Once is enough for all copies and restarts.
        static HINT: Once = Once::new();
        let begun = Instant::now();
        while TcpStream::connect(address).await.is_err() {
            if let Some(exit) = exit() {
                return Err(format!(
                    "{exit} during the start; see its output above. {PORT_HINT}"
                ));
            } else if begun.elapsed() > self.start_timeout {
                return Err(format!(
                    "{silent}. {PORT_HINT}. If it needs more than {:?}, raise --start-timeout",
                    self.start_timeout
                ));
            } else if begun.elapsed() > HINT_AFTER {
                HINT.call_once(|| errln!("funk: {silent} yet. {PORT_HINT}"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// The routes of a copy that listens.
    pub(super) async fn routes(&self, address: SocketAddr) -> Result<DeclaredRoutes, String> {
        match timeout(self.start_timeout, DeclaredRoutes::ask(address)).await {
            Ok(Err(error @ RoutesError::Undeclared(_))) => Err(format!(
                "{error}. Declare them with an SDK, or say where the key of a request is, with --key or --route: \
                 `--key path:1` takes `ann` from /carts/ann. See `funk proxy --help`"
            )),
            Ok(routes) => routes.map_err(|error| error.to_string()),
            Err(_) => Err(format!(
                "the program does not respond to the request for its routes. If it needs more than {:?}, raise --start-timeout",
                self.start_timeout
            )),
        }
    }

    /// The same if `--route` is given. The program then need not know the request.
    pub(super) async fn optional_routes(&self, address: SocketAddr) -> DeclaredRoutes {
        let limit = self.start_timeout.min(OPTIONAL_ROUTES_TIMEOUT);
        match timeout(limit, DeclaredRoutes::ask(address)).await {
            Ok(Ok(routes)) => return routes,
            Ok(Err(RoutesError::Undeclared(_))) => {}
            Ok(Err(error)) => errln!("funk dev: only --route applies, because {error}"),
            Err(_) => errln!(
                "funk dev: only --route applies, because the program has declared no routes within {limit:?}. \
                 With `--key none` it is not asked"
            ),
        }
        DeclaredRoutes::default()
    }
}
