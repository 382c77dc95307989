//! `funk ca`: creates a certificate authority (CA) in a directory and issues certificates with it.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use funk::NodeId;
use funk::transport::TransportError;
use funk_config::internal::credentials::Layout;
use funk_quic::internal::files;
use funk_quic::{Authority, Issued, PeerName, Validity};

use crate::arguments::node_name;
use crate::failure::Failure;
use crate::hints::command;
use crate::write_out;

const EXAMPLES: &str = "\
Examples:
  funk ca init certs                   certs/ca.pem and certs/ca.key
  funk ca issue certs n1               certs/n1.pem and certs/n1.key: SAN n1.node.funk
  funk ca issue certs cli --client     certs/cli.pem and certs/cli.key: SAN cli.client.funk
  funk ca issue certs ops --operator   the same for a client that may also use `funk state` and the admin commands of `funk ctl`
  funk ca issue certs nodes --any-node  for all nodes that have none of their own: SAN *.node.funk
  funk ca issue certs n1 --days 90     the same for n1, but it expires after 90 days
  funk node --name n1 --listen 192.0.2.1:7401 --tls certs

Copy ca.pem, NAME.pem and NAME.key to the machine of the node or client. Keep ca.key where you issue certificates:
anyone who has it can impersonate any node. Keys are Ed25519. Only you can read them: they have mode 0600, in a
directory of mode 0700. Files are not overwritten without --force.

Exit status: 0 success; 1 an error; 2 invalid arguments.";

/// Arguments of `funk ca`.
#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES, arg_required_else_help = true)]
pub(crate) struct CaArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Clone, Debug)]
enum Command {
    /// Create a certificate authority (CA): its certificate and private key
    #[command(after_help = EXAMPLES)]
    Init {
        /// Directory for the CA's files; created if it does not exist
        dir: PathBuf,
        /// Replace an existing CA; certificates that it issued are no longer accepted
        #[arg(long)]
        force: bool,
        /// Number of days for which the CA's certificate is valid (default: it never expires)
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        days: Option<u32>,
    },
    /// Issue a certificate and its private key to a node or client
    #[command(after_help = EXAMPLES)]
    Issue {
        /// Directory that was created by `funk ca init`
        dir: PathBuf,
        /// Name of the node or client
        #[arg(value_parser = node_name)]
        name: NodeId,
        /// Issue a certificate for a client; it cannot be used to run a node
        #[arg(long)]
        client: bool,
        /// Issue a certificate for a client that may also use `funk state` and the admin commands of `funk ctl`, such as pin and remove
        #[arg(long, conflicts_with = "client")]
        operator: bool,
        /// Issue a wildcard certificate that any node may use. If NAME is `nodes`, nodes without a certificate of their own use
        /// it
        #[arg(long, conflicts_with_all = ["client", "operator"])]
        any_node: bool,
        /// Overwrite an earlier certificate with this name; running nodes and clients reload the files
        #[arg(long)]
        force: bool,
        /// Number of days for which the certificate is valid (default: it never expires)
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        days: Option<u32>,
    },
}

pub(crate) fn run(arguments: CaArgs) -> Result<u8, Failure> {
    let written = match arguments.command {
        Command::Init { dir, force, days } => init(&dir, force, validity(days)),
        Command::Issue {
            dir,
            name,
            client,
            operator,
            any_node,
            force,
            days,
        } => {
            let validity = validity(days);
            issue(&dir, &name, force, |authority| match (client, operator) {
                _ if any_node => authority.issue_any_node(validity),
                (_, true) => authority.issue_operator(&name, validity),
                (true, _) => authority.issue(&PeerName::Client(name.clone()), validity),
                _ => authority.issue(&PeerName::Node(name.clone()), validity),
            })
        }
    };
    write_out(written?)
}

fn validity(days: Option<u32>) -> Validity {
    days.map_or(Validity::UNLIMITED, Validity::next_days)
}

fn init(dir: &Path, force: bool, validity: Validity) -> Result<Vec<String>, Failure> {
    files::make_private_dir(dir)
        .map_err(|error| Failure::error(format!("cannot create {}: {error}", dir.display())))?;
    let layout = Layout::new(dir);
    let authority = Authority::with_validity(validity).map_err(Failure::error)?;
    let mut lines = write(
        &[
            (layout.authority(), authority.certificate_pem()),
            (layout.authority_key(), &authority.key_pem()),
        ],
        force,
        "certificates issued by the old authority are then no longer accepted",
    )?;
    lines.push(format!(
        "next: issue certificates with `{}`",
        command(&["ca", "issue"], &[&dir.to_string_lossy(), "NAME"])
    ));
    Ok(lines)
}

fn issue(
    dir: &Path,
    name: &NodeId,
    force: bool,
    issue: impl FnOnce(&Authority) -> Result<Issued, TransportError>,
) -> Result<Vec<String>, Failure> {
    let layout = Layout::new(dir);
    let (certificate_file, key_file) = layout.issued(name);
    if key_file == layout.authority_key() {
        return Err(Failure::bad_arguments(format!(
            "the name `{name}` cannot be used: {} is the private key of the authority; choose another name",
            key_file.display()
        )));
    }
    if !layout.authority_key().exists() {
        return Err(Failure::error(format!(
            "{} does not exist: create an authority with `{}`",
            layout.authority_key().display(),
            command(&["ca", "init"], &[&dir.to_string_lossy()])
        )));
    }
    files::check_secret(&layout.authority_key()).map_err(Failure::error)?;
    let certificate = files::read(&layout.authority()).map_err(Failure::error)?;
    let key = files::read(&layout.authority_key()).map_err(Failure::error)?;
    let authority = Authority::from_pem(&certificate, &key)
        .map_err(|error| Failure::error(format!("{}: {error}", dir.display())))?;
    let issued = issue(&authority).map_err(Failure::error)?;
    write(
        &[
            (certificate_file, &issued.certificate_pem),
            (key_file, &issued.key_pem),
        ],
        force,
        "to keep a node and a client of the same name, use two directories",
    )
}

/// Writes all of the files or none, unless the disk fails in between. Returns a list of them for the user.
fn write(
    wanted: &[(PathBuf, &str)],
    force: bool,
    consequence: &str,
) -> Result<Vec<String>, Failure> {
    if let Some((there, _)) = wanted.iter().find(|(path, _)| !force && path.exists()) {
        return Err(Failure::error(format!(
            "{} already exists; pass --force to replace it ({consequence})",
            there.display()
        )));
    }
    let mut said = Vec::new();
    for (path, text) in wanted {
        let written = if force {
            files::replace(path, text)
        } else {
            files::write_new(path, text)
        };
        written
            .map_err(|error| Failure::error(format!("cannot write {}: {error}", path.display())))?;
        said.push(format!("wrote {}", path.display()));
    }
    Ok(said)
}
