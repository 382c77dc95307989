//! `funk state restore --only` and `--dry-run`: compares entities with the archive, and imports those that differ.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::Path;

use bytes::Bytes;
use funk_state::archive::{Archive, Effect, Moment, Selection, format_time};
use funk_state::limits::MAX_KEY_BYTES;
use funk_state::{EntityClient, Exported, import};
use serde::Serialize;
use serde_json::json;

use super::restore::unchanged;
use super::undo::{self, Undo};
use super::{show_count, show_progress};
use crate::failure::Failure;
use crate::output::{self, errln};
use crate::state::backup;
use crate::state::temporary::Temporary;

const NEW_ENTITIES: &str =
    "confirm that they are deleted with --replace, or keep them with --keep-new";

/// Spreadsheets begin a file with it.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// One key on each line. Empty lines are skipped.
fn read_keys(mut input: impl BufRead) -> io::Result<BTreeSet<Bytes>> {
    let mut keys = BTreeSet::new();
    for number in 1_u64.. {
        let mut line = Vec::new();
        let mut limited = input
            .by_ref()
            .take((BYTE_ORDER_MARK.len() + MAX_KEY_BYTES + 2) as u64);
        if limited.read_until(b'\n', &mut line)? == 0 {
            break;
        }
        if number == 1 && line.starts_with(BYTE_ORDER_MARK) {
            line.drain(..BYTE_ORDER_MARK.len());
        }
        line.pop_if(|byte| *byte == b'\n');
        line.pop_if(|byte| *byte == b'\r');
        if line.len() > MAX_KEY_BYTES {
            let text = format!("line {number} is longer than any key");
            return Err(io::Error::other(text));
        }
        keys.extend((!line.is_empty()).then(|| Bytes::from(line)));
    }
    match keys.is_empty() {
        true => Err(io::Error::other("it has no key")),
        false => Ok(keys),
    }
}

/// From the values of `--only` and `--keys-from`.
pub(super) fn selection(only: &[String], keys_from: Option<&Path>) -> Result<Selection, Failure> {
    let Some((kind, keys)) = only.split_first() else {
        return Ok(Selection::All);
    };
    let mut keys = BTreeSet::from_iter(keys.iter().cloned().map(Bytes::from));
    if let Some(path) = keys_from {
        let read = match backup::is_standard(path) {
            true => read_keys(io::stdin().lock()),
            false => File::open(path).and_then(|file| read_keys(BufReader::new(file))),
        };
        let failure = |error| Failure::bad_arguments(format!("{}: {error}", backup::source(path)));
        keys.extend(read.map_err(failure)?);
    }
    Ok(match keys.is_empty() {
        true => Selection::Kind(kind.clone()),
        false => Selection::Keys(kind.clone(), keys),
    })
}

/// How many entities a restore treats in each way.
#[derive(Default, Serialize)]
struct Counts {
    changed: u64,
    appeared: u64,
    disappeared: u64,
    unchanged: u64,
    /// They did not exist then, and stay because of `--keep-new`.
    kept: u64,
    /// They are left as they are, because they would expire at once.
    expired: u64,
    /// The keys that had no entity then, and have none now.
    absent: u64,
}

impl Counts {
    fn existed_then(&self) -> u64 {
        self.changed + self.appeared + self.unchanged + self.expired
    }

    fn describe(&self, is_dry_run: bool) -> String {
        let [change, appear, disappear] = match is_dry_run {
            true => ["would change", "would appear", "would disappear"],
            false => ["changed", "appeared", "disappeared"],
        };
        let mut parts = vec![format!(
            "{} entities {change}, {} {appear}, {} {disappear}; {} are unchanged",
            self.changed, self.appeared, self.disappeared, self.unchanged
        )];
        for (count, text) in [
            (self.kept, "are newer and stay"),
            (self.expired, "are skipped because their expiry has passed"),
            (self.absent, "keys have no entity then or now"),
        ] {
            parts.extend((count > 0).then(|| format!("{count} {text}")));
        }
        parts.join("; ")
    }
}

pub(super) struct PutBack {
    pub(super) selection: Selection,
    pub(super) replaces: bool,
    pub(super) keeps_new: bool,
    pub(super) allows_empty: bool,
    pub(super) is_dry_run: bool,
    pub(super) json: bool,
}

impl PutBack {
    /// An empty variable in place of a key must not put back a whole kind.
    pub(super) fn check_confirmed(&self) -> Result<(), Failure> {
        match &self.selection {
            Selection::Kind(kind) if !(self.replaces || self.keeps_new || self.is_dry_run) => {
                Err(Failure::bad_arguments(format!(
                    "--only without a key puts back every {kind}; see its effect with --dry-run. For the entities that did not exist then, {NEW_ENTITIES}"
                )))
            }
            _ => Ok(()),
        }
    }

    fn kind(&self) -> Option<&str> {
        match &self.selection {
            Selection::Kind(kind) | Selection::Keys(kind, _) => Some(kind),
            _ => None,
        }
    }

    /// The kind and the key, if exactly one is named.
    fn single(&self) -> Option<(&str, String)> {
        match &self.selection {
            Selection::Keys(kind, keys) if keys.len() == 1 => {
                Some((kind, String::from_utf8_lossy(keys.first()?).into_owned()))
            }
            _ => None,
        }
    }

    pub(super) async fn run(
        &self,
        entities: &EntityClient,
        shards: u32,
        archive: &Archive,
        moment: &Moment,
    ) -> Result<u8, Failure> {
        if let Some(kind) = self.kind() {
            entities.check_kind(kind, shards).await.map_err(unchanged)?;
        }
        let temporary = || Temporary::create().map_err(Failure::error);
        let selected = archive.select(
            moment,
            self.selection.clone(),
            temporary()?,
            show_progress(),
        );
        let selected = selected.await.map_err(unchanged)?;
        let (mut counts, mut file) = (Counts::default(), BufWriter::new(temporary()?));
        let add = |effect, lines: &[Exported]| self.add(effect, lines, &mut counts, &mut file);
        let compared = selected.compare(entities, shards, show_progress(), add);
        compared.await.map_err(unchanged)?;
        let mut undo = None;
        if !self.is_dry_run {
            self.check(&counts)?;
            if counts.changed + counts.appeared + counts.disappeared > 0 {
                let file = file.into_inner().map_err(unchanged)?;
                undo = undo::before_import(archive, entities).await?;
                import(entities, file).await?;
            }
        }
        crate::write_out([self.describe(&counts, moment.time_ms(), undo)])
    }

    /// Counts an entity, and writes its lines if it is to be imported.
    fn add(
        &self,
        effect: Effect,
        lines: &[Exported],
        counts: &mut Counts,
        file: &mut impl Write,
    ) -> io::Result<()> {
        let (count, is_imported) = match effect {
            Effect::Unchanged => (&mut counts.unchanged, false),
            Effect::Absent => (&mut counts.absent, false),
            // A restore of the whole cluster also loads these, and they then expire.
            Effect::Expires => (&mut counts.expired, false),
            Effect::Disappears if self.keeps_new => (&mut counts.kept, false),
            Effect::Disappears => (&mut counts.disappeared, true),
            Effect::Appears => (&mut counts.appeared, true),
            _ => (&mut counts.changed, true),
        };
        *count += 1;
        if !is_imported || self.is_dry_run {
            return Ok(());
        }
        if let Some(error) = &lines[0].error {
            let key = lines[0].key.as_ref().or(lines[0].key_hex.as_ref());
            return Err(io::Error::other(format!(
                "{} {:?} was unreadable at that time ({error}); choose an earlier time, or leave that key out",
                lines[0].kind,
                key.map_or("", String::as_str)
            )));
        }
        lines
            .iter()
            .try_for_each(|line| writeln!(file, "{}", output::json(line)))
    }

    /// Fails if the import would do something that the operator has not confirmed.
    fn check(&self, counts: &Counts) -> Result<(), Failure> {
        let (kind, has_none) = (self.kind().unwrap_or_default(), counts.existed_then() == 0);
        Err(unchanged(match self.single() {
            Some((_, key)) if has_none && !self.replaces => format!(
                "there was no {kind} {key:?} then; see `funk state history`, or confirm its deletion with --replace"
            ),
            Some((_, key)) if counts.expired > 0 => format!(
                "{kind} {key:?} would expire at once; print it with `funk state history --at`, change `expires`, and import that"
            ),
            None if has_none && !self.allows_empty => format!(
                "there was no such {kind} then; check the time and the keys, or confirm that with --allow-empty"
            ),
            _ if counts.disappeared > 0 && !self.replaces => format!(
                "{} of these entities did not exist then; {NEW_ENTITIES}",
                counts.disappeared
            ),
            _ => return Ok(()),
        }))
    }

    fn describe(&self, counts: &Counts, time_ms: u64, undo: Option<Undo>) -> String {
        let (time, deleted) = (format_time(time_ms), counts.existed_then() == 0);
        if self.json {
            let mut fields = json!(counts);
            fields["kind"] = json!(self.kind());
            fields["time_ms"] = json!(time_ms);
            fields["dry_run"] = json!(self.is_dry_run);
            fields["undo"] = json!(undo);
            if let Some((_, key)) = self.single() {
                fields["key"] = json!(key);
                fields["deleted"] = json!(deleted);
            }
            return fields.to_string();
        }
        match self.single() {
            _ if self.is_dry_run => format!("a restore to {time}: {}", counts.describe(true)),
            None => format!("restored to {time}: {}", counts.describe(false)),
            Some((kind, key)) if deleted => {
                format!("deleted {kind} {key:?}, which did not exist at {time}")
            }
            Some((kind, key)) => format!("restored {kind} {key:?} as it was at {time}"),
        }
    }
}

async fn import(entities: &EntityClient, file: Temporary) -> Result<(), Failure> {
    let (mut options, mut show) = (import::Options::default(), show_count());
    (options.allow_delete, options.allow_any_time) = (true, true);
    let progress = move |progress: import::Progress| match progress.phase {
        import::Phase::Checking => show("lines checked", progress.lines, None),
        _ => show("lines imported", progress.lines, None),
    };
    let imported = entities.import_file(file, options, progress).await;
    let summary = imported.map_err(|error| match error {
        import::ImportError::Incomplete(error) => Failure::error(format!(
            "the restore may be incomplete: {error}. Run it again, with the time that it has found"
        )),
        error => Failure::error(error),
    })?;
    for warning in summary.warnings {
        errln!("funk state: warning: {warning}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_has_one_key_on_each_line() {
        let keys = read_keys(&b"\xef\xbb\xbfb c\r\n\na\xff\nb c"[..]).unwrap();
        assert_eq!(Vec::from_iter(keys), [&b"a\xff"[..], b"b c"]);
        assert!(read_keys(&b"\n"[..]).is_err());
        assert!(read_keys(BufReader::new(io::repeat(b'k'))).is_err());
    }
}
