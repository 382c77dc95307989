//! A node's status as pages and commands show it.

use funk::NodeStatus;

/// Removes the credentials from the endpoints. Only the clients that connect to an endpoint need them.
pub fn without_passwords(mut status: NodeStatus) -> NodeStatus {
    let nodes = status.endpoints.values_mut();
    for endpoint in nodes.flat_map(|nodes| nodes.values_mut()) {
        *endpoint = hide_credentials(endpoint);
    }
    status
}

/// The user's name is hidden too, because it may be a token.
fn hide_credentials(endpoint: &str) -> String {
    let shown = match endpoint.split_once("password=") {
        Some((before, _)) => format!("{before}password=..."),
        None => endpoint.to_owned(),
    };
    let Some((credentials, host)) = shown.rsplit_once('@') else {
        return shown;
    };
    match credentials.split_once("://") {
        Some((scheme, _)) => format!("{scheme}://...@{host}"),
        None if credentials.contains(':') => format!("...@{host}"),
        None => shown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_hidden_and_the_address_is_kept() {
        for (endpoint, shown) in [
            ("http://ann:s@e/cret@db:80/a", "http://...@db:80/a"),
            ("ann:secret@db", "...@db"),
            ("redis://db?password=s@cret", "redis://db?password=..."),
            ("http://db:80/a?b=c", "http://db:80/a?b=c"),
            ("ann@db", "ann@db"),
        ] {
            assert_eq!(hide_credentials(endpoint), shown);
        }
    }
}
