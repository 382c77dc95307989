//! The arguments of `funk dev`, and the settings that it passes on to its proxies.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

use clap::{Arg, Args, value_parser};
use funk_config::{Config, Origin};

use super::program::Program;
use crate::arguments::{HostPort, host_port_or_port};
use crate::failure::Failure;
use crate::output::errln;
use crate::proxy::settings::{GivenFlags, Settings};

pub(super) const MAX_NODES: u8 = 9;
const HTTP: &str = "127.0.0.1:8080";
const FEED_MIB: &str = "16";
const DATA_DIR: &str = ".funk-dev";
/// Warnings about the program and its state, but not about the nodes that are killed on purpose.
const PROXY_LOG: &str = "error,openraft=off,funk_proxy=warn,funk_state=warn";
/// Settings that place a node in a deployment. They are ignored in a file, so that the one for production can be used.
const DEPLOYMENT: [&str; 17] = [
    "advertise",
    "await-restore",
    "bootstrap-expect",
    "data-dir",
    "discover",
    "join",
    "listen",
    "name",
    "node-http",
    "node-http-host",
    "non-member",
    "non-voting",
    "state-owner",
    "state-url-file",
    "tls",
    "upstream",
    "wrap-id-secret",
];

pub(crate) const EXAMPLES: &str = "\
Examples:
  funk dev -- uvicorn app:app --port {port}                    three copies at http://127.0.0.1:8080
  funk dev --key path:1 -- node server.mjs                     a program without an SDK, which declares no routes
  funk dev --config funk.toml --chaos --test 'npm test' -- npm start

Each copy must listen on 127.0.0.1 at the port in the variable PORT. The flags, variables and file of `funk proxy` apply too: see
`funk proxy --help`. --state is `log` by default. The manual is docs/building/dev.md.

Exit status: that of --test, or 130 if it is interrupted. Otherwise 0 after SIGINT or SIGTERM; 1 a node did not start, or the
tests ended before any fault of --chaos; 2 invalid arguments; 4 an address is in use; 6 the data directory cannot be used.";

/// Arguments of `funk dev`.
#[derive(Args, Clone, Debug)]
pub(crate) struct DevArgs {
    /// Number of copies, each with a proxy (default: as in the last run with this data directory, or 3)
    #[arg(long, value_name = "N", value_parser = value_parser!(u8).range(1..=i64::from(MAX_NODES)))]
    pub(super) nodes: Option<u8>,
    /// TCP address or port for HTTP clients; port 0 picks a free one (default: 127.0.0.1:8080)
    #[arg(long, value_name = "ADDR", value_parser = host_port_or_port)]
    http: Option<HostPort>,
    /// TCP address or port of the console, which shows all state to those who have its URL
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:0", value_parser = host_port_or_port)]
    pub(super) console: HostPort,
    /// Run this shell command with FUNK_URL and FUNK_CONSOLE once all nodes serve, and exit with its status
    #[arg(long, value_name = "COMMAND")]
    pub(super) test: Option<OsString>,
    /// Kill, pause and restart nodes, one at a time, from the first request on
    #[arg(long)]
    pub(super) chaos: bool,
    /// Repeat the schedule of faults of an earlier run. The timing of requests is not repeated (default: random)
    #[arg(long, value_name = "N", requires = "chaos")]
    pub(super) seed: Option<u64>,
    /// Print events as JSON, one object per line; the output of --test then goes to standard error
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) program: Program,
    #[command(flatten)]
    config: Config,
    #[command(flatten)]
    proxy: GivenFlags,
}

/// Leaves the flags of a node to `funk proxy --help`.
pub(crate) fn adapt_help(flag: Arg) -> Arg {
    static NODE: LazyLock<clap::Command> =
        LazyLock::new(|| Config::augment_args(clap::Command::new("node")));
    match flag.get_long() {
        Some("data-dir") => flag.help(format!(
            "Directory that keeps the state of all nodes between runs (default: {DATA_DIR})"
        )),
        Some("config") => flag.help("TOML file with settings of `funk proxy`"),
        name if NODE.get_arguments().any(|other| other.get_long() == name) => flag.hide(true),
        _ => flag,
    }
}

/// Whether each copy is asked for the routes that it declares.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Declaration {
    Required,
    Optional,
    Unused,
}

/// The settings that all proxies share, from flags, variables and the file.
pub(super) struct Shared {
    pub(super) http: HostPort,
    pub(super) scheme: &'static str,
    pub(super) data_dir: PathBuf,
    pub(super) cluster: Option<String>,
    pub(super) has_state: bool,
    /// Whether `--wrap-id` is set.
    pub(super) needs_secret: bool,
    pub(super) declaration: Declaration,
    flags: Vec<OsString>,
    variables: Vec<(String, OsString)>,
}

impl Shared {
    pub(super) fn load(arguments: &DevArgs) -> Result<Self, Failure> {
        let mut config = arguments.config.clone();
        let data_dir = config.data_dir.take().unwrap_or(DATA_DIR.into());
        let mut settings = Settings::load(config, arguments.proxy.clone())?;
        drop_deployment(&mut settings)?;
        let own = &mut settings.own;
        let declaration = if own.contains_key("key") || own.contains_key("routes-file") {
            Declaration::Unused
        } else if own.contains_key("route") {
            Declaration::Optional
        } else {
            Declaration::Required
        };
        let has_state = own
            .get("one-at-a-time")
            .is_none_or(|(values, _)| values[0] != "true");
        let state = has_state.then_some(("state", "log"));
        // For the console's history. A database is the user's, and gets no further tables unasked.
        let is_log = own.get("state").is_none_or(|(store, _)| store[0] == "log");
        if has_state && is_log {
            let feed = (vec![FEED_MIB.into()], Origin::Given);
            own.entry("feed").or_insert(feed);
        }
        // It belongs to the --upstream of the deployment.
        own.remove("upstream-ca");
        // Each node gets its own --http, --upstream and routes, but the check requires them.
        for (name, value) in [("http", HTTP), ("upstream", "http://127.0.0.1:1")]
            .into_iter()
            .chain([("key", "none")])
            .chain(state)
        {
            own.entry(name)
                .or_insert((vec![value.into()], Origin::Default));
        }
        // Its secret is in the data directory, which may not exist yet. So the proxies check this flag.
        let wrap_id = own.remove_entry("wrap-id");
        let needs_secret = wrap_id.is_some();
        // The check requires a place for the state, and each node gets its data directory later.
        let in_memory = std::mem::replace(&mut settings.node.config.in_memory, true);
        settings.node.verify()?;
        settings.verify()?;
        settings.node.config.in_memory = in_memory;
        settings.own.extend(wrap_id);

        let [http, state, ..] =
            ["http", "state", "upstream", "json"].map(|name| settings.own.remove(name)?.0.pop());
        let http = match &arguments.http {
            Some(http) => http.clone(),
            None => host_port_or_port(&http.unwrap_or_default().to_string_lossy())
                .map_err(Failure::bad_arguments)?,
        };
        // Not as a flag, because other users could read its password.
        let mut variables = Vec::from_iter(state.map(|store| ("FUNK_STATE".to_owned(), store)));
        for setting in settings.node.settings() {
            let name = setting.name.as_str();
            if setting.origin != Origin::Default && name != "config" && !DEPLOYMENT.contains(&name)
            {
                let name = format!("FUNK_{}", name.replace('-', "_").to_uppercase());
                variables.push((name, setting.value.into()));
            }
        }
        let mut flags = settings.as_flags(|_| true);
        // A variable cannot hold a tag with a comma.
        flags.extend(
            settings
                .node
                .config
                .tag
                .iter()
                .map(|tag| format!("--tag={tag}").into()),
        );
        Ok(Self {
            http,
            scheme: if settings.own.contains_key("http-cert") {
                "https"
            } else {
                "http"
            },
            data_dir,
            cluster: settings.node.config.cluster,
            has_state,
            needs_secret,
            declaration,
            flags,
            variables,
        })
    }

    /// Gives a proxy these settings, and no others.
    pub(super) fn apply(&self, proxy: &mut Command) {
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"FUNK_") {
                proxy.env_remove(name);
            }
        }
        proxy
            .args(&self.flags)
            .envs(self.variables.iter().cloned())
            .env(
                "FUNK_LOG",
                std::env::var_os("FUNK_LOG").unwrap_or(PROXY_LOG.into()),
            );
    }
}

fn drop_deployment(settings: &mut Settings) -> Result<(), Failure> {
    let (of_node, mut ignored) = (settings.node.settings(), Vec::new());
    for name in DEPLOYMENT {
        let of_node = of_node.iter().find(|setting| setting.name == name);
        let of_proxy = settings.own.remove(name).map(|(_, origin)| origin);
        match of_proxy.or(of_node.map(|setting| setting.origin.clone())) {
            None | Some(Origin::Default) => {}
            Some(Origin::Given) => {
                return Err(Failure::bad_arguments(format!(
                    "--{name} does not apply, because `funk dev` sets up its nodes itself: remove it, or use `funk proxy`"
                )));
            }
            Some(origin) => ignored.push(format!("{name} ({origin})")),
        }
    }
    if !ignored.is_empty() {
        errln!("funk dev: ignoring {}", ignored.join(", "));
    }
    settings.node.config = Config {
        advertise: None,
        bootstrap_expect: None,
        data_dir: None,
        discover: None,
        join: Vec::new(),
        listen: None,
        name: None,
        non_member: false,
        non_voting: false,
        tls: None,
        ..settings.node.config.clone()
    };
    Ok(())
}
