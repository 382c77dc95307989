//! `funk recover`: forms a new cluster from one data directory, after a quorum is permanently lost.

use std::io::{BufRead, IsTerminal};
use std::path::{Path, PathBuf};

use clap::Args;
use funk::inspect::Inspection;
use funk::recover::{
    RecoverError, Recovered, force_new_cluster_of_any, force_new_cluster_with_backup_in,
};

use crate::failure::Failure;
use crate::write_out;

const EXAMPLES: &str = "\
Examples:
  funk recover --data-dir /var/lib/funk/n1 --force-new-cluster
  funk recover --data-dir /var/lib/funk/n1 --force-new-cluster --yes     without confirmation, for scripts
  funk recover --data-dir /var/lib/funk/n1 --force-new-cluster --backup-dir /mnt/spare

Use this only when more than half of the voters are permanently lost. Entries that only they had are lost. Run it on one
directory only, the one with the longest log (see `funk inspect`): its node becomes the only member of a new cluster,
which has everything in that log. Then start all nodes with --bootstrap-expect 0, in any
order, the others with empty directories. Without that flag the empty nodes may form a second, empty cluster. Nodes that
start with old directories stop when they meet the new cluster. If the old cluster still serves, the recovered node stops instead.
The new cluster's fencing tokens are larger than all earlier ones,
so a store that checks tokens still rejects writes of old owners.

The directory is first copied to DIR.backup-STORE. If the disk is short of space, that copy omits the file `entities`,
which a recovery does not change. With --backup-dir the copy is always complete.

A node without a data directory has its log in memory. Do not stop it: `kill -USR1 PID` makes it write everything to a
new directory, whose name it prints. Then stop it, run this command on that directory, and start the node with it.

This works for the nodes of every program. The replicated state of the program is kept as it is, and the node itself applies
the rest of the log to it when it starts.

Exit status: 0 success; 1 an error; 2 invalid arguments, or not confirmed; 6 the directory is corrupt, in use, or in
the format of another release.";

/// Arguments of `funk recover`.
#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RecoverArgs {
    /// Data directory of a stopped node
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Abandon the old cluster and form a new one with this node alone; required
    #[arg(long, required = true)]
    force_new_cluster: bool,
    /// Existing folder that gets a complete copy of the data directory [default: beside it, as far as there is room]
    #[arg(long, value_name = "DIR")]
    backup_dir: Option<PathBuf>,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(arguments: &RecoverArgs) -> Result<u8, Failure> {
    debug_assert!(arguments.force_new_cluster, "it is the only way there is");
    let (found, _) = crate::inspect::check(&arguments.data_dir)?;
    if !arguments.yes {
        confirm(&found)?;
    }
    let done = match &arguments.backup_dir {
        Some(folder) => force_new_cluster_with_backup_in(&arguments.data_dir, folder),
        None => force_new_cluster_of_any(&arguments.data_dir),
    };
    let done = done.map_err(|error| match error {
        RecoverError::Backup { .. } => Failure::error(format!(
            "{error}. Nothing was changed. Pass --backup-dir with an existing folder that has room"
        )),
        RecoverError::Storage(error) => error.into(),
        error => Failure::error(error),
    })?;
    let text = format!(
        "Node {node} is the only member of the new cluster {cluster}, with all entries up to {last}.\n\
         {copy}\n\
         Start all nodes with --bootstrap-expect 0, in any order: this one with this directory, the others with empty ones.\n\
         Without that flag (`bootstrap_expect(0)` in a program) the empty nodes may form a second, empty cluster.\n",
        node = done.node,
        cluster = done.cluster_id,
        last = done.last,
        copy = describe_copy(&done, &arguments.data_dir),
    );
    write_out(text.lines())
}

fn describe_copy(done: &Recovered, dir: &Path) -> String {
    let backup = done.backup.display();
    if !done.omits_entities(dir) {
        return format!("A copy of the old directory is in {backup}. It has all files.");
    }
    format!(
        "A copy of the old log is in {backup}.\n\
         Not copied, for lack of room: `entities`. The recovery has not changed the entities, but the node will.\n\
         To be able to undo the recovery later, copy them to another disk before you start the node."
    )
}

fn confirm(found: &Inspection) -> Result<(), Failure> {
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        return Err(Failure::bad_arguments(
            "this abandons the old cluster and needs a confirmation: run it in a terminal, or add --yes to confirm",
        ));
    }
    let last = found
        .log
        .last
        .map_or_else(|| "none".to_owned(), |last| last.to_string());
    let prompt = format!(
        "This abandons cluster `{}` with its {} members and forms a new one with node {} alone. The last log entry here \
         is {last}; later entries on other nodes are lost.\nType the node's name to continue: ",
        found.cluster,
        found.membership.members.len(),
        found.node,
    );
    crate::output::write_err(&prompt, "");
    let mut answer = String::new();
    let read = stdin.lock().read_line(&mut answer);
    match read {
        Ok(_) if answer.trim() == found.node => Ok(()),
        _ => Err(Failure::bad_arguments("not confirmed: nothing was changed")),
    }
}
