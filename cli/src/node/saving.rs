//! On SIGUSR1 a node writes its log and state to a new data directory, which `funk recover` needs if the node has none.

use std::io;
use std::path::PathBuf;

use funk::Cluster;

/// SIGUSR1, on systems that have it.
pub(super) struct SaveSignal {
    #[cfg(unix)]
    signal: tokio::signal::unix::Signal,
}

impl SaveSignal {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            #[cfg(unix)]
            signal: tokio::signal::unix::signal(tokio::signal::unix::SignalKind::user_defined1())?,
        })
    }

    pub(super) async fn next(&mut self) {
        #[cfg(unix)]
        self.signal.recv().await;
        #[cfg(not(unix))]
        std::future::pending::<()>().await;
    }
}

/// Writes everything to a directory of its own, which only this user can read.
pub(super) async fn save(cluster: &Cluster) -> Result<PathBuf, String> {
    let dir = new_directory(cluster).map_err(|error| {
        let temporary = std::env::temp_dir();
        format!(
            "no directory can be made in {}: {error}; set TMPDIR when you start a node",
            temporary.display()
        )
    })?;
    cluster
        .save(&dir)
        .await
        .map_err(|error| error.to_string())?;
    Ok(dir)
}

fn new_directory(cluster: &Cluster) -> io::Result<PathBuf> {
    let mut builder = std::fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    let (name, instance) = (cluster.name(), cluster.instance());
    let stem = format!("{name}-{}-{}", instance.node, instance.boot);
    let mut number = 1;
    loop {
        let dir = std::env::temp_dir().join(format!("{stem}-{number}"));
        match builder.create(&dir) {
            Ok(()) => return Ok(dir),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
            Err(error) => return Err(error),
        }
    }
}
