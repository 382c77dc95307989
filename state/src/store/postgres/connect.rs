//! Finds the host that accepts writes, and logs in.

use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, PoisonError};

use funk::runtime::Environment;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{Client, Config, Socket};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::cancel::{Address, Canceller};
use super::settings::{Host, Settings, default_socket_directory};
use super::{causes, files};

pub(super) type Connection =
    tokio_postgres::Connection<Socket, <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream>;
type Connected = (Client, Connection, Canceller);

const TLS_HINT: &str = "; a server beyond this machine needs TLS. Switch that on in the server, or add sslmode=disable to the URL to send \
                        passwords and entities unencrypted";
const CERTIFICATE_HINT: &str = "; a server beyond this machine must prove its identity. Name its CA with sslrootcert=FILE in the URL, \
                                or add sslmode=require to encrypt without that proof";

pub(super) struct Connector {
    settings: Arc<Settings>,
    /// The host and address that worked last. They are tried first, so that a dead host delays only one connection.
    preferred: Mutex<(usize, Option<Address>)>,
}

/// The results of the blocking calls that precede a login.
struct Login {
    config: Config,
    tls: MakeRustlsConnect,
    addresses: Vec<Address>,
    /// Why there is no password. That matters only if the server asks for one.
    password_hint: String,
}

impl Connector {
    pub(super) fn new(settings: Settings) -> Self {
        Self {
            settings: Arc::new(settings),
            preferred: Mutex::default(),
        }
    }

    /// Tries one address at a time. Errors number the hosts: in a malformed URL, a name may be part of the password.
    pub(super) async fn connect(&self) -> Result<Connected, String> {
        let (environment, count) = (Environment::current(), self.settings.hosts.len());
        let lock = || {
            self.preferred
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
        };
        let (mut first, mut preferred) = lock().clone();
        if self.settings.balances_load {
            first = environment.next_seed() as usize % count;
        }
        let (timeout, mut errors) = (self.settings.connect_timeout, Vec::new());
        for index in (first..count).chain(0..first) {
            let mut report = |error: Option<String>| {
                let error = error.unwrap_or_else(|| {
                    format!("no connection within connect_timeout ({timeout:?})")
                });
                errors.push(if count == 1 {
                    error
                } else {
                    format!("host {}: {error}", index + 1)
                });
            };
            let settings = self.settings.clone();
            let login =
                environment.blocking(move || Login::prepare(&settings, &settings.hosts[index]));
            let mut login = match environment.timeout(timeout, login).await.flatten() {
                Some(Ok(login)) => login,
                failed => {
                    report(failed.and_then(Result::err));
                    continue;
                }
            };
            if self.settings.balances_load {
                let chosen = environment.next_seed() as usize % login.addresses.len().max(1);
                preferred = login.addresses.get(chosen).cloned();
            }
            login
                .addresses
                .sort_by_key(|address| Some(address) != preferred.as_ref());
            for address in &login.addresses {
                let attempt = self.log_in(&login, &self.settings.hosts[index], address);
                match environment.timeout(timeout, attempt).await {
                    Some(Ok(connected)) => {
                        *lock() = (index, Some(address.clone()));
                        return Ok(connected);
                    }
                    failed => report(failed.and_then(Result::err)),
                }
            }
        }
        errors.dedup();
        Err(errors.join("; "))
    }

    async fn log_in(
        &self,
        login: &Login,
        host: &Host,
        address: &Address,
    ) -> Result<Connected, String> {
        let mut config = login.config.clone();
        match address {
            Address::Tcp(address) => config.hostaddr(address.ip()),
            // As in libpq: the server offers no TLS on its socket.
            #[cfg(unix)]
            Address::Unix(_) => config.ssl_mode(SslMode::Disable),
        };
        let needs_tls = needs_tls(&self.settings, address);
        if needs_tls {
            config.ssl_mode(SslMode::Require);
        }
        let mut result = config.connect(login.tls.clone()).await;
        // pg_hba.conf may have only a `hostnossl` line for this client.
        let code = result.as_ref().err().and_then(|error| error.code());
        if code == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
            && config.get_ssl_mode() == SslMode::Prefer
            && !self.settings.tls.verifies_chain
            && let Ok(plain) = config
                .ssl_mode(SslMode::Disable)
                .connect(login.tls.clone())
                .await
        {
            result = Ok(plain);
        }
        let (client, connection) = result.map_err(|error| match causes(&error) {
            // The driver has no types for these errors. Only the hints depend on their text.
            text if text.contains("password missing") => text + &login.password_hint,
            text if needs_tls
                && (text.contains("not support TLS") || text.contains("pg_hba.conf")) =>
            {
                text + TLS_HINT
            }
            text if needs_tls && text.contains("invalid peer certificate") => {
                text + CERTIFICATE_HINT
            }
            text => text,
        })?;
        let canceller = Canceller {
            token: client.cancel_token(),
            address: address.clone(),
            hostname: host.name.clone(),
            tls: login.tls.clone(),
        };
        Ok((client, connection, canceller))
    }
}

fn needs_tls(settings: &Settings, address: &Address) -> bool {
    matches!(address, Address::Tcp(address) if settings.tls.is_required_for(address.ip()))
}

impl Login {
    fn prepare(settings: &Settings, host: &Host) -> Result<Self, String> {
        let (mut config, mut password_hint) = (settings.config.clone(), String::new());
        config.host(&host.name).port(host.port);
        if let (None, Some(path)) = (config.get_password(), &settings.password_file) {
            let name = if host.name == default_socket_directory() {
                "localhost"
            } else {
                &host.name
            };
            let [database, user] =
                [config.get_dbname(), config.get_user()].map(Option::unwrap_or_default);
            let file = files::read("the password file", path);
            match file
                .map(|file| files::password(&file, [name, &host.port.to_string(), database, user]))
            {
                Ok(Some(password)) => {
                    config.password(password);
                }
                Ok(None) => password_hint = format!("; no line of {} matches", path.display()),
                Err(error) => password_hint = format!("; PGPASSWORD is not set, and {error}"),
            }
        }
        let addresses: Vec<_> = match host.address {
            Some(address) => vec![Address::Tcp(SocketAddr::new(address, host.port))],
            #[cfg(unix)]
            None if host.name.starts_with('/') => vec![Address::Unix(format!(
                "{}/.s.PGSQL.{}",
                host.name, host.port
            ))],
            None => {
                let resolved = (&*host.name, host.port).to_socket_addrs();
                resolved
                    .map_err(|error| error.to_string())?
                    .map(Address::Tcp)
                    .collect()
            }
        };
        let tls = settings
            .tls
            .connector(addresses.iter().any(|address| needs_tls(settings, address)))
            .map_err(|error| error.to_string())?;
        Ok(Self {
            config,
            tls,
            addresses,
            password_hint,
        })
    }
}
