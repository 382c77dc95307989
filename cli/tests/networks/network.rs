//! Machines on one switch: a network namespace each.

use std::fs;
use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::process::{Pid, Signal, kill_process};

use crate::arguments;
use funk_harness::skip::skip;

/// What the names of all namespaces of these tests begin with; the id of the process follows.
const PREFIX: &str = "funk-test-";
/// The network interface of every machine.
const INTERFACE: &str = "eth0";
/// Where `ip netns exec` finds the files that a namespace has instead of those in `/etc`.
const ETC: &str = "/etc/netns";

/// Runs `ip` with these words; the error is what it says.
fn ip(words: &str) -> Result<String, String> {
    let output = Command::new("ip")
        .args(words.split(' '))
        .output()
        .map_err(|error| format!("`ip` does not start: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(format!("`ip {words}`: {}", said.trim()))
}

/// The same where namespaces can be made, so that it has to work.
fn must(words: &str) {
    ip(words).unwrap_or_else(|error| panic!("{error}"));
}

/// One machine.
struct Machine {
    namespace: String,
    /// Its end of the cable is [`INTERFACE`]; this is the switch's.
    port: String,
}

/// Machines that can reach each other, for as long as this value lives.
pub(crate) struct Network {
    switch: String,
    machines: Vec<Machine>,
}

/// Whether a link works.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Link {
    Up,
    Down,
}

impl Link {
    fn word(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Down => "down",
        }
    }
}

impl Network {
    /// So many machines, without addresses. `None`: they cannot be made here, which has been said.
    pub(crate) fn new(machines: usize) -> Option<Self> {
        // Tests run side by side, each with a network of its own.
        static NETWORKS: AtomicU32 = AtomicU32::new(0);
        static CLEARED: LazyLock<Result<(), String>> =
            LazyLock::new(|| remove_leftovers(std::process::id()));
        let own = format!(
            "{}-{}",
            std::process::id(),
            NETWORKS.fetch_add(1, Ordering::Relaxed)
        );
        let switch = format!("{PREFIX}{own}-switch");
        let made = CLEARED
            .clone()
            .and_then(|()| ip(&format!("netns add {switch}")));
        if let Err(error) = made {
            skip(
                "netns",
                &format!("no network namespaces can be made here: {error}"),
            );
            return None;
        }
        // From here on it is removed whatever happens.
        let mut network = Self {
            switch,
            machines: Vec::new(),
        };
        let switch = &network.switch;
        must(&format!("-n {switch} link add name bridge type bridge"));
        must(&format!("-n {switch} link set bridge up"));
        for number in 1..=machines {
            network.add(Machine {
                namespace: format!("{PREFIX}{own}-{number}"),
                port: format!("port{number}"),
            });
        }
        Some(network)
    }

    fn add(&mut self, machine: Machine) {
        let switch = &self.switch;
        let Machine { namespace, port } = &machine;
        must(&format!("netns add {namespace}"));
        let peer = format!("peer name {INTERFACE} netns {namespace}");
        must(&format!(
            "-n {switch} link add name {port} type veth {peer}"
        ));
        must(&format!("-n {switch} link set {port} master bridge up"));
        must(&format!("-n {namespace} link set lo up"));
        must(&format!("-n {namespace} link set {INTERFACE} up"));
        self.machines.push(machine);
    }

    /// The command that runs another one on a machine.
    pub(crate) fn way(&self, machine: usize) -> Vec<String> {
        arguments!["ip", "netns", "exec", self.machines[machine].namespace]
    }

    /// Gives a machine this address instead of the one that it has.
    pub(crate) fn set_address(&self, machine: usize, address: Ipv4Addr) {
        let namespace = &self.machines[machine].namespace;
        must(&format!("-n {namespace} address flush dev {INTERFACE}"));
        must(&format!(
            "-n {namespace} address add {address}/24 dev {INTERFACE}"
        ));
        // Machines announce a new address. A namespace does not, and the others would look for it where it was.
        for Machine { namespace, .. } in &self.machines {
            must(&format!("-n {namespace} neighbour flush all"));
        }
    }

    /// Pulls a machine's cable out of the switch, or puts it back.
    pub(crate) fn set_cable(&self, machine: usize, link: Link) {
        let (switch, port) = (&self.switch, &self.machines[machine].port);
        must(&format!("-n {switch} link set {port} {}", link.word()));
    }

    /// Takes a machine's own interface up or down. Without it the system refuses whatever a program sends.
    pub(crate) fn set_interface(&self, machine: usize, link: Link) {
        let namespace = &self.machines[machine].namespace;
        must(&format!(
            "-n {namespace} link set {INTERFACE} {}",
            link.word()
        ));
    }

    /// Makes a machine's packets to this address vanish on the way, or arrive again. The other direction is not affected.
    pub(crate) fn drop_packets(&self, machine: usize, to: Ipv4Addr, are_dropped: bool) {
        let namespace = &self.machines[machine].namespace;
        must(&match are_dropped {
            // No machine has this hardware address.
            true => format!(
                "-n {namespace} neighbour replace {to} lladdr 02:00:00:00:00:01 dev {INTERFACE} nud permanent"
            ),
            false => format!("-n {namespace} neighbour delete {to} dev {INTERFACE}"),
        });
    }

    /// Sets the MTU of a machine's interface.
    pub(crate) fn set_mtu(&self, machine: usize, mtu: u32) {
        let namespace = &self.machines[machine].namespace;
        must(&format!("-n {namespace} link set {INTERFACE} mtu {mtu}"));
    }

    /// Gives all machines these hosts, for programs that are started after this.
    pub(crate) fn set_hosts(&self, hosts: &[(String, Ipv4Addr)]) {
        let lines = hosts
            .iter()
            .map(|(name, address)| format!("{address} {name}\n"));
        let text: String = lines.collect();
        for Machine { namespace, .. } in &self.machines {
            let folder = etc(namespace);
            let made = fs::create_dir_all(&folder);
            made.and_then(|()| fs::write(folder.join("hosts"), &text))
                .unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let machines = self.machines.iter().map(|machine| &machine.namespace);
        for namespace in machines.chain([&self.switch]) {
            if let Err(error) = remove(namespace) {
                eprintln!("{error}");
            }
        }
    }
}

fn etc(namespace: &str) -> PathBuf {
    Path::new(ETC).join(namespace)
}

/// Removes what runs left that were killed: namespaces of processes that are gone, or that had the id of this one.
fn remove_leftovers(own: u32) -> Result<(), String> {
    let is_left = |id: &u32| *id == own || !Path::new("/proc").join(id.to_string()).exists();
    for line in ip("netns list")?.lines() {
        let namespace = line.split(' ').next().unwrap_or_default();
        let maker = namespace
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split('-').next()?.parse().ok());
        if maker.as_ref().is_some_and(is_left) {
            remove(namespace)?;
        }
    }
    Ok(())
}

/// Removes a namespace with its links, its files, and the nodes that a killed test left in it.
fn remove(namespace: &str) -> Result<(), String> {
    for id in ip(&format!("netns pids {namespace}"))?.lines() {
        if let Some(id) = id.parse().ok().and_then(Pid::from_raw) {
            // Fails only if it has ended meanwhile.
            let _ = kill_process(id, Signal::KILL);
        }
    }
    let folder = etc(namespace);
    match fs::remove_dir_all(&folder) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(format!("{}: {error}", folder.display()));
        }
        _ => {}
    }
    ip(&format!("netns delete {namespace}")).map(drop)
}
