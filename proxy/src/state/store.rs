//! The value of `--state`.

use std::collections::BTreeSet;
use std::fmt;

use funk::{Builder, Cluster, MemberState};
use funk_state::{Entities, EntitiesBuilder};

use crate::error::StartError;

/// The tag in which a node publishes the location of its store.
const TAG: &str = "funk.state";

/// Clap takes any text, because its errors would print a password.
#[derive(Clone)]
pub(super) struct StoreUrl(String);

impl From<String> for StoreUrl {
    fn from(url: String) -> Self {
        Self(url)
    }
}

impl fmt::Debug for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StoreUrl")
    }
}

impl StoreUrl {
    pub(super) fn open(&self) -> Result<EntitiesBuilder, StartError> {
        let opened = Entities::builder().store_url(&self.0);
        let opened = opened.map_err(|error| StartError::Setting(format!("--state: {error}")))?;
        let is_visible =
            |argument: std::ffi::OsString| argument.to_string_lossy().ends_with(&self.0);
        if self.has_password() && std::env::args_os().any(is_visible) {
            tracing::warn!(
                "other users of this machine can read the password in --state; set PGPASSWORD instead"
            );
        }
        Ok(opened)
    }

    fn has_password(&self) -> bool {
        let rest = self.0.split_once("://").map_or("", |(_, rest)| rest);
        let credentials = rest.split_once('@').map_or("", |(before, _)| before);
        credentials.contains(':') || rest.contains("password=")
    }

    /// `log`, or host, port and database. The URL has been [opened](Self::open), so it has at most one `@`.
    fn location(&self) -> &str {
        let rest = self.0.split_once('@').or_else(|| self.0.split_once("://"));
        let rest = rest.map_or(&*self.0, |(_, rest)| rest);
        rest.split('?').next().unwrap_or(rest)
    }

    pub(super) fn publish(&self, builder: Builder) -> Builder {
        builder.tag(TAG, self.location())
    }

    /// Logs each node that has another store. That may be right: two addresses can lead to one database.
    pub(super) async fn compare(self, cluster: Cluster) {
        let (mut events, mut reported) = (cluster.events(), BTreeSet::new());
        loop {
            let (own, mut differing) = (self.location(), BTreeSet::new());
            for member in cluster.members() {
                let other = member.tags.get(TAG).filter(|other| *other != own);
                let Some(other) = other.filter(|_| member.state == MemberState::Alive) else {
                    continue;
                };
                if !reported.contains(&member.node) {
                    tracing::error!(
                        peer = %member.node, own, other = other,
                        "another node has a different --state; unless both name one database, correct it and restart"
                    );
                }
                differing.insert(member.node);
            }
            reported = differing;
            if events.next().await.is_none() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_location_has_no_password() {
        for (url, location, has_password) in [
            ("log", "log", false),
            ("postgres://db:5432/shop", "db:5432/shop", false),
            ("postgres://ann@db:5432/shop", "db:5432/shop", false),
            ("postgres://ann:se?c/ret@db/shop", "db/shop", true),
            ("postgres://db/shop?password=secret", "db/shop", true),
        ] {
            let url = StoreUrl(url.to_owned());
            assert_eq!(
                (url.location(), url.has_password()),
                (location, has_password)
            );
        }
    }
}
