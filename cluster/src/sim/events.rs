//! A client of server-sent events, which reconnects as a browser does.

use std::collections::VecDeque;
use std::mem::take;
use std::time::Duration;

use axum::http::Request;
use funk::runtime::Environment;

use super::{BodyStream, HttpClient};

/// What funk's streams ask of a browser.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// One server-sent event.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct ServerEvent {
    /// Its field `event`, which is empty for an ordinary message.
    pub name: String,
    /// The last id that the stream has named.
    pub id: String,
    /// Its lines of data, joined by line feeds.
    pub data: String,
}

/// Follows server-sent events. When the stream ends or breaks, it reconnects through a random node with `Last-Event-ID`.
///
/// Made by [`HttpClient::events`]. It connects at the first call of [`next`](Self::next).
#[derive(Debug)]
pub struct EventSource {
    client: HttpClient,
    path: String,
    body: Option<BodyStream>,
    parser: Parser,
}

impl EventSource {
    pub(super) fn new(client: HttpClient, path: &str) -> Self {
        Self {
            client,
            path: path.to_owned(),
            body: None,
            parser: Parser::default(),
        }
    }

    /// Waits for the next event. Cancel safe.
    ///
    /// # Panics
    ///
    /// If a response is not a stream of events, or if none begins within the client's timeout.
    pub async fn next(&mut self) -> ServerEvent {
        loop {
            if let Some(event) = self.parser.events.pop_front() {
                return event;
            }
            let Some(body) = &mut self.body else {
                self.body = Some(self.connect().await);
                continue;
            };
            if let Ok(Some(bytes)) = body.chunk().await {
                self.parser.push(&bytes);
            } else {
                self.body = None;
                self.parser.discard_partial_event();
                Environment::current().sleep(RECONNECT_DELAY).await;
            }
        }
    }

    async fn connect(&self) -> BodyStream {
        let path = &self.path;
        let mut request = Request::get(path).header("accept", "text/event-stream");
        if !self.parser.last_id.is_empty() {
            request = request.header("last-event-id", &self.parser.last_id);
        }
        let request = request.body("").expect("the path and the id must be valid");
        let response = self.client.stream(request).await;
        let response = response.unwrap_or_else(|error| panic!("GET {path}: {error}"));
        let (status, kind) = (response.status(), response.headers().get("content-type"));
        let is_stream = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/event-stream"));
        assert!(
            status == 200 && is_stream,
            "GET {path}: not a stream of events, but {status} with the content type {kind:?}"
        );
        response.into_body()
    }
}

/// Lines end with LF or CRLF.
#[derive(Debug, Default)]
struct Parser {
    line: Vec<u8>,
    /// Each line of its data ends with a line feed.
    partial: ServerEvent,
    /// Counts only once its event is complete. Otherwise a broken connection would skip that event.
    last_id: String,
    events: VecDeque<ServerEvent>,
}

impl Parser {
    fn push(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            if byte == b'\n' {
                let line = take(&mut self.line);
                let line = line.strip_suffix(b"\r").unwrap_or(&line);
                self.read_line(&String::from_utf8_lossy(line));
            } else {
                self.line.push(byte);
            }
        }
    }

    fn read_line(&mut self, line: &str) {
        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "event" => self.partial.name = value.to_owned(),
            "id" => self.partial.id = value.to_owned(),
            "data" => self.partial.data.extend([value, "\n"]),
            _ if line.is_empty() => {
                let mut event = take(&mut self.partial);
                self.last_id.clone_from(&event.id);
                self.partial.id.clone_from(&event.id);
                if event.data.pop().is_some() {
                    self.events.push_back(event);
                }
            }
            _ => {}
        }
    }

    fn discard_partial_event(&mut self) {
        self.line.clear();
        self.partial = ServerEvent {
            id: self.last_id.clone(),
            ..ServerEvent::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: &str =
        "retry: 500\n\n:\n\nid: 1\ndata: é\r\ndata:b\n\ndata\n\nevent: trimmed\nid:\ndata: c\n\n";

    fn events(parser: &Parser) -> Vec<[&str; 3]> {
        let events = parser.events.iter();
        events.map(|it| [&*it.name, &*it.id, &*it.data]).collect()
    }

    #[test]
    fn events_do_not_depend_on_where_the_stream_is_split() {
        for at in 0..STREAM.len() {
            let (mut parser, (first, second)) = (Parser::default(), STREAM.as_bytes().split_at(at));
            parser.push(first);
            parser.push(second);
            let expected = [["", "1", "é\nb"], ["", "1", ""], ["trimmed", "", "c"]];
            assert_eq!(events(&parser), expected, "split at {at}");
        }
    }

    #[test]
    fn an_event_that_is_cut_off_leaves_nothing_behind() {
        let mut parser = Parser::default();
        parser.push(b"id: 1\ndata: a\n\nid: 2\ndata: b\nda");
        parser.discard_partial_event();
        assert_eq!(parser.last_id, "1");
        parser.push(b"data: c\n\n");
        assert_eq!(events(&parser), [["", "1", "a"], ["", "1", "c"]]);
    }
}
