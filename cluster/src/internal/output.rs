//! Standard output and standard error, which may be closed, full or never read. None of that may stop a node.
//!
//! A node's lines go through bounded queues to threads that write them. Lines that do not fit, or cannot be written, are dropped and
//! counted. Other commands write directly: they may wait for their reader.
#![allow(clippy::disallowed_methods, reason = "the process is outside its node")]

use std::collections::VecDeque;
use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use funk::internal::lock;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::util::SubscriberInitExt;

/// Names the log filter of all nodes; the syntax is that of `RUST_LOG`.
const LOG_VARIABLE: &str = "FUNK_LOG";
/// Shows what a node rejects and why, which peers it has discovered, when a proxy's program has recovered, and the progress
/// of transfers. Openraft would also warn of each heartbeat that a dead node misses. Its handle, `openraft::raft`, would log an error
/// whenever a caller stops waiting for a query; the node itself logs a failure of raft.
pub const LOG_DEFAULT_OF_NODES: &str = "warn,openraft=error,openraft::raft=off,openraft::raft_state=error,funk_config=info,funk_proxy::health=info,funk_state::store::log=info,funk::raft::transfer=info,mdns_sd=error";
/// Bytes that may wait for one stream: some thousand lines.
const MAX_QUEUED_BYTES: usize = 1 << 20;
/// How long the program waits at its exit for queued lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static STDOUT: OnceLock<Arc<Queue>> = OnceLock::new();
static STDERR: OnceLock<Arc<Queue>> = OnceLock::new();
static ACCESS_LOG: OnceLock<Arc<Queue>> = OnceLock::new();

/// Writes to standard error, through the queue if there is one. Errors are ignored: there is nowhere to report them.
pub fn write_stderr(text: &[u8]) {
    match STDERR.get() {
        Some(queue) => queue.push(text.to_vec()),
        None => drop(io::stderr().write_all(text)),
    }
}

/// Logs to standard error, unless the program already has a subscriber.
pub fn start_log(default_filter: &str) {
    let filter = EnvFilter::builder()
        .with_env_var(LOG_VARIABLE)
        .try_from_env()
        .unwrap_or_else(|_| EnvFilter::new(default_filter));
    let _ = subscriber(filter, || Log, io::stderr().is_terminal()).try_init();
}

fn subscriber(
    filter: EnvFilter,
    writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
    has_colours: bool,
) -> impl tracing::Subscriber + Send + Sync {
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .fmt_fields(super::escape::EscapedFields)
        .with_writer(writer)
        .with_ansi(has_colours)
        .finish()
}

/// Standard error for the log. The subscriber writes each event in one piece.
struct Log;

impl Write for Log {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        write_stderr(text);
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// From now on, nothing waits for standard error.
pub fn queue_stderr() -> io::Result<()> {
    let notice = |count| {
        format!(
            "funk: {count} lines of the log were dropped: standard error was full or not read\n"
        )
    };
    let _ = STDERR.set(Queue::start("funk-stderr", io::stderr(), notice)?);
    Ok(())
}

/// Starts the queue for standard output. `notice` makes the line that stands for a number of dropped ones.
pub fn queue_stdout(notice: impl Fn(u64) -> String + Send + 'static) -> io::Result<Arc<Queue>> {
    let queue = Queue::start("funk-stdout", io::stdout(), notice)?;
    let _ = STDOUT.set(queue.clone());
    Ok(queue)
}

/// Queues a line.
pub type LineQueue = Arc<dyn Fn(Vec<u8>) + Send + Sync>;

/// Starts the queue for the proxy's access log. `notice` is as for [`queue_stdout`].
pub fn queue_access_log(
    stream: Box<dyn Write + Send>,
    notice: fn(u64) -> String,
) -> io::Result<LineQueue> {
    let queue = Queue::start("funk-access-log", stream, notice)?;
    let _ = ACCESS_LOG.set(queue.clone());
    Ok(Arc::new(move |line| queue.push(line)))
}

fn queues() -> impl Iterator<Item = (&'static str, &'static Arc<Queue>)> {
    let all = [
        ("stdout", &STDOUT),
        ("stderr", &STDERR),
        ("access_log", &ACCESS_LOG),
    ]
    .into_iter();
    all.filter_map(|(name, queue)| Some((name, queue.get()?)))
}

/// The number of lines dropped so far, by stream.
pub fn dropped() -> impl Iterator<Item = (&'static str, u64)> {
    queues().map(|(name, queue)| (name, queue.state().dropped))
}

/// Flushes the queues when it is dropped, for at most `FLUSH_TIMEOUT`.
pub struct FlushAtExit;

impl Drop for FlushAtExit {
    fn drop(&mut self) {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        queues().for_each(|(_, queue)| queue.flush(deadline));
    }
}

/// The lines that wait to be written to one stream.
#[derive(Default)]
pub struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Each with the number of lines that were dropped right before it.
    lines: VecDeque<(u64, Vec<u8>)>,
    /// Includes the line that is being written.
    bytes: usize,
    /// Lines dropped since the last one that was queued.
    gap: u64,
    dropped: u64,
}

impl Queue {
    fn start(
        name: &str,
        stream: impl Write + Send + 'static,
        notice: impl Fn(u64) -> String + Send + 'static,
    ) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let (own, thread) = (queue.clone(), std::thread::Builder::new());
        (thread.name(name.to_owned())).spawn(move || own.write_to(stream, notice))?;
        Ok(queue)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Queues a line, with its newline, or drops it. Never waits for the stream.
    pub fn push(&self, line: Vec<u8>) {
        let mut state = self.state();
        if state.bytes + line.len() > MAX_QUEUED_BYTES {
            state.gap += 1;
            state.dropped += 1;
            return;
        }
        state.bytes += line.len();
        let gap = std::mem::take(&mut state.gap);
        state.lines.push_back((gap, line));
        self.changed.notify_all();
    }

    fn write_to(&self, mut stream: impl Write, notice: impl Fn(u64) -> String) {
        let mut write = |text: &[u8]| stream.write_all(text).and_then(|()| stream.flush()).is_ok();
        let mut unreported = 0;
        loop {
            let (gap, line) = self.next();
            unreported += gap;
            if unreported > 0 && write(notice(unreported).as_bytes()) {
                unreported = 0;
            }
            let lost = u64::from(!write(&line));
            unreported += lost;
            let mut state = self.state();
            state.bytes -= line.len();
            state.dropped += lost;
            self.changed.notify_all();
        }
    }

    fn next(&self) -> (u64, Vec<u8>) {
        let mut state = self.state();
        loop {
            if let Some(next) = state.lines.pop_front() {
                return next;
            }
            state = (self.changed.wait(state)).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn flush(&self, deadline: Instant) {
        let left = deadline.saturating_duration_since(Instant::now());
        drop((self.changed).wait_timeout_while(self.state(), left, |state| state.bytes > 0));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// Each write waits to be told whether it succeeds.
    struct Stream(mpsc::Receiver<bool>, mpsc::Sender<Vec<u8>>);

    impl Write for Stream {
        fn write(&mut self, text: &[u8]) -> io::Result<usize> {
            if self.0.recv() == Ok(false) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.1.send(text.to_vec()).unwrap();
            Ok(text.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn start() -> (Arc<Queue>, mpsc::Sender<bool>, mpsc::Receiver<Vec<u8>>) {
        let ((allow, allowed), (write, written)) = (mpsc::channel(), mpsc::channel());
        let queue = Queue::start("test", Stream(allowed, write), |count| {
            format!("{count} lost")
        });
        (queue.unwrap(), allow, written)
    }

    #[test]
    fn lines_beyond_the_limit_are_dropped_and_reported_in_their_place() {
        let (queue, allow, written) = start();
        for letter in *b"abcde" {
            queue.push(vec![letter; MAX_QUEUED_BYTES / 2]);
        }
        assert_eq!(queue.state().dropped, 3);
        // It returns although nothing can be written.
        queue.flush(Instant::now() + Duration::from_millis(1));
        drop(allow);
        queue.flush(Instant::now() + Duration::from_secs(60));
        queue.push(b"f".to_vec());
        let starts: Vec<u8> = written.iter().take(4).map(|line| line[0]).collect();
        assert_eq!(starts, b"ab3f");
    }

    #[test]
    fn the_default_log_is_escaped_and_has_no_error_for_a_cancelled_query() {
        let (allowed, (write, written)) = (mpsc::channel().1, mpsc::channel());
        let log = subscriber(
            EnvFilter::new(LOG_DEFAULT_OF_NODES),
            Mutex::new(Stream(allowed, write)),
            false,
        );
        tracing::subscriber::with_default(log, || {
            tracing::error!(target: "openraft::raft", "with_raft_state: to-Raft tx send error");
            tracing::error!(target: "openraft::core", reason = %"\x1b[2J", "a\nb");
        });
        let text = String::from_utf8(written.try_iter().flatten().collect()).unwrap();
        assert_eq!(
            text.split_once(" ERROR ").unwrap().1,
            "openraft::core: a\\nb reason=\\u001b[2J\n"
        );
    }

    #[test]
    fn writing_resumes_after_errors() {
        let (queue, allow, written) = start();
        // The first line, the notice of it, and the second line.
        (0..3).for_each(|_| allow.send(false).unwrap());
        drop(allow);
        ["a", "b", "c"]
            .iter()
            .for_each(|line| queue.push(line.as_bytes().to_vec()));
        assert_eq!(written.recv().unwrap(), b"2 lost");
        assert_eq!(written.recv().unwrap(), b"c");
        assert_eq!(queue.state().dropped, 2);
    }
}
