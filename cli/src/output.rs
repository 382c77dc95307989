//! The only way to standard output and standard error, which may be closed, full or never read.
//!
//! Commands pass lines without their line breaks, and each is [escaped](escape) here. A test rejects any other access to the streams.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal, Write};
use std::sync::Arc;

use funk_cluster::internal::escape::escape;
use funk_cluster::internal::output::{self as streams, LineQueue, write_stderr};
pub(crate) use funk_cluster::internal::output::{
    FlushAtExit, LOG_DEFAULT_OF_NODES, queue_stderr, start_log,
};

use crate::failure::Failure;

/// Like `eprintln!`, which panics if the line cannot be written.
macro_rules! errln {
    ($($format:tt)*) => {
        $crate::output::write_err(&format!($($format)*), "\n")
    };
}
pub(crate) use errln;

fn join(lines: impl IntoIterator<Item: AsRef<str>>) -> String {
    lines.into_iter().fold(String::new(), |text, line| {
        text + &*escape(line.as_ref()) + "\n"
    })
}

/// A value as one line of JSON.
pub(crate) fn json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).expect("text and numbers always encode")
}

/// Writes a command's final output to standard output.
pub(crate) fn write_out(lines: impl IntoIterator<Item: AsRef<str>>) -> Result<u8, Failure> {
    write_on(lines).map(|_| 0)
}

/// Writes to standard output. Returns whether it still has a reader.
pub(crate) fn write_on(lines: impl IntoIterator<Item: AsRef<str>>) -> Result<bool, Failure> {
    let (text, mut out) = (join(lines), io::stdout().lock());
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        // The reader has seen enough, as `head` does.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::error(format!(
            "cannot write to standard output: {error}"
        ))),
    }
}

/// Writes a message to standard error. Its further lines are indented, so that none can pass for another message.
///
/// Its commands get the flags with which this process has reached the cluster.
pub(crate) fn write_err(message: &str, end: &'static str) {
    let message = crate::hints::complete(message);
    let lines = Vec::from_iter(message.lines().map(escape));
    write_stderr((lines.join("\n  ") + end).as_bytes());
}

/// Standard output for data that is not text. Fails if it is a terminal.
pub(crate) fn binary_stdout() -> Result<io::Stdout, Failure> {
    match io::stdout().is_terminal() {
        true => Err(Failure::bad_arguments(
            "standard output is a terminal, which cannot carry a backup; redirect it, and pass no -t to kubectl or docker",
        )),
        false => Ok(io::stdout()),
    }
}

/// Standard output for commands that must never wait for it.
pub(crate) struct Queue(Arc<streams::Queue>);

impl Queue {
    /// `notice` makes the line that stands for a number of dropped ones.
    pub(crate) fn start(notice: impl Fn(u64) -> String + Send + 'static) -> io::Result<Self> {
        streams::queue_stdout(move |count| join([notice(count)])).map(Self)
    }

    pub(crate) fn push(&self, lines: impl IntoIterator<Item: AsRef<str>>) {
        self.0.push(join(lines).into());
    }
}

/// Starts the queue for the proxy's access log, whose lines are JSON.
pub(crate) fn queue_access_log(
    stream: Box<dyn Write + Send>,
    notice: fn(u64) -> String,
) -> io::Result<LineQueue> {
    let push = streams::queue_access_log(stream, notice)?;
    Ok(Arc::new(move |line| {
        push(join(String::from_utf8_lossy(&line).lines()).into())
    }))
}

/// What `funk dev` needs for the processes that it starts.
#[cfg(unix)]
pub(crate) mod children {
    use super::{IsTerminal, escape, io, write_stderr};

    pub(crate) fn shows_colours() -> bool {
        io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none()
    }

    /// Passes a line of a log on to standard error. It keeps its colours, which end with the line.
    pub(crate) fn relay(line: &str) {
        write_stderr((escape_but_colours(line) + "\n").as_bytes());
    }

    pub(super) fn escape_but_colours(line: &str) -> String {
        let mut parts = line.split("\x1b[");
        let (mut text, mut reset) = (escape(parts.next().unwrap_or_default()).into_owned(), "");
        for part in parts {
            if part
                .trim_start_matches(|c| matches!(c, '0'..='9' | ';'))
                .starts_with('m')
            {
                text += "\x1b[";
                reset = "\x1b[0m";
            } else {
                text += &escape("\x1b[");
            }
            text += &escape(part);
        }
        text + reset
    }

    /// Keeps the output of the user's test command out of our JSON.
    pub(crate) fn redirect(command: &mut std::process::Command) {
        command.stdout(io::stderr());
    }
}

/// Completes when standard output has lost its reader. Stays pending where that cannot be seen, as with a file.
pub(crate) async fn stdout_closed() {
    #[cfg(unix)]
    {
        use tokio::io::{Interest, unix::AsyncFd};

        // Only its readiness is used, so the descriptor stays blocking.
        #[allow(deprecated, reason = "sound, because the descriptor is never replaced")]
        let stdout = AsyncFd::with_interest(std::io::stdout(), Interest::WRITABLE);
        if let Ok(stdout) = stdout {
            while let Ok(mut readiness) = stdout.writable().await {
                if readiness.ready().is_write_closed() {
                    return;
                }
                readiness.clear_ready();
            }
        }
    }
    std::future::pending().await
}

/// From now on, a panic does not wait for standard error either.
pub(crate) fn queue_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let (thread, backtrace) = (std::thread::current(), Backtrace::capture());
        errln!("thread '{}' {panic}", thread.name().unwrap_or("unnamed"));
        if backtrace.status() == BacktraceStatus::Captured {
            errln!("{backtrace}");
        }
    }));
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const HOSTILE: &str = "é\n\r\x1b[2J\x7f\u{9b}\u{202e}\"";

    #[test]
    fn text_stays_on_its_line_and_json_keeps_its_meaning() {
        assert_eq!(
            join([HOSTILE, "b"]),
            "é\\n\\r\\u001b[2J\\u007f\\u009b\\u202e\"\nb\n"
        );
        assert_eq!(
            serde_json::from_str::<String>(&join([json(&HOSTILE)])).unwrap(),
            HOSTILE
        );
    }

    #[cfg(unix)]
    #[test]
    fn a_relayed_line_keeps_only_its_colours() {
        let relayed = children::escape_but_colours("\x1b[1;31ma\x1b[2J\x1b]0;m\x07");
        assert_eq!(relayed, "\x1b[1;31ma\\u001b[2J\\u001b]0;m\\u0007\x1b[0m");
    }

    /// Clippy cannot check this, because the program allows `disallowed_methods` for its clocks.
    #[test]
    fn no_other_file_reaches_the_standard_streams() {
        const FORBIDDEN: [&str; 9] = [
            "io::stdout",
            "io::stderr",
            " stdout()",
            " stderr()",
            "write_stderr",
            "internal::output",
            "print!",
            "println",
            "dbg!",
        ];
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let mut paths = vec![root.clone()];
        while let Some(path) = paths.pop() {
            if let Ok(entries) = path.read_dir() {
                paths.extend(entries.map(|entry| entry.unwrap().path()));
            } else if path != root.join("output.rs")
                && path.extension().is_some_and(|end| end == "rs")
            {
                let source = std::fs::read_to_string(&path).unwrap();
                let found = FORBIDDEN.iter().find(|name| source.contains(**name));
                assert_eq!(found, None, "{} must use `output`", path.display());
            }
        }
    }
}
