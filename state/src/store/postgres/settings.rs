//! What the connection parameters mean.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, SslNegotiation, TargetSessionAttrs};

use super::tls::Tls;
use super::url::{Parameters, Variables, malformed};
use crate::types::error::Error;

/// Shorter than a request to the store, which can then report the cause.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
const DEFAULT_PORT: u16 = 5432;
/// PostgreSQL truncates longer names.
const MAX_SCHEMA_BYTES: usize = 63;

pub(super) struct Host {
    /// A hostname, an IP address, or the directory of a socket.
    pub(super) name: String,
    pub(super) address: Option<IpAddr>,
    pub(super) port: u16,
}

pub(crate) struct Settings {
    /// What all hosts have in common.
    pub(super) config: Config,
    /// Invariant: not empty.
    pub(super) hosts: Vec<Host>,
    pub(super) balances_load: bool,
    /// For each address, including TLS and authentication.
    pub(super) connect_timeout: Duration,
    pub(super) password_file: Option<PathBuf>,
    pub(super) tls: Tls,
    pub(super) schema: Option<String>,
}

/// libpq has it compiled in: the first in the packages of Linux distributions, the second elsewhere.
pub(super) fn default_socket_directory() -> &'static str {
    if cfg!(target_os = "linux") {
        "/var/run/postgresql"
    } else {
        "/tmp"
    }
}

impl Settings {
    pub(crate) fn new(url: &str, variables: Variables<'_>) -> Result<Self, Error> {
        let parameters = Parameters::collect(url, variables)?;
        let home = variables("HOME").map(PathBuf::from);
        let schema = parameters.text("schema");
        if schema
            .as_ref()
            .is_some_and(|name| !(1..=MAX_SCHEMA_BYTES).contains(&name.len()))
        {
            return Err(parameters.invalid(
                "schema",
                &format!("a name of 1 to {MAX_SCHEMA_BYTES} bytes"),
            ));
        }
        let tls = Tls::new(&parameters, home.as_deref())?;
        let mut config = config(&parameters)?;
        config.ssl_mode(tls.mode);
        let password_file = parameters.text("passfile").map(PathBuf::from);
        Ok(Self {
            config,
            hosts: hosts(&parameters)?,
            balances_load: parameters.choice("load_balance_hosts", &["disable", "random"])?
                == Some("random"),
            connect_timeout: positive(&parameters, "connect_timeout")?
                .map_or(CONNECT_TIMEOUT, Duration::from_secs),
            password_file: password_file.or_else(|| Some(home?.join(".pgpass"))),
            tls,
            schema,
        })
    }
}

/// Zero or less selects the default.
fn positive(parameters: &Parameters, name: &str) -> Result<Option<u64>, Error> {
    Ok(parameters
        .number::<i32>(name)?
        .filter(|number| *number > 0)
        .map(|number| number as u64))
}

fn config(parameters: &Parameters) -> Result<Config, Error> {
    parameters.choice("gssencmode", &["disable", "prefer"])?;
    parameters.choice("min_protocol_version", &["3.0"])?;
    let mut config = Config::new();
    let user = parameters.text("user").or_else(|| whoami::username().ok());
    let user = user.ok_or_else(|| malformed("they name no user"))?;
    let application = parameters
        .text("application_name")
        .or_else(|| parameters.text("fallback_application_name"));
    config
        .dbname(parameters.text("dbname").as_ref().unwrap_or(&user))
        .user(user)
        .application_name(application.as_deref().unwrap_or("funk"))
        // A load from a standby could be stale, and the next commit would overwrite acknowledged changes with it.
        .target_session_attrs(TargetSessionAttrs::ReadWrite)
        .keepalives(parameters.number::<i32>("keepalives")? != Some(0))
        .channel_binding(
            match parameters.choice("channel_binding", &["disable", "prefer", "require"])? {
                Some("disable") => ChannelBinding::Disable,
                Some("require") => ChannelBinding::Require,
                _ => ChannelBinding::Prefer,
            },
        );
    if parameters.choice("sslnegotiation", &["postgres", "direct"])? == Some("direct") {
        config.ssl_negotiation(SslNegotiation::Direct);
    }
    if let Some(password) = parameters.bytes("password") {
        config.password(password);
    }
    if let Some(options) = parameters.text("options") {
        config.options(options);
    }
    if let Some(seconds) = positive(parameters, "keepalives_idle")? {
        config.keepalives_idle(Duration::from_secs(seconds));
    }
    if let Some(seconds) = positive(parameters, "keepalives_interval")? {
        config.keepalives_interval(Duration::from_secs(seconds));
    }
    if let Some(count) = positive(parameters, "keepalives_count")? {
        config.keepalives_retries(count as u32);
    }
    if let Some(milliseconds) = positive(parameters, "tcp_user_timeout")? {
        config.tcp_user_timeout(Duration::from_millis(milliseconds));
    }
    Ok(config)
}

fn hosts(parameters: &Parameters) -> Result<Vec<Host>, Error> {
    let lists = ["host", "hostaddr", "port"].map(|name| parameters.text(name));
    let [names, addresses, ports] = lists.each_ref().map(|list| {
        list.iter()
            .flat_map(|list| list.split(','))
            .collect::<Vec<_>>()
    });
    let count = names.len().max(addresses.len()).max(1);
    if !names.is_empty() && !addresses.is_empty() && names.len() != addresses.len() {
        return Err(parameters.invalid("hostaddr", "one address for each host"));
    }
    if ports.len() > 1 && ports.len() != count {
        return Err(parameters.invalid("port", "one port, or one for each host"));
    }
    let mut hosts = Vec::with_capacity(count);
    for index in 0..count {
        let [name, address, port] = [
            names.get(index),
            addresses.get(index),
            ports.get(index).or(ports.first()),
        ]
        .map(|item| item.copied().filter(|item| !item.is_empty()));
        hosts.push(Host {
            name: name
                .or(address)
                .unwrap_or(default_socket_directory())
                .to_owned(),
            address: address
                .map(str::parse)
                .transpose()
                .map_err(|_| parameters.invalid("hostaddr", "a list of IP addresses"))?,
            port: port
                .map_or(Ok(DEFAULT_PORT), |port| port.trim().parse())
                .map_err(|_| malformed("invalid port"))?,
        });
    }
    Ok(hosts)
}

#[cfg(test)]
mod tests {
    use tokio_postgres::config::SslMode;

    use super::*;

    fn parse(rest: &str) -> Result<Settings, Error> {
        Settings::new(&format!("postgres://{rest}"), &|_| None)
    }

    #[test]
    fn tls_parameters_mean_what_they_do_in_libpq() {
        for (query, mode, chain, name) in [
            ("", SslMode::Prefer, false, false),
            ("?sslmode=require", SslMode::Require, false, false),
            (
                "?sslmode=require&sslrootcert=ca.pem",
                SslMode::Require,
                true,
                false,
            ),
            (
                "?connect_timeout=9&sslmode=verify-ca&sslrootcert=ca.pem",
                SslMode::Require,
                true,
                false,
            ),
            ("?sslmode=verify-full", SslMode::Require, true, true),
            ("?sslrootcert=system", SslMode::Require, true, true),
        ] {
            let Settings { config, tls, .. } = parse(&format!("u:p?w/@db/shop{query}")).unwrap();
            assert_eq!(
                (config.get_password(), config.get_dbname()),
                (Some(&b"p?w/"[..]), Some("shop"))
            );
            assert_eq!(
                (config.get_ssl_mode(), tls.verifies_chain, tls.verifies_name),
                (mode, chain, name),
                "{query}"
            );
        }
    }

    #[test]
    fn only_addresses_of_this_machine_go_without_tls_by_default() {
        let tls = parse("u@db").unwrap().tls;
        let is_required = |address: &str| tls.is_required_for(address.parse().unwrap());
        let local = [
            "127.0.0.1",
            "127.9.9.9",
            "::1",
            "::ffff:127.0.0.1",
            "0.0.0.0",
        ];
        assert!(!local.into_iter().any(is_required));
        let remote = ["10.0.0.1", "fe80::1", "::ffff:10.0.0.1"];
        assert!(remote.into_iter().all(is_required));
    }

    #[test]
    fn hosts_are_paired_with_their_ports() {
        for (url, expected) in [
            (
                "u@a:1,[::1]:2,[::2],%2Frun/x",
                "a:1 ::1:2 ::2:5432 /run:5432",
            ),
            ("u@a/x?host=b,c&port=7", "b:7 c:7"),
            ("u@/x?host=a&port=1&host=b&port=2", "a:1 b:2"),
            ("u@/x?hostaddr=127.0.0.1", "127.0.0.1:5432"),
            ("u@/x", &format!("{}:5432", default_socket_directory())),
        ] {
            let hosts = parse(url).unwrap().hosts;
            let hosts: Vec<_> = hosts
                .iter()
                .map(|host| format!("{}:{}", host.name, host.port))
                .collect();
            assert_eq!(hosts.join(" "), expected);
        }
    }

    #[test]
    fn errors_name_the_cause_but_not_the_password() {
        for (url, cause) in [
            ("u:secret@db:port/x", "invalid port"),
            ("u:secret/x", "invalid port"),
            ("u:a@secret@db/x", "%40"),
            ("u:a@b?secret=1@db/x", "%40"),
            ("db:5432/x?password=a@secret", "ambiguous"),
            ("db?password=a&secret=b", "after the password"),
            ("u:secret@db?sslmode=secret", "verify-full"),
            ("u:secret@db?sslmode=", "verify-full"),
            ("u:secret@db?ssl_mode=require", "ssl_mode"),
            ("u@db?sslpassword=secret", "sslpassword"),
            ("u@db?sslrootcert=system&sslmode=prefer", "verify-full"),
            ("u@db?sslmode=verify-ca", "sslrootcert"),
            ("u@db?schema=", "schema"),
            ("u@a,b?port=1,2,3", "each host"),
            ("u@a,b?hostaddr=::1", "each host"),
        ] {
            let error = parse(url).err().expect(url).to_string();
            assert!(
                error.contains(cause) && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
