//! `funk routes`: starts one copy of a program, and writes or checks the routes that it declares.

use std::path::{Path, PathBuf};

use clap::Args;
use funk::Signals;
use funk_proxy::DeclaredRoutes;

use super::node::free_port;
use super::program::{PROGRAM_GRACE, Program};
use crate::failure::Failure;
use crate::{INTERRUPTED, write_out};

pub(crate) const EXAMPLES: &str = "\
Examples:
  funk routes --output funk.routes -- uvicorn app:app --port {port}     for `funk proxy --routes-file funk.routes`
  funk routes --check funk.routes -- npm start                          fails if the file is out of date

The program must listen on 127.0.0.1 at the port in the variable PORT. It runs without a proxy, and is stopped once it has responded.
The manual is docs/building/proxy-reference.md.

Exit status: 0 success; 1 the routes are unknown, or differ from those of --check; 2 invalid arguments; 130 interrupted.";

/// Arguments of `funk routes`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RoutesArgs {
    /// Write the routes to this file (default: standard output)
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Write nothing, and fail if this file has other routes than the program
    #[arg(long, value_name = "FILE", conflicts_with = "output")]
    check: Option<PathBuf>,
    #[command(flatten)]
    program: Program,
}

pub(crate) async fn run(arguments: RoutesArgs) -> Result<u8, Failure> {
    let mut signals = Signals::new().map_err(Failure::error)?;
    let (address, _, _reserved) = free_port().map_err(Failure::error)?;
    let program = &arguments.program;
    let process = program.spawn(address, Vec::new(), "program |".to_owned());
    let process = process.map_err(Failure::error)?;
    let ask = async {
        let exit = || Some(format!("the program exited ({})", process.poll()?));
        program.listening("the program", address, exit).await?;
        program.routes(address).await
    };
    let routes = tokio::select! {
        () = signals.next() => None,
        routes = ask => Some(routes),
    };
    process.stop(PROGRAM_GRACE).await;
    let Some(routes) = routes else {
        return Ok(INTERRUPTED);
    };
    let text = routes.map_err(Failure::error)?.to_string();
    let done = match (&arguments.check, &arguments.output) {
        (Some(file), _) => check(file, &text),
        (None, Some(file)) => std::fs::write(file, text)
            .map_err(|error| format!("cannot write {}: {error}", file.display())),
        (None, None) => return write_out(text.lines()),
    };
    done.map(|()| 0).map_err(Failure::error)
}

fn check(file: &Path, declared: &str) -> Result<(), String> {
    let written = DeclaredRoutes::read(file)?.to_string();
    if written == declared {
        return Ok(());
    }
    let mut lines = vec![format!(
        "{} is out of date; write it again with --output:",
        file.display()
    )];
    for (sign, text, other) in [('-', &*written, declared), ('+', declared, &*written)] {
        let is_missing = |line: &&str| other.lines().all(|other| other != *line);
        let missing = text.lines().filter(is_missing);
        lines.extend(missing.map(|line| format!("{sign} {line}")));
    }
    Err(lines.join("\n"))
}
