//! `funk state import`: sends the lines of an export in batches that suit the link.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::time::Duration;

use funk::runtime::Environment;
use funk_state::{EntityClient, ErrorKind, Exported};
use futures_util::future::try_join_all;

use crate::failure::Failure;
use crate::output::errln;

/// Several times the largest entity, for a line that was formatted or escaped anew.
const MAX_LINE_BYTES: usize = 4 << 20;
/// Entities that are imported at once, and so share commits.
const MAX_BATCH_LINES: usize = 256;
/// The size of the first batch. A longer line is sent alone.
const MIN_BATCH_BYTES: usize = 16 << 10;
/// Enough to fill several commits.
const MAX_BATCH_BYTES: usize = 4 << 20;
/// How long a batch should take. Its requests share the link, and time out after 15 s.
const BATCH_DURATION: Duration = Duration::from_secs(2);

struct Line {
    number: u64,
    bytes: usize,
    entity: Exported,
}

impl Line {
    /// Kind and key, whichever way the key is written.
    fn identity(&self) -> (String, Vec<u32>) {
        let Exported {
            kind, key, key_hex, ..
        } = &self.entity;
        let text = key
            .iter()
            .flat_map(|key| key.bytes())
            .flat_map(|byte| [byte >> 4, byte & 15]);
        let hex = key_hex
            .iter()
            .flat_map(|hex| hex.chars())
            .filter_map(|digit| digit.to_digit(16));
        (kind.clone(), text.map(u32::from).chain(hex).collect())
    }
}

fn invalid(number: u64, reason: impl Display) -> Failure {
    Failure::error(format!(
        "line {number}: {reason}. Other lines may have been imported; correct it and import the file again"
    ))
}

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

struct Batches<R> {
    input: R,
    allow_delete: bool,
    lines_read: u64,
    /// The line that did not fit the previous batch.
    pending: Option<Line>,
    budget_bytes: usize,
}

impl<R: BufRead> Batches<R> {
    fn new(input: R, allow_delete: bool) -> Self {
        Self {
            input,
            allow_delete,
            lines_read: 0,
            pending: None,
            budget_bytes: MIN_BATCH_BYTES,
        }
    }

    fn next_line(&mut self) -> Result<Option<Line>, Failure> {
        while self.pending.is_none() {
            self.lines_read += 1;
            let (number, mut text) = (self.lines_read, Vec::new());
            let bytes = match self
                .input
                .by_ref()
                .take(MAX_LINE_BYTES as u64)
                .read_until(b'\n', &mut text)
            {
                Ok(0) => break,
                Ok(MAX_LINE_BYTES) => {
                    return Err(invalid(
                        number,
                        format!("it is longer than {MAX_LINE_BYTES} bytes"),
                    ));
                }
                Ok(bytes) => bytes,
                Err(error) => {
                    return Err(invalid(number, format!("the file cannot be read: {error}")));
                }
            };
            let text = text
                .strip_prefix("\u{feff}".as_bytes())
                .unwrap_or(&text)
                .trim_ascii();
            if !text.is_empty() {
                let entity = parse(text).map_err(|reason| invalid(number, reason))?;
                self.pending = Some(Line {
                    number,
                    bytes,
                    entity,
                });
            }
        }
        Ok(self.pending.take())
    }

    /// Returns a batch, and whether another one follows.
    fn next_batch(&mut self) -> Result<(Vec<Line>, bool), Failure> {
        let (mut batch, mut bytes) = (BTreeMap::new(), 0);
        while let Some(line) = self.next_line()? {
            if line.entity.is_empty() && !self.allow_delete {
                return Err(invalid(
                    line.number,
                    "it has neither state nor timers, so it would delete its entity, which needs --allow-delete",
                ));
            }
            bytes += line.bytes;
            let is_full =
                batch.len() == MAX_BATCH_LINES || (bytes > self.budget_bytes && !batch.is_empty());
            // Of two lines for one entity, the later one wins.
            let identity = line.identity();
            if is_full || batch.contains_key(&identity) {
                self.pending = Some(line);
                break;
            }
            batch.insert(identity, line);
        }
        Ok((batch.into_values().collect(), self.pending.is_some()))
    }

    /// Sizes the next batch by the measured rate. It at most doubles, because links let short bursts pass at a higher rate.
    fn adapt(&mut self, batch: &[Line], elapsed: Duration) {
        let bytes: usize = batch.iter().map(|line| line.bytes).sum();
        let factor = BATCH_DURATION.div_duration_f64(elapsed).min(2.0);
        // The margin lets two lines of slightly different lengths follow one.
        self.budget_bytes =
            (MIN_BATCH_BYTES + (bytes as f64 * factor) as usize).min(MAX_BATCH_BYTES);
    }
}

async fn send(entities: &EntityClient, line: &Line) -> Result<(), Failure> {
    entities.import(&line.entity).await.map_err(|error| {
        if error.is_retryable() || matches!(error.kind(), ErrorKind::Ambiguous | ErrorKind::Full) {
            Failure::error(format!("the import is incomplete, and stopped near line {}: {error}. Import the file again", line.number))
        } else {
            invalid(line.number, error)
        }
    })
}

pub(super) async fn run(
    entities: &EntityClient,
    path: &Path,
    allow_delete: bool,
) -> Result<u8, Failure> {
    let unreadable = |error| Failure::error(format!("{} cannot be read: {error}", path.display()));
    let input: Input = match path.to_str() {
        Some("-") => Box::new(BufReader::new(std::io::stdin())),
        _ => Box::new(BufReader::new(File::open(path).map_err(unreadable)?)),
    };
    let mut import = Some(send_all(
        entities.clone(),
        Batches::new(input, allow_delete),
    ));
    // In a task of its own, so that the pause is renewed while the input blocks.
    let paused = entities.with_timers_paused(async {
        Environment::current()
            .spawn(import.take().expect("it runs once"))
            .await
    });
    match (paused.await, import) {
        (Ok(result), _) => result.map_err(Failure::error)?,
        // A custom store, or nodes of an older release.
        (Err(error), Some(import)) if error.kind() == ErrorKind::Invalid => {
            errln!("funk state: warning: timers cannot be paused during this import: {error}");
            import.await
        }
        (Err(error), _) => Err(Failure::error(format!(
            "the import may be incomplete: {error}. Import the file again"
        ))),
    }
}

type Input = Box<dyn BufRead + Send>;

async fn send_all(entities: EntityClient, mut batches: Batches<Input>) -> Result<u8, Failure> {
    let (entities, allow_delete, environment) =
        (&entities, batches.allow_delete, Environment::current());
    let mut parts = 0;
    let (bar, mut deleted) = (
        super::progress(None, "{spinner} {human_pos} lines imported"),
        0,
    );
    loop {
        let (batch, has_more) = tokio::task::block_in_place(|| batches.next_batch())?;
        let begun = environment.now();
        try_join_all(batch.iter().map(|line| send(entities, line))).await?;
        batches.adapt(&batch, environment.now().since(begun));
        bar.inc(batch.len() as u64);
        deleted += batch.iter().filter(|line| line.entity.is_empty()).count() as u64;
        parts += batch
            .iter()
            .filter(|line| line.entity.part.is_some())
            .count() as u64;
        if !has_more {
            break;
        }
    }
    bar.finish_and_clear();
    let deletions = if allow_delete {
        format!(", {deleted} deleted")
    } else {
        String::new()
    };
    errln!(
        "{} entities imported{deletions}",
        bar.position() - deleted - parts
    );
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How long each batch takes on a link with this rate, which lets a first burst pass at once.
    fn durations(file: &str, bytes_per_second: f64) -> Vec<f64> {
        let (mut batches, mut durations, mut burst) =
            (Batches::new(file.as_bytes(), false), Vec::new(), 128 << 10);
        loop {
            let (batch, has_more) = batches.next_batch().unwrap();
            let bytes: usize = batch.iter().map(|line| line.bytes).sum();
            let seconds = bytes.saturating_sub(burst) as f64 / bytes_per_second;
            burst = burst.saturating_sub(bytes);
            batches.adapt(&batch, Duration::from_secs_f64(seconds));
            durations.push(seconds);
            if !has_more {
                return durations;
            }
        }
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
        let file = |hex| {
            format!(
                "{{\"kind\":\"a\",\"key\":\"k\",\"text\":\"\"}}\n{{\"kind\":\"a\",\"key_hex\":\"{hex}\",\"text\":\"\"}}"
            )
        };
        assert_eq!(
            ["6B", "6c"].map(|hex| durations(&file(hex), 1.0).len()),
            [2, 1]
        );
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
