//! Shell completions and manual pages, generated from the same definitions as `--help`.

use std::path::PathBuf;

use clap::{Args, CommandFactory};
use clap_complete::Shell;

use crate::Program;
use crate::failure::Failure;
use crate::write_out;

pub(crate) const COMPLETIONS: &str = "\
Examples:
  funk completions bash > ~/.local/share/bash-completion/completions/funk
  funk completions zsh > \"${fpath[1]}/_funk\"
  funk completions fish > ~/.config/fish/completions/funk.fish

Start a new shell afterwards.";

/// Arguments of `funk completions`.
#[derive(Args, Clone, Debug)]
pub(crate) struct CompletionsArgs {
    /// Your shell
    #[arg(value_enum)]
    shell: Shell,
}

/// Arguments of `funk man`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ManArgs {
    /// Where the pages are written, such as ~/.local/share/man/man1; created if it does not exist
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

pub(crate) fn completions(arguments: &CompletionsArgs) -> Result<u8, Failure> {
    let mut script = Vec::new();
    clap_complete::generate(
        arguments.shell,
        &mut Program::command(),
        "funk",
        &mut script,
    );
    write_out(String::from_utf8_lossy(&script).lines())
}

pub(crate) fn man(arguments: &ManArgs) -> Result<u8, Failure> {
    let dir = &arguments.dir;
    // A page's title line has room for the release only, not for the protocol versions.
    let program = Program::command().version(env!("CARGO_PKG_VERSION"));
    let written =
        std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(program, dir));
    written.map_err(|error| {
        Failure::error(format!(
            "the pages cannot be written to {}: {error}",
            dir.display()
        ))
    })?;
    Ok(0)
}
