//! Prepares a node from its settings: chooses its name, loads its certificate and binds its port.

use std::io::ErrorKind::{QuotaExceeded, StorageFull};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use funk::runtime::Environment;
use funk::transport::{Transport, TransportError};
use funk::{Builder, Cluster, NodeId, StartError, Storage, StorageError};
use funk_quic::internal::files;
use funk_quic::{QuicConfig, QuicTransport};

use crate::credentials::{self, Identity};
use crate::discovery::Discovery;
use crate::error::{SetupError, SetupProblem};
use crate::host_port::HostPort;
use crate::layers::Loaded;
use crate::settings::Config;
use crate::validation::Validated;

/// The first port that a node tries if it was given none, and how many.
const FIRST_PORT: u16 = 7_401;
const PORTS: u16 = 64;
/// The file in the data directory with the port that the node has chosen last.
const PORT_FILE: &str = "port";

/// A node that has its port and its certificate, and can be started.
#[derive(Debug)]
pub struct PreparedNode {
    loaded: Loaded,
    checked: Validated,
    name: NodeId,
    transport: Arc<QuicTransport>,
}

/// Prepares node `n` of a cluster on this machine, counting from 1. Node 1 forms the cluster, alone at first, and the others join it.
///
/// The node is called `nN`, listens on 127.0.0.1 at port 7400 + `n`, and keeps its data in `data/nN`. These are only defaults: `FUNK_*`
/// variables and the file in `FUNK_CONFIG` override them, so the same program also runs in production.
///
/// # Errors
///
/// If `n` is 0 or above 64, and as for [`Config::load`] and [`Loaded::prepare`].
pub fn local_node(n: u16) -> Result<PreparedNode, SetupError> {
    Config::default().load()?.local(n)?.prepare()
}

impl Loaded {
    /// Fills in the defaults of [`local_node`].
    ///
    /// # Errors
    ///
    /// If `n` is 0 or above 64.
    pub fn local(mut self, n: u16) -> Result<Self, SetupError> {
        if !(1..=PORTS).contains(&n) {
            return Err(SetupError::setting(format!(
                "local nodes are numbered from 1 to {PORTS}, not {n}"
            )));
        }
        let (config, addr) = (&mut self.config, |n| {
            format!("127.0.0.1:{}", FIRST_PORT - 1 + n)
        });
        let name = config.name.get_or_insert_with(|| format!("n{n}"));
        if !config.non_member && !config.in_memory {
            config
                .data_dir
                .get_or_insert_with(|| Path::new("data").join(name));
        }
        config.listen.get_or_insert_with(|| addr(n));
        if config.join.is_empty() {
            config.join = (1..=3).map(addr).collect();
            config.bootstrap_expect.get_or_insert(u16::from(n == 1));
        }
        Ok(self)
    }

    /// Checks the settings, and binds the node's port. To be called within a tokio runtime.
    ///
    /// # Errors
    ///
    /// Everything that is wrong with the settings; otherwise the first thing that fails.
    pub fn prepare(self) -> Result<PreparedNode, SetupError> {
        for variable in self.unknown_variables() {
            tracing::warn!(
                variable,
                "this variable is not a setting; `funk config check` lists them"
            );
        }
        let checked = self.check()?;
        let name = match &checked.name {
            Some(name) => name.clone(),
            None => own_name(&self.config)?,
        };
        let transport = bind(&self.config, &checked, &name)?;
        Ok(PreparedNode {
            loaded: self,
            checked,
            name,
            transport,
        })
    }
}

impl PreparedNode {
    /// The node's name.
    pub fn name(&self) -> &NodeId {
        &self.name
    }

    /// The address where other nodes reach it.
    pub fn local_addr(&self) -> SocketAddr {
        self.transport.local_addr()
    }

    /// How long [`Cluster::shutdown`] may take: the value of `--shutdown-timeout`.
    pub fn shutdown_timeout(&self) -> Duration {
        self.checked.shutdown_timeout
    }

    /// Starts the node with all settings, and with what `describe` adds: services, above all.
    ///
    /// # Errors
    ///
    /// If the node has a replicated state or entities, and neither `data-dir` nor `in-memory` is set. Otherwise see [`Builder::start`].
    pub async fn start(
        self,
        describe: impl FnOnce(Builder) -> Builder,
    ) -> Result<Cluster, SetupError> {
        let port = self.local_addr().port();
        let (mut loaded, checked) = (self.loaded, self.checked);
        let config = &loaded.config;
        let (mut addresses, mut names) = (Vec::new(), Vec::new());
        for host_port in checked.join {
            match host_port {
                HostPort::Address(addr) => addresses.push(addr),
                HostPort::Name(name) => names.push(name),
            }
        }
        let mut builder = Cluster::builder(checked.cluster.as_str(), self.name.as_str())
            .transport(self.transport)
            .seeds(addresses)
            .seed_names(names)
            .bootstrap_expect(checked.bootstrap_expect)
            .shards(checked.shards)
            .capacity(checked.capacity)
            .balance(checked.balance)
            .prepare_timeout(checked.prepare_timeout)
            .rollout_timeout(checked.rollout_timeout)
            .timing(checked.timing);
        for (name, value) in &checked.tags {
            builder = builder.tag(name, value);
        }
        if let Some(version) = &checked.app_version {
            builder = builder.app_version(version);
        }
        if let Some(moves) = checked.max_moves {
            builder = builder.max_moves(moves);
        }
        if config.admit_by_hand {
            builder = builder.admit_by_hand();
        }
        if let Some(dir) = &config.data_dir {
            builder = builder.storage(Storage::dir(dir));
        }
        if config.non_voting {
            builder = builder.non_voter();
        }
        if config.non_member {
            builder = builder.non_member();
        }
        let mut builder = describe(builder);
        loaded.has_state |= builder.has_state();
        // The program may have chosen a storage itself.
        loaded.config.in_memory |= loaded.config.data_dir.is_none() && !builder.lacks_storage();
        let discovers = loaded.check()?.discover;
        if builder.lacks_storage() {
            builder = builder.storage(Storage::memory());
        }
        let config = &loaded.config;
        if loaded.has_state && !discovers && config.listen.is_none() && config.join.is_empty() {
            builder = builder.joins_no_cluster();
        }
        let started = builder.start().await;
        let cluster = started.map_err(|error| match error {
            StartError::Storage(error) => data_directory(error),
            error => SetupError::other(error),
        })?;
        if let Some(dir) = config.data_dir.as_ref().filter(|_| config.listen.is_none()) {
            remember_port(dir, port);
        }
        if discovers {
            Discovery::begin(&cluster, config.tls.is_some());
        }
        Ok(cluster)
    }
}

/// A full disk is not the directory's fault: supervisors must keep restarting the node until there is space.
fn data_directory(error: StorageError) -> SetupError {
    let message = format!("--data-dir: {error}");
    match error {
        StorageError::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded) => {
            SetupError::other(format!(
                "{message}; free some disk space, then start the node again (free at least 128 MiB)"
            ))
        }
        _ => SetupError::new(SetupProblem::DataDirectory, message),
    }
}

/// Without this, two services that restart in another order would swap their ports, and operators would reach the wrong one.
fn remember_port(dir: &Path, port: u16) {
    if remembered_port(dir) != Some(port)
        && let Err(error) = files::replace(&dir.join(PORT_FILE), &format!("{port}\n"))
    {
        tracing::warn!(%error, "the node may choose another port at its next start; set --listen");
    }
}

fn remembered_port(dir: &Path) -> Option<u16> {
    let text = files::read(&dir.join(PORT_FILE)).ok()?;
    text.trim().parse().ok()
}

/// The name that the data directory knows, or a new one.
fn own_name(config: &Config) -> Result<NodeId, SetupError> {
    if let Some(dir) = &config.data_dir {
        let known = funk::inspect::node_name(dir).map_err(data_directory)?;
        if let Some(name) = known {
            return Ok(name);
        }
    }
    let chance = Environment::current().next_seed();
    NodeId::new(&format!("node-{:08x}", chance as u32)).map_err(SetupError::other)
}

/// All addresses that were given, each with its flag.
fn addresses(checked: &Validated) -> Result<Vec<(&'static str, SocketAddr)>, SetupError> {
    let mut all = Vec::new();
    for (flag, host_port) in [
        ("--listen", &checked.listen),
        ("--advertise", &checked.advertise),
    ] {
        if let Some(host_port) = host_port {
            all.push((flag, host_port.addresses(flag)?[0]));
        }
    }
    for host_port in &checked.join {
        // A name that does not resolve yet may do so soon.
        let found = host_port.addresses("--join").unwrap_or_default();
        all.extend(found.into_iter().map(|addr| ("--join", addr)));
    }
    Ok(all)
}

/// The checks that are possible without starting the node.
pub(crate) fn check(config: &Config, checked: &Validated) -> Result<(), SetupError> {
    let name = match &checked.name {
        Some(name) => name.clone(),
        None => own_name(config)?,
    };
    let (name, addresses) = (credentials::node(&name), addresses(checked)?);
    match &config.tls {
        Some(_) => Identity::load(&name, config.tls.as_ref(), &addresses).map(drop),
        None => credentials::check_loopback(&name, &addresses),
    }?;
    let advertised = addresses.iter().find(|(flag, _)| *flag == "--advertise");
    check_advertised(advertised.map(|(_, addr)| *addr))
}

fn check_advertised(advertised: Option<SocketAddr>) -> Result<(), SetupError> {
    if let Some(advertised) = advertised.filter(|addr| addr.ip().is_unspecified()) {
        return Err(SetupError::setting(format!(
            "--advertise: other nodes cannot connect to {}; leave it out, or give the address at which they reach this node",
            advertised.ip()
        )));
    }
    Ok(())
}

fn bind(
    config: &Config,
    checked: &Validated,
    name: &NodeId,
) -> Result<Arc<QuicTransport>, SetupError> {
    let addresses = addresses(checked)?;
    let of = |flag: &str| {
        addresses
            .iter()
            .find(|(of, _)| *of == flag)
            .map(|(_, addr)| *addr)
    };
    let (listen, advertised) = (of("--listen"), of("--advertise"));
    let identity = Identity::load(&credentials::node(name), config.tls.as_ref(), &addresses)?;
    check_advertised(advertised)?;
    let joins = addresses
        .iter()
        .filter(|(argument, _)| *argument == "--join");
    let quic = QuicConfig {
        advertised,
        towards: joins.map(|(_, addr)| *addr).collect(),
        ..QuicConfig::default()
    };
    let failed = |error| match error {
        TransportError::Bind { .. } => {
            SetupError::new(SetupProblem::Address, format!("--listen: {error}"))
        }
        error => SetupError::other(error),
    };
    if let Some(listen) = listen {
        return identity.bind(listen, quic).map_err(failed);
    }
    let ip = match config.tls {
        Some(_) => Ipv4Addr::UNSPECIFIED,
        None => Ipv4Addr::LOCALHOST,
    };
    let earlier = config.data_dir.as_deref().and_then(remembered_port);
    let ports = earlier.into_iter().chain(FIRST_PORT..FIRST_PORT + PORTS);
    let all = ports.map(|port| SocketAddr::from((ip, port)));
    identity.bind_first(all, quic).map_err(failed)
}
