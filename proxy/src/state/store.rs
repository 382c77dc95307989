//! The value of `--state`.

use std::fmt;

use funk_state::{Entities, EntitiesBuilder};

use crate::error::StartError;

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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_found() {
        for (url, has_password) in [
            ("log", false),
            ("postgres://db:5432/shop", false),
            ("postgres://ann@db:5432/shop", false),
            ("postgres://ann:se?c/ret@db/shop", true),
            ("postgres://db/shop?password=secret", true),
        ] {
            assert_eq!(
                StoreUrl(url.to_owned()).has_password(),
                has_password,
                "{url}"
            );
        }
    }
}
