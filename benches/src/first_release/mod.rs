//! The first release, built from the repository's history, to be measured in the same run as today's code.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::Mutex;

use crate::Failure;
use crate::echoes::Load;

const COMMIT: &str = "7b1e7f90d96fb3b77315d49b76543933e74c0a48";
const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// What is added to it as an example, so that its calls are measured by the same code.
const CALLER: [(&str, &str); 3] = [
    ("main.rs", include_str!("caller.rs")),
    ("echoes.rs", include_str!("../echoes.rs")),
    ("world.rs", include_str!("../world.rs")),
];

async fn run(command: &mut Command, or: &str) -> Result<(), Failure> {
    match command.kill_on_drop(true).status().await?.success() {
        true => Ok(()),
        false => Err(format!("{or}; `--today` measures without it").into()),
    }
}

/// Builds it, and returns the folder with its programs.
pub(crate) async fn build() -> Result<PathBuf, Failure> {
    let tree = Path::new(REPOSITORY).join("target/first-release");
    let example = tree.join("cli/examples/caller");
    if !example.exists() {
        fs::create_dir_all(&tree)?;
        let archive = tree.join("source.tar");
        let mut pack = Command::new("git");
        pack.args(["-C", REPOSITORY, "archive", COMMIT, "--output"]);
        run(
            pack.arg(&archive),
            "the first release is not in this clone: run `git fetch --unshallow`",
        )
        .await?;
        let mut unpack = Command::new("tar");
        run(
            unpack.current_dir(&tree).arg("-xf").arg(&archive),
            "the first release cannot be unpacked",
        )
        .await?;
        fs::create_dir_all(&example)?;
    }
    for (name, source) in CALLER {
        // Cargo would compile it again for a newer date.
        if fs::read_to_string(example.join(name)).ok().as_deref() != Some(source) {
            fs::write(example.join(name), source)?;
        }
    }
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--release", "--locked", "--target-dir", "target"]);
    cargo.args([
        "--package",
        "funk-cli",
        "--bin",
        "funk",
        "--example",
        "caller",
    ]);
    run(
        cargo.current_dir(&tree),
        "the first release cannot be built",
    )
    .await?;
    Ok(tree.join("target/release"))
}

/// [`Echoes`](crate::echoes::Echoes) of the first release, in a process of their own.
pub(crate) struct Caller(Mutex<Child>);

impl Caller {
    pub(crate) async fn start() -> Result<Self, Failure> {
        let mut command = Command::new(build().await?.join("examples/caller"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        Ok(Self(Mutex::new(command.kill_on_drop(true).spawn()?)))
    }

    /// How long a call takes that a `node` or a `client` makes.
    pub(crate) async fn time(
        &self,
        who: &str,
        (bytes, in_flight, count): Load,
    ) -> Result<Duration, Failure> {
        let mut child = self.0.lock().await;
        let question = format!("{who} {bytes} {in_flight} {count}\n");
        let input = child.stdin.as_mut().ok_or("no input")?;
        input.write_all(question.as_bytes()).await?;
        let output = BufReader::new(child.stdout.as_mut().ok_or("no output")?);
        let answer = output.lines().next_line().await?;
        Ok(Duration::from_nanos(
            answer.ok_or("the first release has ended")?.parse()?,
        ))
    }
}
