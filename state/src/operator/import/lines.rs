//! Reads the lines of an export, in batches that suit the link.

use std::collections::BTreeMap;
use std::io::{BufRead, Seek};
use std::time::Duration;

use funk::internal::text::Decoder;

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

fn parse(text: &str) -> Result<Exported, String> {
    if !(text.starts_with('{') && text.ends_with('}')) {
        return Err("it is no exported entity (each line must be one complete JSON object, as `jq -c` writes it)".to_owned());
    }
    serde_json::from_str(text).map_err(|error| {
        let error = error.to_string().replace("at line 1 column", "at column");
        format!("it is no exported entity ({error})")
    })
}

/// One pass over a file.
pub(super) struct Batches<'a, R> {
    input: &'a mut R,
    /// `None` at the end of the input.
    decoder: Option<Decoder>,
    /// What has been decoded beyond the lines that were read.
    text: String,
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
            decoder: Some(Decoder::new()),
            text: String::new(),
            is_wanted,
            lines_read: 0,
            pending: None,
            has_ended: false,
            budget_bytes: MIN_BATCH_BYTES,
        })
    }

    /// The text of the next line, with its line break.
    fn next_text(&mut self) -> Result<Option<String>, ImportError> {
        let (number, mut searched) = (self.lines_read + 1, 0);
        loop {
            if let Some(end) = self.text[searched..].find('\n') {
                let rest = self.text.split_off(searched + end + 1);
                return Ok(Some(std::mem::replace(&mut self.text, rest)));
            }
            searched = self.text.len();
            if searched >= MAX_LINE_BYTES {
                let reason = format!("it is longer than {MAX_LINE_BYTES} bytes");
                return Err(ImportError::invalid(number, reason));
            }
            let Some(decoder) = &mut self.decoder else {
                return Ok(Some(std::mem::take(&mut self.text)).filter(|text| !text.is_empty()));
            };
            // About one line at a time, so that an error has the number of its line.
            let mut pieces = self
                .input
                .fill_buf()?
                .split_inclusive(|byte| *byte == b'\n');
            let piece = pieces.next().unwrap_or_default();
            let (bytes, is_last) = (piece.len(), piece.is_empty());
            if let Err(error) = decoder.push(piece, is_last, &mut self.text) {
                let breaks = self.text.matches('\n').count() as u64;
                return Err(ImportError::invalid(number + breaks, error));
            }
            self.input.consume(bytes);
            self.decoder.take_if(|_| is_last);
        }
    }

    fn next_line(&mut self) -> Result<Option<Line>, ImportError> {
        while self.pending.is_none()
            && let Some(text) = self.next_text()?
        {
            self.lines_read += 1;
            let (number, bytes) = (self.lines_read, text.len());
            let invalid = |reason| ImportError::invalid(number, reason);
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
    use std::io::{BufReader, Cursor};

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

    /// Reads through a buffer that splits characters.
    fn keys(file: &[u8]) -> Result<Vec<(u64, String)>, String> {
        let mut input = BufReader::with_capacity(3, Cursor::new(file));
        let (mut batches, mut keys) = (Batches::new(&mut input, |_| true).unwrap(), Vec::new());
        while let Some(line) = batches.next_line().map_err(|error| error.to_string())? {
            keys.push((line.number, line.entity.key.unwrap()));
        }
        Ok(keys)
    }

    #[test]
    fn each_encoding_gives_the_same_lines() {
        // In UTF-16, the first key has the byte of a line break.
        let text = "{\"kind\":\"a\",\"key\":\"上\"}\r\n\r\n{\"kind\":\"a\",\"key\":\"é😀\"}";
        let marked = format!("\u{feff}{text}");
        for file in [
            text.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ] {
            let expected = [(1, "上".to_owned()), (3, "é😀".to_owned())];
            assert_eq!(keys(&file).unwrap(), expected);
        }
    }

    #[test]
    fn an_error_names_its_line_and_its_cause() {
        for (file, cause) in [
            (&b"\n{\"kind\":\"\xe9\"}\n"[..], "UTF-8"),
            (b"\n[\"proxy\",\"ann\"]", "JSON object"),
        ] {
            let error = keys(file).unwrap_err();
            assert!(
                error.starts_with("line 2") && error.contains(cause),
                "{error}"
            );
        }
    }
}
