//! Reads the lines of an export, in batches that suit the link.

use std::collections::BTreeMap;
use std::io::{BufRead, Read, Seek};
use std::time::Duration;

use super::ImportError;
use crate::format::record::RecordKey;
use crate::operator::export::Exported;

/// More than the largest line of an export, in which each byte may take six.
const MAX_LINE_BYTES: usize = 8 << 20;
/// Keys that are imported at once, and so share commits.
pub(super) const MAX_BATCH_KEYS: usize = 256;
/// Reading so many lines does not hold up the renewal of the pause.
const MAX_BATCH_LINES: usize = 4_096;
/// The size of the first batch. A longer line is sent alone.
const MIN_BATCH_BYTES: usize = 16 << 10;
/// Enough to fill several commits.
const MAX_BATCH_BYTES: usize = 4 << 20;
/// How long a batch should take. Its requests share the link, and time out after 15 s.
const BATCH_DURATION: Duration = Duration::from_secs(2);

pub(super) struct Line {
    pub(super) number: u64,
    bytes: usize,
    pub(super) key: RecordKey,
    pub(super) entity: Exported,
}

impl Line {
    pub(super) fn has_messages(&self) -> bool {
        let part = self.entity.part.as_ref();
        part.is_some_and(|part| part.map.is_none() && part.log.is_none())
    }
}

/// The lines of each key, in the order of the file.
pub(super) type Batch = BTreeMap<RecordKey, Vec<Line>>;

fn parse(text: &[u8]) -> Result<Exported, String> {
    match text {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [b'{', 0, ..] | [0, b'{', ..] => Err("the file is UTF-16, and must be UTF-8".to_owned()),
        [0x1f, 0x8b, ..] => Err("the file is compressed with gzip".to_owned()),
        _ if str::from_utf8(text).is_err() => Err("it is not UTF-8".to_owned()),
        [b'{', .., b'}'] => serde_json::from_slice(text).map_err(|error| {
            format!("it is no exported entity ({})", error.to_string().replace("at line 1 column", "at column"))
        }),
        _ => Err("it is no exported entity (each line must be one complete JSON object, as `jq -c` writes it)".to_owned()),
    }
}

/// One pass over a file.
pub(super) struct Batches<'a, R> {
    input: &'a mut R,
    is_wanted: fn(&Line) -> bool,
    pub(super) lines_read: u64,
    /// The line that did not fit the previous batch.
    pending: Option<Line>,
    has_ended: bool,
    budget_bytes: usize,
}

impl<'a, R: BufRead + Seek> Batches<'a, R> {
    pub(super) fn new(input: &'a mut R, is_wanted: fn(&Line) -> bool) -> Result<Self, ImportError> {
        input.rewind()?;
        Ok(Self {
            input,
            is_wanted,
            lines_read: 0,
            pending: None,
            has_ended: false,
            budget_bytes: MIN_BATCH_BYTES,
        })
    }

    fn next_line(&mut self) -> Result<Option<Line>, ImportError> {
        while self.pending.is_none() {
            let (number, mut text) = (self.lines_read + 1, Vec::new());
            let invalid = |reason| ImportError::invalid(number, reason);
            let mut input = self.input.by_ref().take(MAX_LINE_BYTES as u64);
            let bytes = match input.read_until(b'\n', &mut text)? {
                0 => break,
                MAX_LINE_BYTES => {
                    return Err(invalid(format!("it is longer than {MAX_LINE_BYTES} bytes")));
                }
                bytes => bytes,
            };
            self.lines_read = number;
            let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text);
            if !text.trim_ascii().is_empty() {
                let entity = parse(text.trim_ascii()).map_err(invalid)?;
                let key = entity.record_key();
                self.pending = Some(Line {
                    number,
                    bytes,
                    key: key.map_err(|error| invalid(error.to_string()))?,
                    entity,
                });
            }
        }
        Ok(self.pending.take())
    }

    /// `None` after the last batch. A batch is empty if none of its lines is wanted.
    pub(super) fn next_batch(&mut self) -> Result<Option<Batch>, ImportError> {
        if self.has_ended {
            return Ok(None);
        }
        let (mut batch, mut bytes) = (Batch::new(), 0);
        for _ in 0..MAX_BATCH_LINES {
            let Some(line) = self.next_line()? else {
                self.has_ended = true;
                break;
            };
            if !(self.is_wanted)(&line) {
                continue;
            }
            bytes += line.bytes;
            if (batch.len() == MAX_BATCH_KEYS && !batch.contains_key(&line.key))
                || (bytes > self.budget_bytes && !batch.is_empty())
            {
                self.pending = Some(line);
                break;
            }
            batch.entry(line.key.clone()).or_default().push(line);
        }
        Ok(Some(batch))
    }

    /// Sizes the next batch by the measured rate. It at most doubles, because links let short bursts pass at a higher rate.
    pub(super) fn adapt(&mut self, batch: &Batch, elapsed: Duration) {
        let bytes: usize = batch.values().flatten().map(|line| line.bytes).sum();
        let factor = BATCH_DURATION.div_duration_f64(elapsed).min(2.0);
        // The margin lets two lines of slightly different lengths follow one.
        self.budget_bytes =
            (MIN_BATCH_BYTES + (bytes as f64 * factor) as usize).min(MAX_BATCH_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    /// How long each batch takes on a link with this rate, which lets a first burst pass at once.
    fn durations(file: &str, bytes_per_second: f64) -> Vec<f64> {
        let (mut input, mut durations, mut burst) = (Cursor::new(file), Vec::new(), 128 << 10);
        let mut batches = Batches::new(&mut input, |_| true).unwrap();
        while let Some(batch) = batches.next_batch().unwrap() {
            let bytes: usize = batch.values().flatten().map(|line| line.bytes).sum();
            let seconds = bytes.saturating_sub(burst) as f64 / bytes_per_second;
            burst = burst.saturating_sub(bytes);
            batches.adapt(&batch, Duration::from_secs_f64(seconds));
            durations.push(seconds);
        }
        durations
    }

    #[test]
    fn batches_are_short_on_a_slow_link_and_few_on_a_fast_one() {
        let line = |n| {
            format!(
                r#"{{"kind":"a","key":"{n}","text":"{}"}}"#,
                "x".repeat(if n < 500 { 1 } else { 50_000 })
            )
        };
        let file = (0..600).map(line).collect::<Vec<_>>().join("\n");
        for rate in [40e3, 400e3] {
            let durations = durations(&file, rate);
            // Half of a request's timeout.
            assert!(
                durations.iter().all(|seconds| *seconds < 7.5),
                "{durations:?}"
            );
        }
        assert!(durations(&file, 100e6).len() <= 12);
    }

    #[test]
    fn two_spellings_of_a_key_are_not_sent_at_once() {
        let keys = |hex| {
            let mut input = Cursor::new(format!(
                "{{\"kind\":\"a\",\"key\":\"k\"}}\n{{\"kind\":\"a\",\"key_hex\":\"{hex}\"}}"
            ));
            let mut batches = Batches::new(&mut input, |_| true).unwrap();
            batches.next_batch().unwrap().unwrap().len()
        };
        assert_eq!(["6B", "6c"].map(keys), [1, 2]);
    }

    #[test]
    fn other_formats_are_named() {
        for (text, cause) in [
            (&b"\xff\xfe{\0"[..], "UTF-16"),
            (b"\x1f\x8b\x08", "gzip"),
            (b"{\"kind\":\"\xe9\"}", "not UTF-8"),
            (br#"["proxy","ann"]"#, "JSON object"),
        ] {
            assert!(parse(text).unwrap_err().contains(cause), "{cause}");
        }
    }
}
