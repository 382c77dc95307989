//! A subscription in pages, whose state the program holds between them (rules E18 and E24).

use std::fmt;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use funk::defaults::DEFAULT_DEADLINE;
use futures_util::FutureExt;
use serde::{Deserialize, Serialize};

use super::{Begun, KindName};
use crate::api::client::EntityClient;
use crate::api::subscription::feed::LogName;
use crate::api::subscription::{LogReader, Read};
use crate::engine::grant::{Binding, Grant};
use crate::format::record::State;
use crate::types::error::{Error, ErrorKind};
use crate::types::limits::MAX_READ_BYTES;
use crate::types::position::{Entry, Position, Start};
use crate::wire::encode;

const MAX_ENTRIES: usize = 1_024;

/// Where a reader is in a log, and which entity it stays with.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct LogCursor {
    after: Option<Position>,
    binding: Binding,
}

/// The result of [`LogCursor::next_page`].
#[derive(Default)]
pub struct LogPage {
    /// Consecutive and durable.
    pub entries: Vec<Entry<Bytes>>,
    /// Whether entries before these were missed.
    pub has_gap: bool,
    /// Whether the entity was deleted, or may have been.
    pub has_ended: bool,
    /// Whether the key was empty, and this page is the first of an entity. The reader has to be authorised for that.
    pub is_created: bool,
}

impl fmt::Display for LogCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&BASE64_URL_SAFE_NO_PAD.encode(encode(self)))
    }
}

impl LogCursor {
    /// Stays with the entity that had the key at this point, or else at the first read.
    pub fn since(begun: Option<Begun>) -> Self {
        Self {
            after: None,
            binding: begun.map_or(Binding::First, Begun::binding),
        }
    }

    /// Stays with the entity that has the log of this position. `None` if it names no log.
    pub fn in_log_of(position: Position) -> Option<Self> {
        (position != Position::UNBORN).then(|| Self {
            after: Some(position),
            binding: Binding::Granted(Grant::new(Some(position.log), None)),
        })
    }

    /// The inverse of `to_string`.
    pub fn decode(text: &[u8]) -> Option<Self> {
        match postcard::take_from_bytes(&BASE64_URL_SAFE_NO_PAD.decode(text).ok()?) {
            Ok((cursor, [])) => Some(cursor),
            _ => None,
        }
    }

    /// Sets the position, unless it has one.
    pub fn or_after(self, after: Option<Position>) -> Self {
        Self {
            after: self.after.or(after),
            ..self
        }
    }

    /// Waits for entries, a gap or the end, and advances.
    pub async fn next_page(
        &mut self,
        client: &EntityClient,
        kind: &KindName,
        key: Bytes,
        log: String,
        timeout: Duration,
    ) -> Result<LogPage, Error> {
        let name = LogName {
            kind: kind.as_str().to_owned(),
            key,
            log,
        };
        let (start, environment) = (
            self.after.map_or(Start::First, Start::After),
            client.environment(),
        );
        let mut reader = LogReader::new(client, name, start, self.binding);
        // However short the timeout is, the cursor is to be bound by this request.
        if matches!(self.binding, Binding::First | Binding::Since(_)) && timeout < DEFAULT_DEADLINE
        {
            environment
                .timeout(DEFAULT_DEADLINE, reader.first_report())
                .await;
        }
        let (mut page, mut bytes) = (LogPage::default(), 0);
        // A creation alone does not end the wait, because an empty page means a timeout.
        let first = async {
            loop {
                match reader.next().await {
                    Ok(Read::Created) => page.is_created = true,
                    next => return next,
                }
            }
        };
        let mut next = environment.timeout(timeout, first).await;
        loop {
            let is_last = next.is_none();
            match next {
                Some(Ok(Read::Entry(position, row))) => {
                    bytes += row.len();
                    page.entries.push(Entry {
                        position,
                        value: State::of_row(&row)?.data,
                    });
                }
                // The next page begins with it.
                Some(_) if !page.entries.is_empty() => return Ok(page),
                Some(Ok(Read::Gap)) => page.has_gap = true,
                Some(Ok(Read::Created)) => page.is_created = true,
                Some(Err(error)) if error.kind() == ErrorKind::Cancelled => page.has_ended = true,
                Some(Err(error)) => return Err(error),
                None => {}
            }
            (self.after, self.binding) =
                (reader.cursor.resumes_after().or(self.after), reader.binding);
            let is_full = page.entries.len() == MAX_ENTRIES || bytes >= MAX_READ_BYTES;
            if is_last || is_full || page.has_ended {
                return Ok(page);
            }
            next = reader.next().now_or_never();
        }
    }
}
