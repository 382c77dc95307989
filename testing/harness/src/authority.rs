//! Certificates of an authority that `funk ca` makes.

use std::path::PathBuf;

use super::process::Process;
use super::test_dir::TestDir;
use crate::arguments;

/// The name of the client, unless it is told another.
const CLIENT: &str = "cli";

/// `funk ca init`, and `funk ca issue` for these nodes and a client.
pub fn authority(test_dir: &TestDir, folder: &str, nodes: &[&str]) -> PathBuf {
    let folder = test_dir.folder().join(folder);
    let shown = folder.display();
    funk_ca(test_dir, arguments!["ca", "init", shown]);
    for node in nodes {
        funk_ca(test_dir, arguments!["ca", "issue", shown, node]);
    }
    funk_ca(
        test_dir,
        arguments!["ca", "issue", shown, CLIENT, "--client"],
    );
    folder
}

fn funk_ca(test_dir: &TestDir, arguments: Vec<String>) {
    Process::start(test_dir, "ca", &arguments).succeeds();
}
