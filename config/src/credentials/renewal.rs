//! Reloads credentials when their files change.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use funk::runtime::Environment;
use funk_quic::internal::files;
use funk_quic::{Credentials, PeerName, QuicTransport};
use tracing::{info, warn};

use super::Layout;
use crate::error::SetupError;

/// How often the files are read.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The files of `--tls DIR` for one name: the authorities, the certificate and its key.
pub(super) struct Files {
    pub(super) name: PeerName,
    pub(super) dir: PathBuf,
}

/// What is in each of them; `None` if it cannot be read.
type Contents = [Option<Vec<u8>>; 3];

impl Files {
    fn contents(&self) -> Contents {
        let layout = Layout::new(&self.dir);
        let (certificate, key) = layout.of(&self.name);
        [layout.authority(), certificate, key].map(|path| files::read_bytes(&path).ok())
    }
}

/// The contents that polling has found.
struct Seen {
    /// What is in use.
    used: Contents,
    /// The contents at the last poll.
    last: Contents,
}

impl Seen {
    /// Whether the files have changed and appear complete. They are replaced one after the other, and each may be read
    /// half-written, so a change counts only when two consecutive polls agree.
    fn is_new(&mut self, found: &Contents) -> bool {
        let is_settled = self.last == *found;
        self.last.clone_from(found);
        is_settled && self.used != *found
    }
}

/// Files whose changes are noticed.
pub(super) struct Followed {
    files: Arc<Files>,
    seen: Seen,
}

impl Followed {
    /// Reads the files. What changes in them from now on is noticed by [`follow`](Self::follow).
    pub(super) fn load(files: Files) -> Result<(Credentials, Self), SetupError> {
        let used = files.contents();
        let credentials = super::from_files(&files.name, &files.dir)?;
        let seen = Seen {
            last: used.clone(),
            used,
        };
        let files = Arc::new(files);
        Ok((credentials, Self { files, seen }))
    }

    /// Passes changed credentials to the transport until it is dropped. Unusable files change nothing, and are logged once.
    pub(super) async fn follow(mut self, transport: Weak<QuicTransport>) {
        let environment = Environment::current();
        let mut said = None;
        loop {
            environment.sleep(POLL_INTERVAL).await;
            let files = self.files.clone();
            let Some(found) = environment.blocking(move || files.contents()).await else {
                continue;
            };
            let Some(transport) = transport.upgrade() else {
                return;
            };
            if !self.seen.is_new(&found) {
                continue;
            }
            let Files { name, dir } = &*self.files;
            let changed = super::from_files(name, dir).and_then(|credentials| {
                let set = transport.set_credentials(credentials);
                set.map_err(SetupError::other)
            });
            match changed {
                Ok(()) => {
                    info!(%name, dir = %dir.display(), "the new certificate files are in use");
                    (self.seen.used, said) = (found, None);
                }
                Err(SetupError { message, .. }) => {
                    if said.as_ref() != Some(&message) {
                        warn!(%name, reason = message, "the new certificate files are not used; keeping the old ones");
                    }
                    said = Some(message);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_count_when_two_looks_in_a_row_have_found_the_same() {
        let set = |texts: [&str; 3]| texts.map(|text| Some(text.as_bytes().to_vec()));
        let old = set(["authority", "old", "old key"]);
        let mut seen = Seen {
            used: old.clone(),
            last: old.clone(),
        };
        assert!(!seen.is_new(&old));
        let new = set(["authority", "new", "new key"]);
        for halfway in [
            set(["authority", "old", "new key"]),
            set(["authority", "n", "new key"]),
            new.clone(),
        ] {
            assert!(!seen.is_new(&halfway));
        }
        assert!(seen.is_new(&new));
        assert!(seen.is_new(&new), "until it is in use");
        seen.used = new.clone();
        assert!(!seen.is_new(&new));
        assert!(!seen.is_new(&old));
        assert!(seen.is_new(&old), "back again");
    }
}
