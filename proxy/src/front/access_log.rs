//! `--access-log`: one line of JSON for each request. A thread writes the lines, so a slow disk delays no request.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use funk_http::{Body, BoxError, EXECUTED, OWNER, SHARD};
use http::header::{CONTENT_LENGTH, HOST, USER_AGENT};
use http::{HeaderMap, HeaderValue, Request, Response, Version};
use hyper::body::{Body as _, Frame};
use serde::Serialize;
use serde_json::json;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

use crate::error::StartError;

/// How long after a rotation lines may still go to the renamed file.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);
/// Longer texts of a client are truncated.
const MAX_TEXT_BYTES: usize = 2_048;

/// Queues a line, or drops it. It must not block.
pub type LineQueue = Arc<dyn Fn(Vec<u8>) + Send + Sync>;
/// Starts a thread that writes queued lines to a stream. The second argument makes the line that reports a number of dropped ones.
pub type StartWriter = fn(Box<dyn Write + Send>, fn(u64) -> String) -> io::Result<LineQueue>;

pub(super) struct AccessLog(LineQueue);

impl AccessLog {
    pub(super) fn open(path: PathBuf, start_writer: StartWriter) -> Result<Self, StartError> {
        let output: Box<dyn Write + Send> = if path == Path::new("-") {
            Box::new(io::stdout())
        } else {
            let file = append_to(&path).map_err(|error| {
                let (path, next) = (path.display(), "check the path and its permissions");
                StartError::Setting(format!("--access-log: cannot open {path}: {error}; {next}"))
            })?;
            // Opening a pipe again could block.
            match file.metadata().is_ok_and(|metadata| metadata.is_file()) {
                true => Box::new(Reopened {
                    path,
                    file,
                    opened_at: Instant::now(),
                }),
                false => Box::new(file),
            }
        };
        let notice = |count: u64| {
            format!(
                "{}\n",
                json!({"event": "requests_not_logged", "count": count})
            )
        };
        let queue = start_writer(output, notice);
        let no_thread = |error| StartError::Other(format!("cannot start a thread: {error}"));
        queue.map(Self).map_err(no_thread)
    }

    /// Queries, cookies and other headers may contain secrets, and are not logged.
    pub(super) fn begin<B>(&self, client: SocketAddr, request: &Request<B>) -> Box<Entry> {
        let mut time = String::new();
        let _ = SystemTime.format_time(&mut Writer::new(&mut time));
        let header = |name| {
            request
                .headers()
                .get(name)
                .map(|value| text(value.as_bytes()))
        };
        let authority = request.uri().authority();
        let authority = authority.and_then(|authority| authority.as_str().rsplit('@').next());
        Box::new(Entry {
            queue: self.0.clone(),
            begun: Instant::now(),
            length: None,
            event: "request",
            time,
            client,
            protocol: match request.version() {
                Version::HTTP_2 => "HTTP/2",
                Version::HTTP_10 => "HTTP/1.0",
                _ => "HTTP/1.1",
            },
            method: text(request.method().as_str()),
            host: authority.map(text).or_else(|| header(HOST)),
            path: text(request.uri().path()),
            user_agent: header(USER_AGENT),
            status: None,
            grpc_status: None,
            owner: None,
            shard: None,
            executed: None,
            bytes: 0,
            duration_ms: 0.0,
            outcome: "cancelled",
        })
    }
}

fn text(bytes: impl AsRef<[u8]>) -> String {
    let bytes = bytes.as_ref();
    String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_TEXT_BYTES)]).into_owned()
}

fn number(value: Option<&HeaderValue>) -> Option<u64> {
    value?.to_str().ok()?.parse().ok()
}

fn grpc_status(headers: &HeaderMap) -> Option<u64> {
    number(headers.get("grpc-status"))
}

/// The line of one request, which is logged when this is dropped.
#[derive(Serialize)]
pub(super) struct Entry {
    #[serde(skip)]
    queue: LineQueue,
    #[serde(skip)]
    begun: Instant,
    /// Of the response. Hyper stops reading a body that has reached it.
    #[serde(skip)]
    length: Option<u64>,
    event: &'static str,
    time: String,
    client: SocketAddr,
    protocol: &'static str,
    method: String,
    host: Option<String>,
    path: String,
    user_agent: Option<String>,
    status: Option<u16>,
    grpc_status: Option<u64>,
    owner: Option<String>,
    shard: Option<u64>,
    executed: Option<String>,
    bytes: u64,
    duration_ms: f64,
    outcome: &'static str,
}

impl Entry {
    pub(super) fn responds(&mut self, response: &Response<Body>) {
        let headers = response.headers();
        self.status = Some(response.status().as_u16());
        self.grpc_status = grpc_status(headers);
        self.owner = headers.get(OWNER).map(text);
        self.shard = number(headers.get(SHARD));
        self.executed = headers.get(EXECUTED).map(text);
        self.length = number(headers.get(CONTENT_LENGTH));
        let has_no_body = matches!(self.status, Some(101 | 204 | 304)) || self.length == Some(0);
        if has_no_body || response.body().is_end_stream() {
            self.outcome = "complete";
        }
    }

    /// Records what the body of the response has yielded.
    pub(super) fn sends(&mut self, frame: Option<&Result<Frame<Bytes>, BoxError>>, is_last: bool) {
        match frame {
            Some(Ok(frame)) => {
                self.bytes += frame.data_ref().map_or(0, |data| data.len() as u64);
                self.grpc_status = frame
                    .trailers_ref()
                    .and_then(grpc_status)
                    .or(self.grpc_status);
                if is_last || frame.is_trailers() || self.length == Some(self.bytes) {
                    self.outcome = "complete";
                }
            }
            Some(Err(_)) => self.outcome = "interrupted",
            None => self.outcome = "complete",
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.duration_ms = self.begun.elapsed().as_micros() as f64 / 1e3;
        if let Ok(mut line) = serde_json::to_vec(self) {
            line.push(b'\n');
            (self.queue)(line);
        }
    }
}

/// A new file is private, because paths may contain keys.
fn append_to(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.append(true).create(true).open(path)
}

/// A file that follows its path, so that it can be rotated by renaming.
struct Reopened {
    path: PathBuf,
    file: File,
    opened_at: Instant,
}

impl Write for Reopened {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.opened_at.elapsed() >= REOPEN_INTERVAL {
            self.opened_at = Instant::now();
            // The old file is better than none.
            if let Ok(file) = append_to(&self.path) {
                self.file = file;
            }
        }
        self.file.write_all(line).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
