//! Network addresses as users write them.

use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs};

use crate::error::SetupError;

/// A socket address, or a host name with a port.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HostPort {
    /// `ADDRESS:PORT`
    Address(SocketAddr),
    /// `HOST:PORT`
    Name(String),
}

/// Parses `ADDRESS:PORT` or `HOST:PORT`.
pub fn host_port(text: &str) -> Result<HostPort, String> {
    let text = text.trim();
    if let Ok(addr) = text.parse() {
        return Ok(HostPort::Address(addr));
    }
    let is_name = text.rsplit_once(':').is_some_and(|(host, port)| {
        let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
        // A host of only digits and dots is a mistyped address.
        let is_number = host.chars().all(|c| c.is_ascii_digit() || c == '.');
        host.chars().all(fits) && !is_number && port.parse::<u16>().is_ok()
    });
    if is_name {
        return Ok(HostPort::Name(text.to_owned()));
    }
    Err(
        "expected an address or the name of a host, with a port: 127.0.0.1:7401, [::1]:7401 or n1.example.com:7401"
            .to_owned(),
    )
}

/// Like [`host_port`], but also accepts a port alone, which means the loopback address.
pub fn host_port_or_port(text: &str) -> Result<HostPort, String> {
    match text.trim().parse::<u16>() {
        Ok(port) => Ok(HostPort::Address((Ipv4Addr::LOCALHOST, port).into())),
        Err(_) => host_port(text),
    }
}

impl HostPort {
    /// The name of a host, if it is one.
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Address(_) => None,
            Self::Name(name) => Some(name),
        }
    }

    /// Resolves it to at least one address. `argument` names the flag in errors.
    pub fn addresses(&self, argument: &str) -> Result<Vec<SocketAddr>, SetupError> {
        let name = match self {
            Self::Address(addr) => return Ok(vec![*addr]),
            Self::Name(name) => name,
        };
        let unknown = |reason: String| {
            SetupError::other(format!(
                "{argument} {name}: no address is known for this host ({reason}); check the name, or pass the address"
            ))
        };
        let found = name.to_socket_addrs();
        let found: Vec<_> = found.map_err(|error| unknown(error.to_string()))?.collect();
        match found.is_empty() {
            true => Err(unknown("nothing was found".to_owned())),
            false => Ok(found),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_named_by_its_address_or_its_host() {
        let addr = |text: &str| Ok(HostPort::Address(text.parse().unwrap()));
        assert_eq!(host_port(" 127.0.0.1:7401 "), addr("127.0.0.1:7401"));
        assert_eq!(host_port("[::1]:7401"), addr("[::1]:7401"));
        assert_eq!(host_port_or_port("8080"), addr("127.0.0.1:8080"));
        assert_eq!(host_port_or_port("[::]:8080"), addr("[::]:8080"));
        for name in ["localhost:7401", "n1.example.com:7401", "funk_1:0"] {
            assert_eq!(host_port(name), Ok(HostPort::Name(name.to_owned())));
        }
        for wrong in [
            "",
            ":7401",
            "n1",
            "n1:",
            "n1:70000",
            "127.0.0:7401",
            "::1:7401",
            "a b:1",
            "http://n1:7401",
        ] {
            assert!(host_port(wrong).is_err(), "{wrong}");
        }
    }
}
