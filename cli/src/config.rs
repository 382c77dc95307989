//! `funk config`: checks the settings of a node or a proxy, and shows the source of each.

use clap::Args;
use funk_config::Config;
use funk_config::internal::hide_passwords;
use serde_json::json;

use crate::failure::Failure;
use crate::proxy::settings::{GivenFlags, Settings};

pub(crate) const EXAMPLES: &str = "\
Examples:
  funk config check --config /etc/funk/node.toml
  FUNK_JOIN=n1.example:7401 funk config check --tls certs --json
  funk config check --http 127.0.0.1:8080 --upstream http://127.0.0.1:3000 --key path:1

The flags of `funk proxy` are accepted too. If any source has one of them, all settings of a proxy are checked and shown.

A file for --config, with the names of the flags:
  cluster = \"shop\"
  join = [\"n1.example:7401\", \"n2.example:7401\"]
  data-dir = \"/var/lib/funk\"

Exit status: 0 all settings are valid; 2 some are invalid, and all of these are listed.";

/// Arguments of `funk config`.
#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES, arg_required_else_help = true)]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand, Clone, Debug)]
enum Command {
    /// Check the settings of a node or a proxy without starting it, and show where each comes from
    #[command(after_help = EXAMPLES)]
    Check(Box<CheckArgs>),
}

/// Those of `funk node` and `funk proxy`.
#[derive(Args, Clone, Debug)]
struct CheckArgs {
    #[command(flatten)]
    config: Config,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    proxy: GivenFlags,
}

pub(crate) fn run(arguments: ConfigArgs) -> Result<u8, Failure> {
    let Command::Check(mut arguments) = arguments.command;
    // This command's own flag, not the proxy's.
    arguments.proxy.0.remove("json");
    let settings = Settings::load(arguments.config, arguments.proxy)?;
    settings.node.verify()?;
    for variable in settings.node.unknown_variables() {
        crate::output::errln!("warning: the variable {variable} is not a setting");
    }
    let rows = settings.node.settings().into_iter();
    let mut rows: Vec<_> = rows
        .map(|row| (row.name, hide_passwords(&row.value), row.origin))
        .collect();
    if settings.are_of_a_proxy() {
        settings.verify()?;
        rows.extend(settings.rows());
    }
    let width = rows
        .iter()
        .map(|(name, ..)| name.len() + 2)
        .max()
        .unwrap_or_default();
    crate::write_out(
        rows.into_iter()
            .map(|(name, value, origin)| match arguments.json {
                true => json!({ "name": name, "value": value, "origin": origin.to_string() })
                    .to_string(),
                false => format!("{name:<width$} {value:<32} {origin}"),
            }),
    )
}
