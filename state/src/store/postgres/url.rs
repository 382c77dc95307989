//! Collects connection parameters as libpq does: from the URL, then from a service file, then from the environment.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;

use percent_encoding::percent_decode_str;

use super::files;
use crate::types::error::Error;

/// Looks up an environment variable.
pub(crate) type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Each parameter with its environment variable, if it has one.
const SUPPORTED: &[(&str, &str)] = &[
    ("application_name", "PGAPPNAME"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
    ("dbname", "PGDATABASE"),
    ("fallback_application_name", ""),
    ("gssencmode", "PGGSSENCMODE"),
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("keepalives", ""),
    ("keepalives_count", ""),
    ("keepalives_idle", ""),
    ("keepalives_interval", ""),
    ("load_balance_hosts", "PGLOADBALANCEHOSTS"),
    ("min_protocol_version", "PGMINPROTOCOLVERSION"),
    ("options", "PGOPTIONS"),
    ("passfile", "PGPASSFILE"),
    ("password", "PGPASSWORD"),
    ("port", "PGPORT"),
    ("schema", ""),
    ("service", "PGSERVICE"),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION"),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
    ("sslcert", "PGSSLCERT"),
    ("sslcertmode", "PGSSLCERTMODE"),
    ("sslkey", "PGSSLKEY"),
    ("sslmode", "PGSSLMODE"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslsni", "PGSSLSNI"),
    ("tcp_user_timeout", ""),
    ("user", "PGUSER"),
];

/// Ignoring one of these would skip a check or a credential that the administrator has asked for.
const UNSUPPORTED: &[(&str, &str)] = &[
    ("require_auth", "PGREQUIREAUTH"),
    ("requirepeer", "PGREQUIREPEER"),
    ("sslcrl", "PGSSLCRL"),
    ("sslcrldir", "PGSSLCRLDIR"),
    ("sslpassword", ""),
];

const WITHOUT_EFFECT: &[&str] = &[
    "client_encoding",
    "gssdelegation",
    "gsslib",
    "krbsrvname",
    "max_protocol_version",
    "sslcompression",
    "target_session_attrs",
];

struct Value {
    bytes: Vec<u8>,
    /// Where it was set, for errors. They never contain a value, which may be part of a password.
    origin: &'static str,
}

#[derive(Default)]
pub(super) struct Parameters(BTreeMap<&'static str, Value>);

const URL: &str = "the URL";

pub(super) fn malformed(reason: &str) -> Error {
    Error::invalid(format!(
        "the PostgreSQL settings cannot be read ({reason}); write postgres://USER:PASSWORD@HOST:PORT/DATABASE, and percent-encode the password"
    ))
}

fn known(name: &str) -> Option<&'static str> {
    let names = SUPPORTED.iter().chain(UNSUPPORTED).map(|(name, _)| name);
    names
        .chain(WITHOUT_EFFECT)
        .copied()
        .find(|known| *known == name)
}

fn unsupported(name: &str, origin: &str) -> Error {
    Error::invalid(format!(
        "the PostgreSQL parameter {} (from {origin}) is not supported; docs/operating/postgresql.md lists those that are",
        name.escape_debug()
    ))
}

impl Parameters {
    pub(super) fn collect(url: &str, variables: Variables<'_>) -> Result<Self, Error> {
        let mut parameters = Self::default();
        parameters.read_url(url)?;
        parameters.read_service(variables)?;
        for (name, variable) in SUPPORTED.iter().chain(UNSUPPORTED) {
            if !variable.is_empty()
                && let Some(value) = variables(variable)
            {
                parameters.set_default(name, &value, variable);
            }
        }
        if variables("PGREQUIRESSL").is_some_and(|value| value.starts_with('1')) {
            parameters.set_default("sslmode", "require", "PGREQUIRESSL");
        }
        // An empty value overrides later sources, and selects the default.
        parameters
            .0
            .retain(|name, value| !value.bytes.is_empty() || ["schema", "sslmode"].contains(name));
        match UNSUPPORTED
            .iter()
            .find_map(|(name, _)| parameters.0.get_key_value(name))
        {
            Some((name, value)) => Err(unsupported(name, value.origin)),
            None => Ok(parameters),
        }
    }

    fn set_default(&mut self, name: &'static str, value: &str, origin: &'static str) {
        self.0.entry(name).or_insert(Value {
            bytes: value.into(),
            origin,
        });
    }

    fn set_encoded(&mut self, name: &'static str, value: &str) {
        let bytes = percent_decode_str(value).collect();
        self.0.insert(name, Value { bytes, origin: URL });
    }

    fn read_url(&mut self, url: &str) -> Result<(), Error> {
        let Some(("postgres" | "postgresql", rest)) = url.split_once("://") else {
            return Err(malformed("they are not a URL"));
        };
        // A password may contain a question mark or a slash.
        let (credentials, rest) = rest.split_once('@').unwrap_or(("", rest));
        if rest.contains('@') {
            return Err(Error::invalid(
                "the PostgreSQL URL has more than one @; write %40 for those in the password or in a parameter",
            ));
        }
        // The rest of a parameter would be taken for the host, and get the start of the URL as its credentials.
        if credentials
            .split_once('?')
            .is_some_and(|(_, rest)| rest.contains('='))
        {
            return Err(Error::invalid(
                "the PostgreSQL URL is ambiguous; write %40 for an @ in a parameter, and %3F for a ? in the password",
            ));
        }
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (servers, database) = rest.split_once('/').unwrap_or((rest, ""));
        let servers: Option<(Vec<_>, Vec<_>)> = servers.split(',').map(host_and_port).collect();
        let (hosts, ports) = servers.ok_or_else(|| malformed("invalid IPv6 address"))?;
        let (hosts, ports) = (hosts.join(","), ports.join(","));
        for (name, value) in [
            ("user", user),
            ("password", password),
            ("host", &hosts),
            ("port", &ports),
            ("dbname", database),
        ] {
            if !value.is_empty() {
                self.set_encoded(name, value);
            }
        }
        self.read_query(query)
    }

    fn read_query(&mut self, query: &str) -> Result<(), Error> {
        let mut values = BTreeMap::<_, Vec<_>>::new();
        for parameter in query.split('&').filter(|text| !text.is_empty()) {
            let (name, value) = match parameter.split_once('=') {
                Some(("ssl", "true") | ("requiressl", "1")) => ("sslmode", "require"),
                Some(("requiressl", "0")) => continue,
                Some(("keepalives_retries", value)) => ("keepalives_count", value),
                Some(pair) => pair,
                None => return Err(malformed("a parameter has no value")),
            };
            match known(&percent_decode_str(name).decode_utf8_lossy()) {
                Some(name) => values.entry(name).or_default().push(value),
                // It may be the rest of that password.
                None if values.keys().any(|name| name.ends_with("password")) => {
                    return Err(malformed("a parameter after the password is not supported"));
                }
                None => return Err(unsupported(name, URL)),
            }
        }
        for (name, values) in values {
            match name {
                "host" | "hostaddr" | "port" => self.set_encoded(name, &values.join(",")),
                _ => self.set_encoded(name, values[values.len() - 1]),
            }
        }
        Ok(())
    }

    fn read_service(&mut self, variables: Variables<'_>) -> Result<(), Error> {
        const ORIGIN: &str = "the service file";
        let service = self.text("service").or_else(|| variables("PGSERVICE"));
        let Some(service) = service.filter(|name| !name.is_empty()) else {
            return Ok(());
        };
        let path = |variable| variables(variable).map(PathBuf::from);
        let existing = |folder, name| Some(path(folder)?.join(name)).filter(|file| file.exists());
        let own = path("PGSERVICEFILE").or_else(|| existing("HOME", ".pg_service.conf"));
        for file in own
            .into_iter()
            .chain(existing("PGSYSCONFDIR", "pg_service.conf"))
        {
            let bytes = files::read(ORIGIN, &file)?;
            if let Some(settings) = files::service(&String::from_utf8_lossy(&bytes), &service)? {
                for (name, value) in settings {
                    let known = known(name).filter(|name| *name != "service");
                    self.set_default(
                        known.ok_or_else(|| unsupported(name, ORIGIN))?,
                        value,
                        ORIGIN,
                    );
                }
                return Ok(());
            }
        }
        Err(Error::invalid(
            "the PostgreSQL service was not found; set PGSERVICEFILE to the file that defines it",
        ))
    }

    pub(super) fn bytes(&self, name: &str) -> Option<&[u8]> {
        debug_assert!(known(name).is_some(), "{name}");
        self.0.get(name).map(|value| &value.bytes[..])
    }

    pub(super) fn text(&self, name: &str) -> Option<String> {
        self.bytes(name)
            .map(|bytes| String::from_utf8_lossy(bytes).into_owned())
    }

    pub(super) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, Error> {
        let number = self.text(name).map(|text| text.trim().parse());
        number
            .transpose()
            .map_err(|_| self.invalid(name, "a whole number"))
    }

    pub(super) fn choice(
        &self,
        name: &str,
        choices: &[&'static str],
    ) -> Result<Option<&'static str>, Error> {
        let choose = |text: String| {
            let choice = choices
                .iter()
                .find(|choice| choice.eq_ignore_ascii_case(&text));
            choice.copied().ok_or_else(|| {
                self.invalid(
                    name,
                    &format!("one of the supported values: {}", choices.join(", ")),
                )
            })
        };
        self.text(name).map(choose).transpose()
    }

    pub(super) fn invalid(&self, name: &str, expected: &str) -> Error {
        let origin = self.0.get(name).map_or("the default", |value| value.origin);
        Error::invalid(format!(
            "the PostgreSQL parameter {name} (from {origin}) must be {expected}"
        ))
    }
}

fn host_and_port(server: &str) -> Option<(&str, &str)> {
    let Some(bracketed) = server.strip_prefix('[') else {
        return Some(server.split_once(':').unwrap_or((server, "")));
    };
    bracketed
        .split_once("]:")
        .or_else(|| Some((bracketed.strip_suffix(']')?, "")))
}
