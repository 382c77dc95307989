//! One node: a copy of the program, its proxy, and their ports.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use funk::NodeStatus;
use funk::internal::lock;
use futures_util::future::join_all;
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::POLL_INTERVAL;
use super::data_dir::{DataDir, SECRET_FILE};
use super::options::{Declaration, Shared};
use super::process::Process;
use super::program::{PROGRAM_GRACE, Program};
use super::report::log_prefix;
use crate::output::children::relay;

/// Below the ports that systems give to clients, so that none is taken while its node is down.
const PORTS: Range<u16> = 10_100..12_000;
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const PROXY_START_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum State {
    /// Started or resumed, and not ready yet.
    Starting,
    Running,
    Paused,
    Stopping,
    Killed,
    Crashed,
}

impl State {
    pub(super) fn is_up(self) -> bool {
        matches!(self, Self::Starting | Self::Running)
    }

    pub(super) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// What every node is started with.
pub(super) struct Launch {
    pub(super) funk: PathBuf,
    pub(super) program: Program,
    pub(super) settings: Shared,
    pub(super) dir: DataDir,
}

pub(super) struct Node {
    pub(super) name: String,
    pub(super) state: watch::Sender<State>,
    /// Held during each action on this node.
    pub(super) turn: tokio::sync::Mutex<()>,
    pub(super) listen: SocketAddr,
    pub(super) http: SocketAddr,
    pub(super) node_http: SocketAddr,
    upstream: SocketAddr,
    /// The same ports in the protocol that the node does not use, so that no other `funk dev` picks them.
    _reserved: Vec<OwnedFd>,
    prefix: String,
    processes: Mutex<Processes>,
}

#[derive(Clone, Default)]
struct Processes {
    proxy: Option<Arc<Process>>,
    program: Option<Arc<Process>>,
    /// `funk dev` is exiting, so nothing may be started.
    is_closed: bool,
}

impl Node {
    pub(super) fn new(number: u8) -> io::Result<Self> {
        let (listen, tcp, _) = free_port()?;
        let mut reserved = vec![OwnedFd::from(tcp)];
        let mut tcp_port = || {
            let (address, _, udp) = free_port()?;
            reserved.push(udp.into());
            io::Result::Ok(address)
        };
        Ok(Self {
            name: format!("n{number}"),
            state: watch::Sender::new(State::Starting),
            turn: tokio::sync::Mutex::default(),
            listen,
            http: tcp_port()?,
            node_http: tcp_port()?,
            upstream: tcp_port()?,
            _reserved: reserved,
            prefix: log_prefix(number),
            processes: Mutex::default(),
        })
    }

    pub(super) fn state(&self) -> State {
        *self.state.borrow()
    }

    pub(super) fn url(&self, launch: &Launch) -> String {
        format!("{}://{}", launch.settings.scheme, self.http)
    }

    /// Returns once both processes listen. The proxy is first, so that the program finds its state URL.
    pub(super) async fn start(&self, launch: &Launch, join: &str) -> Result<(), String> {
        *lock(&self.processes).as_open()? = Processes::default();
        self.state.send_replace(State::Starting);
        let started = async {
            self.start_proxy(launch, join).await?;
            self.start_program(launch).await?;
            self.declare_routes(launch).await
        };
        let result = started.await;
        if result.is_err() {
            self.kill(State::Crashed).await;
        }
        result
    }

    pub(super) fn state_url_file(&self, launch: &Launch) -> Option<PathBuf> {
        let file = launch.dir.path.join(format!("{}.state-url", self.name));
        launch.settings.has_state.then_some(file)
    }

    fn routes_file(&self, launch: &Launch) -> PathBuf {
        launch.dir.path.join(format!("{}.routes", self.name))
    }

    /// Passes the program's routes to the proxy, which is waiting for them.
    async fn declare_routes(&self, launch: &Launch) -> Result<(), String> {
        let routes = match launch.settings.declaration {
            Declaration::Required => launch.program.routes(self.upstream).await?,
            Declaration::Optional => launch.program.optional_routes(self.upstream).await,
            Declaration::Unused => return Ok(()),
        };
        let file = self.routes_file(launch);
        funk_quic::internal::files::replace(&file, &routes.to_string())
            .map_err(|error| format!("cannot write {}: {error}", file.display()))
    }

    async fn start_proxy(&self, launch: &Launch, join: &str) -> Result<(), String> {
        let failed = |error| format!("cannot start the proxy of {}: {error}", self.name);
        let mut command = Command::new(&launch.funk);
        command
            .args(["proxy", "--json", "--name", &self.name])
            .arg(format!("--cluster={}", launch.dir.cluster))
            .arg(format!("--bootstrap-expect={}", launch.dir.nodes))
            .arg(format!("--http={}", self.http))
            .arg(format!("--node-http={}", self.node_http))
            .arg(format!("--upstream=http://{}", self.upstream))
            .arg("--data-dir")
            .arg(launch.dir.path.join(&self.name))
            // The directory stays locked for as long as any proxy runs.
            .stdin(launch.dir.lock.try_clone().map_err(failed)?);
        match launch.dir.nodes {
            // With a known address it would first wait for other nodes (rule B5).
            1 => command.arg("--listen=127.0.0.1:0"),
            _ => command.args(["--listen", &self.listen.to_string(), "--join", join]),
        };
        if let Some(file) = self.state_url_file(launch) {
            command.arg("--state-url-file").arg(file);
        }
        if launch.settings.needs_secret {
            let file = launch.dir.path.join(SECRET_FILE);
            command.arg("--wrap-id-secret").arg(file);
        }
        if launch.settings.declaration != Declaration::Unused {
            let file = self.routes_file(launch);
            // The program may have changed since its last start.
            if file.exists() {
                std::fs::remove_file(&file).map_err(failed)?;
            }
            command.args(["--await-routes", "--routes-file"]).arg(file);
        }
        launch.settings.apply(&mut command);
        let listens = Arc::new(AtomicBool::new(false));
        let log = self.proxy_log(listens.clone());
        lock(&self.processes).as_open()?.proxy =
            Some(Process::spawn_logged(command, log).map_err(failed)?.into());
        let begun = Instant::now();
        while !listens.load(Ordering::Relaxed) {
            if let Some(exit) = self.exit() {
                return Err(format!("{exit}; see its output above"));
            } else if begun.elapsed() > PROXY_START_TIMEOUT {
                return Err(failed(io::ErrorKind::TimedOut.into()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Prints the proxy's log and access log, but not its events.
    fn proxy_log(&self, listens: Arc<AtomicBool>) -> impl FnMut(&str) + Send + use<> {
        let (prefix, state) = (self.prefix.clone(), self.state.subscribe());
        move |line| match serde_json::from_str::<Value>(line) {
            Ok(event) if event["event"] == "serves_health" => {
                listens.store(true, Ordering::Relaxed)
            }
            Ok(event) if event["at_ms"].is_number() => {}
            // The program is expected to be down.
            _ if line.contains("funk_proxy::health") && *state.borrow() != State::Running => {}
            _ => relay(&format!("{prefix} proxy: {line}")),
        }
    }

    async fn start_program(&self, launch: &Launch) -> Result<(), String> {
        let mut variables = vec![
            ("FUNK_NODE", self.name.clone().into()),
            ("FUNK_URL", self.url(launch).into()),
        ];
        let file = self.state_url_file(launch);
        variables.extend(file.map(|file| ("FUNK_STATE_URL_FILE", file.into())));
        let (program, name) = (&launch.program, format!("the program of {}", self.name));
        let process = Arc::new(program.spawn(self.upstream, variables, self.prefix.clone())?);
        lock(&self.processes).as_open()?.program = Some(process.clone());
        program
            .listening(&name, self.upstream, || self.exit())
            .await?;
        process.find_descendants();
        Ok(())
    }

    /// Says which process has exited, if one has.
    pub(super) fn exit(&self) -> Option<String> {
        let Processes { proxy, program, .. } = lock(&self.processes).clone();
        [("proxy", proxy), ("program", program)]
            .into_iter()
            .find_map(|(role, process)| {
                let status = process?.poll()?;
                Some(format!("the {role} of {} exited ({status})", self.name))
            })
    }

    /// The proxy first: it must not report its program's failure, as it could not if their machine failed.
    fn both(&self) -> Vec<Arc<Process>> {
        let Processes { proxy, program, .. } = lock(&self.processes).clone();
        proxy.into_iter().chain(program).collect()
    }

    pub(super) fn signal(&self, signal: Signal, state: State) {
        self.state.send_replace(state);
        self.both()
            .iter()
            .for_each(|process| process.signal(signal));
    }

    pub(super) async fn kill(&self, state: State) {
        self.state.send_replace(state);
        join_all(self.both().iter().map(|process| process.kill())).await;
    }

    /// Gives the proxy `grace` to hand its shards over, and then stops the program.
    pub(super) async fn stop(&self, grace: Duration) {
        self.signal(Signal::CONT, State::Stopping);
        for (process, grace) in self.both().into_iter().zip([grace, PROGRAM_GRACE]) {
            process.stop(grace).await;
        }
    }

    pub(super) fn close(&self) {
        lock(&self.processes).is_closed = true;
    }

    /// What its proxy reports, if that responds.
    pub(super) async fn status(&self) -> Option<NodeStatus> {
        if !self.state().is_up() {
            return None;
        }
        let request = async {
            let (mut socket, mut response) =
                (TcpStream::connect(self.node_http).await?, String::new());
            socket
                .write_all(b"GET /status HTTP/1.0\r\nhost: localhost\r\n\r\n")
                .await?;
            socket.read_to_string(&mut response).await?;
            io::Result::Ok(response)
        };
        let response = tokio::time::timeout(STATUS_TIMEOUT, request)
            .await
            .ok()?
            .ok()?;
        serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()
    }
}

impl Processes {
    fn as_open(&mut self) -> Result<&mut Self, String> {
        match self.is_closed {
            true => Err("`funk dev` is stopping".to_owned()),
            false => Ok(self),
        }
    }
}

pub(super) fn free_port() -> io::Result<(SocketAddr, TcpListener, UdpSocket)> {
    let bind = |port| {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        Some((
            address,
            TcpListener::bind(address).ok()?,
            UdpSocket::bind(address).ok()?,
        ))
    };
    let first = rand::random_range(PORTS);
    let found = (first..PORTS.end).chain(PORTS.start..first).find_map(bind);
    found.ok_or_else(|| io::Error::other(format!("no port of 127.0.0.1 in {PORTS:?} is free")))
}
