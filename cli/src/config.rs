//! `funk config`: checks a node's settings and shows the source of each.

use std::fmt::Write as _;

use clap::Args;
use funk_config::Config;
use serde_json::json;

use crate::failure::Failure;

pub(crate) const EXAMPLES: &str = "\
Examples:
  funk config check --config /etc/funk/node.toml
  FUNK_JOIN=n1.example:7401 funk config check --tls certs --json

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
    /// Check the settings of a node without starting it, and show where each comes from
    #[command(after_help = EXAMPLES)]
    Check(Box<CheckArgs>),
}

/// Those of `funk node`.
#[derive(Args, Clone, Debug)]
struct CheckArgs {
    #[command(flatten)]
    config: Config,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(arguments: ConfigArgs) -> Result<u8, Failure> {
    let Command::Check(arguments) = arguments.command;
    let loaded = arguments.config.load()?;
    loaded.verify()?;
    let mut out = String::new();
    for setting in loaded.settings() {
        let (name, value, origin) = (&setting.name, &setting.value, setting.origin.to_string());
        // Writing to a string cannot fail.
        let _ = match arguments.json {
            true => writeln!(
                out,
                "{}",
                json!({ "name": name, "value": value, "origin": origin })
            ),
            false => writeln!(out, "{name:<18} {value:<32} {origin}"),
        };
    }
    crate::write_out(&out)
}
