//! The settings of an [`App`](crate::App): those of any node, and a few that are named as in `funk proxy`.

use std::path::Path;

use funk_config::internal::{HostPort, host_port_or_port};
use funk_config::{Config, Loaded};
use serde_json::Value;

use crate::internal::failure::Failure;

const NAMES: [&str; 8] = [
    "await-restore",
    "feed",
    "http",
    "local-node",
    "node-http",
    "node-http-host",
    "state",
    "state-owner",
];
/// Local node `n` listens on these ports plus `n`.
const HTTP_PORT_BASE: u16 = 8_080;
const PROBE_PORT_BASE: u16 = 9_080;

pub(crate) struct Settings {
    pub(crate) node: Loaded,
    pub(crate) http: HostPort,
    pub(crate) probes: HostPort,
    pub(crate) probe_hosts: Vec<String>,
    pub(crate) store: Option<String>,
    pub(crate) store_owner: Option<String>,
    pub(crate) feed_bytes: Option<usize>,
    pub(crate) awaits_restore: bool,
}

impl Settings {
    /// Completes `config` from the variables, the file and the defaults.
    pub(crate) fn load(config: Config) -> Result<Self, Failure> {
        let (node, own) = config.load_beside(&NAMES);
        let mut node = node?.with_state();
        let text = |name: &str| own.get(name).map(|(value, _)| as_text(value));
        let invalid = |name: &str, reason: &str| {
            let (value, origin) = &own[name];
            Failure::bad_arguments(format!("{name} {value} ({origin}): {reason}"))
        };
        let local = text("local-node").map(|number| number.parse::<u16>());
        let local = local
            .transpose()
            .map_err(|_| invalid("local-node", "expected a number, such as 2"))?;
        let number = local.unwrap_or(1);
        let config = &mut node.config;
        // Machines that share their settings must not all become `n1`, or each form a cluster.
        let is_deployed = config.listen.is_some()
            || !config.join.is_empty()
            || config.tls.is_some()
            || config.discover == Some(true);
        if local.is_some() || !is_deployed {
            node = node.local(number)?;
        } else if !config.non_member && !config.in_memory {
            let name = config.name.as_deref().unwrap_or("node");
            config
                .data_dir
                .get_or_insert_with(|| Path::new("data").join(name));
        }
        let address = |name: &str, base: u16| {
            let text = text(name).unwrap_or_else(|| (base + number).to_string());
            host_port_or_port(&text).map_err(|reason| invalid(name, &reason))
        };
        let hosts = text("node-http-host").unwrap_or_default();
        let feed_bytes = text("feed").map(|mib| {
            let bytes = mib
                .parse::<usize>()
                .ok()
                .filter(|mib| *mib > 0)
                .and_then(|mib| mib.checked_mul(1 << 20));
            bytes.ok_or_else(|| invalid("feed", "expected a number of MiB, at least 1"))
        });
        Ok(Self {
            feed_bytes: feed_bytes.transpose()?,
            node,
            http: address("http", HTTP_PORT_BASE)?,
            probes: address("node-http", PROBE_PORT_BASE)?,
            probe_hosts: hosts
                .split_terminator(',')
                .map(|host| host.trim().to_owned())
                .collect(),
            store: text("state"),
            store_owner: text("state-owner"),
            awaits_restore: match text("await-restore").as_deref() {
                Some("true" | "1" | "yes" | "on") => true,
                Some("false" | "0" | "no" | "off") | None => false,
                Some(_) => return Err(invalid("await-restore", "expected true or false")),
            },
        })
    }
}

/// A value of the file, as it would be written in a variable.
fn as_text(value: &Value) -> String {
    match value {
        Value::String(text) => text.trim().to_owned(),
        Value::Array(values) => values.iter().map(as_text).collect::<Vec<_>>().join(","),
        value => value.to_string(),
    }
}
