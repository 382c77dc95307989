//! Nodes of one cluster, each a process of the program `funk`. They are killed when they are dropped.

use std::ffi::OsStr;
use std::fs;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use serde_json::Value;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};

use crate::Failure;
use crate::compare::Bench;

/// A node is told of so many others; the rest it learns from them.
const SEEDS: usize = 16;
const FOUNDERS: usize = 3;
/// Fifty processes on two processors take their time to find each other.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// This program. Building `funk` beside it may have replaced the file that it was started from.
pub(crate) fn own_program() -> Result<PathBuf, Failure> {
    Ok(std::env::current_exe()?.with_file_name(env!("CARGO_BIN_NAME")))
}

/// Cargo in this workspace. It is killed when it is dropped.
pub(crate) fn cargo() -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(WORKSPACE).kill_on_drop(true);
    // `cargo run` sets these for this program. The build script of ring watches them, so all that depends on it would be built again.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }
    cargo
}

/// The cargo profile of this program.
pub(crate) fn profile() -> Result<String, Failure> {
    let own = own_program()?;
    let folder = own.parent().and_then(Path::file_name);
    let profile = match folder.and_then(OsStr::to_str) {
        // The one profile whose folder has another name.
        Some("debug") | None => "dev",
        Some(profile) => profile,
    };
    Ok(profile.to_owned())
}

/// The program `funk`: the one that the user has named, or else one that is built with the same profile as this one.
pub(crate) async fn program(bench: &Bench) -> Result<PathBuf, Failure> {
    if let Some(program) = bench.program() {
        return Ok(program.canonicalize()?);
    }
    // Together with this program, so that what both use is not built anew.
    let build = [
        "build",
        "--package",
        "funk-cli",
        "--package",
        "funk-benches",
        "--profile",
    ];
    let mut build = cargo().args(build).arg(profile()?).spawn()?;
    if !build.wait().await?.success() {
        return Err("the program cannot be built".into());
    }
    let funk = own_program()?.with_file_name("funk");
    match funk.exists() {
        true => Ok(funk),
        false => Err(format!("{} is missing: measure with `cargo run`", funk.display()).into()),
    }
}

/// Loopback addresses whose ports are free for TCP and UDP. They are below the range from which connections take theirs.
pub(crate) fn free_addresses(count: usize) -> Vec<SocketAddr> {
    static NEXT: AtomicU16 = AtomicU16::new(21_000);
    let next = || SocketAddr::from(([127, 0, 0, 1], NEXT.fetch_add(1, Ordering::Relaxed)));
    let is_free =
        |addr: &SocketAddr| TcpListener::bind(addr).is_ok() && UdpSocket::bind(addr).is_ok();
    std::iter::repeat_with(next)
        .filter(is_free)
        .take(count)
        .collect()
}

/// Starts a process without input or output, which is killed when it is dropped. The arguments contain no spaces.
pub(crate) fn spawn(mut command: Command, arguments: &str) -> Result<Child, Failure> {
    command
        .args(arguments.split_whitespace())
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    let program = command.as_std().get_program().to_owned();
    let spawned = command.kill_on_drop(true).spawn();
    Ok(spawned
        .map_err(|error| format!("cannot start {}: {error}; install it", program.display()))?)
}

/// Polls until `check` succeeds, and otherwise returns its last error.
pub(crate) async fn until<T>(check: impl AsyncFn() -> Result<T, Failure>) -> Result<T, Failure> {
    let begun = Instant::now();
    loop {
        match check().await {
            Err(_) if begun.elapsed() < SETTLE_TIMEOUT => sleep(POLL_INTERVAL / 4).await,
            result => return result,
        }
    }
}

/// What a process has taken so far.
#[derive(Clone, Copy)]
pub(crate) struct Usage {
    /// Of one processor.
    pub(crate) seconds: f64,
    /// Held now.
    pub(crate) megabytes: f64,
}

pub(crate) struct Processes {
    funk: PathBuf,
    shards: u32,
    timing: Option<&'static str>,
    addrs: Vec<SocketAddr>,
    running: Vec<Option<Child>>,
}

impl Processes {
    /// Starts nodes `n0`, `n1` and so on at the same moment. Without a timing they have the program's own.
    pub(crate) fn start(
        funk: &Path,
        nodes: usize,
        shards: u32,
        timing: Option<&'static str>,
    ) -> Result<Self, Failure> {
        let mut processes = Self {
            funk: funk.to_owned(),
            shards,
            timing,
            addrs: free_addresses(nodes),
            running: Vec::new(),
        };
        processes.running.resize_with(nodes, || None);
        for node in 0..nodes {
            processes.start_node(node)?;
        }
        Ok(processes)
    }

    /// Starts a node, for the first time or again. It remembers nothing.
    pub(crate) fn start_node(&mut self, node: usize) -> Result<(), Failure> {
        let join: Vec<_> = self.seeds().map(|addr| addr.to_string()).collect();
        let mut command = Command::new(&self.funk);
        command.args(["node", "--name", &name(node), "--join", &join.join(",")]);
        command.args(["--listen", &self.addrs[node].to_string()]);
        command.args(["--shards", &self.shards.to_string()]);
        // The first few form the cluster, the others join it.
        let expect = if node < FOUNDERS { FOUNDERS } else { 0 };
        command.args(["--bootstrap-expect", &expect.to_string()]);
        command.args(
            self.timing
                .into_iter()
                .flat_map(|timing| ["--timing", timing]),
        );
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let child = command.stderr(Stdio::null()).kill_on_drop(true).spawn()?;
        self.running[node] = Some(child);
        Ok(())
    }

    /// SIGKILL, which leaves a process no time for a farewell. Returns once it is gone.
    pub(crate) async fn kill(&mut self, node: usize) -> Result<(), Failure> {
        let mut child = self.running[node].take().ok_or("it does not run")?;
        child.kill().await?;
        Ok(())
    }

    /// Waits until the nodes share the shards, as the first of them sees it.
    pub(crate) async fn settled(&self) -> Result<(), Failure> {
        let begun = Instant::now();
        let share = u64::from(self.shards) / self.len() as u64;
        while begun.elapsed() < SETTLE_TIMEOUT {
            if let Ok(status) = status(&self.funk, self.addrs[0]).await {
                let members = status["members"].as_array();
                let has_share = |member: &&Value| member["shards"].as_u64() >= Some(share);
                let ready = members.map_or(0, |members| members.iter().filter(has_share).count());
                if status["leader"].is_string() && ready == self.len() {
                    return Ok(());
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(format!("{} nodes do not share the shards", self.len()).into())
    }

    pub(crate) fn len(&self) -> usize {
        self.addrs.len()
    }

    /// What the nodes were told of it.
    pub(crate) fn timing(&self) -> Option<&'static str> {
        self.timing
    }

    /// Addresses of some nodes.
    pub(crate) fn seeds(&self) -> impl Iterator<Item = SocketAddr> {
        self.addrs.iter().copied().take(SEEDS)
    }

    /// What each node that runs has taken so far.
    pub(crate) fn usage(&self) -> Result<Vec<Usage>, Failure> {
        self.running.iter().flatten().map(usage).collect()
    }
}

/// The output of `funk status --json`.
pub(crate) async fn status(funk: &Path, node: SocketAddr) -> Result<Value, Failure> {
    let mut status = Command::new(funk);
    status.args(["status", "--json", "--connect", &node.to_string()]);
    let output = status.kill_on_drop(true).output().await?;
    Ok(serde_json::from_slice(&output.stdout)?)
}

pub(crate) fn name(node: usize) -> String {
    format!("n{node}")
}

pub(crate) fn usage(node: &Child) -> Result<Usage, Failure> {
    let id = node.id().ok_or("a node has ended")?;
    // The process's own count is in steps of 10 ms, too coarse for an idle node. Its threads last as long as it does.
    let threads = fs::read_dir(format!("/proc/{id}/task"))?.filter_map(|thread| {
        let counts = fs::read_to_string(thread.ok()?.path().join("schedstat")).ok()?;
        counts.split(' ').next()?.parse::<f64>().ok()
    });
    let nanos = threads
        .reduce(|sum, nanos| sum + nanos)
        .ok_or("this kernel does not say how long threads have run")?;
    let status = fs::read_to_string(format!("/proc/{id}/status"))?;
    let held = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let held = held.and_then(|held| held.trim().strip_suffix(" kB")?.parse::<f64>().ok());
    Ok(Usage {
        seconds: nanos / 1e9,
        megabytes: held.ok_or("no memory status")? / 1_024.0,
    })
}
