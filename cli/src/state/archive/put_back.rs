//! `funk state restore --only` and `--dry-run`: compares entities with the archive, and imports those that differ.

use std::io::{self, BufWriter, Write};

use funk_state::internal::archive::{Archive, Effect, Moment, Selection, format_time};
use funk_state::internal::import;
use funk_state::{EntityClient, Exported};
use serde::Serialize;
use serde_json::json;

use super::restore::{RestoreArgs, unchanged};
use super::undo::{self, Recipe, Undo};
use super::{show_count, show_progress};
use crate::failure::Failure;
use crate::hints::command;
use crate::output::{self, errln};
use crate::state::temporary::Temporary;

const NEW_ENTITIES: &str =
    "confirm that they are deleted with --replace, or keep them with --keep-new";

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
    /// The keys that were named and cannot be restored, each with the reason.
    #[serde(skip)]
    missed: Vec<String>,
    /// How many of the entities to import have timers or jobs.
    #[serde(skip)]
    scheduled: u64,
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

fn key_of(line: &Exported) -> &str {
    let key = line.key.as_deref().or(line.key_hex.as_deref());
    key.unwrap_or_default()
}

/// What a restore has done, or would do.
pub(super) struct Outcome {
    pub(super) summary: String,
    missed: Vec<String>,
}

impl Outcome {
    pub(super) fn missed_keys(&self) -> u64 {
        self.missed.len() as u64
    }

    /// Names the keys that are not restored, and fails if there are any.
    pub(super) fn check_complete(&self) -> Result<u8, Failure> {
        self.missed.iter().for_each(|line| errln!("{line}"));
        match self.missed.len() {
            0 => Ok(0),
            count => Err(Failure::error(format!(
                "{count} of the keys cannot be restored, as listed above; check their spelling and the time"
            ))),
        }
    }
}

pub(super) struct PutBack<'a> {
    pub(super) selection: Selection,
    pub(super) arguments: &'a RestoreArgs,
}

impl PutBack<'_> {
    /// An empty variable in place of a key must not put back a whole kind.
    pub(super) fn check_confirmed(&self) -> Result<(), Failure> {
        match &self.selection {
            Selection::Kind(kind)
                if !(self.arguments.replace
                    || self.arguments.keep_new
                    || self.arguments.dry_run) =>
            {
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

    /// `is_own`: the archive's data is that of this cluster.
    pub(super) async fn run(
        &self,
        entities: &EntityClient,
        shards: u32,
        archive: &Archive,
        moment: &Moment,
        is_own: bool,
    ) -> Result<Outcome, Failure> {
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
        let has_no_match = counts.existed_then() + counts.disappeared + counts.kept == 0;
        if !self.arguments.dry_run || (has_no_match && self.kind().is_some()) {
            self.check(&counts, moment, is_own, has_no_match)?;
        }
        if !self.arguments.dry_run && counts.changed + counts.appeared + counts.disappeared > 0 {
            let file = file.into_inner().map_err(unchanged)?;
            undo = undo::before_import(archive, entities, &self.undo(&counts)).await?;
            import(entities, file, &self.arguments.command_at(moment)).await?;
        }
        Ok(Outcome {
            summary: self.describe(&counts, moment.time_ms(), undo),
            missed: counts.missed,
        })
    }

    /// The undo must delete the entities that this restore brings back, and they may be all that it selects.
    fn undo(&self, counts: &Counts) -> Recipe {
        match counts.appeared {
            0 => Recipe {
                command: self.arguments.command(&[]),
                further: Vec::new(),
                keeps_flags: self.arguments.again.is_none(),
            },
            _ => self.arguments.replacing_undo(),
        }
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
            Effect::Disappears if self.arguments.keep_new => (&mut counts.kept, false),
            Effect::Disappears => (&mut counts.disappeared, true),
            Effect::Appears => (&mut counts.appeared, true),
            _ => (&mut counts.changed, true),
        };
        *count += 1;
        let first = &lines[0];
        let missed = match (&self.selection, effect) {
            (Selection::Keys(..), Effect::Absent) => Some("it has no entity, then or now"),
            (Selection::Keys(..), Effect::Expires) => Some("its expiry has passed"),
            _ => None,
        };
        let describe =
            |reason| format!("not restored: {} {:?}: {reason}", first.kind, key_of(first));
        counts.missed.extend(missed.map(describe));
        counts.scheduled +=
            u64::from(is_imported && !(first.timers.is_empty() && first.jobs.is_empty()));
        if !is_imported || self.arguments.dry_run {
            return Ok(());
        }
        if let Some(error) = &first.error {
            return Err(io::Error::other(format!(
                "{} {:?} was unreadable at that time ({error}); choose an earlier time, or leave that key out",
                first.kind,
                key_of(first)
            )));
        }
        lines
            .iter()
            .try_for_each(|line| writeln!(file, "{}", output::json(line)))
    }

    /// Fails if the import would do something that the operator has not confirmed.
    fn check(
        &self,
        counts: &Counts,
        moment: &Moment,
        is_own: bool,
        has_no_match: bool,
    ) -> Result<(), Failure> {
        let (kind, has_none) = (self.kind().unwrap_or_default(), counts.existed_then() == 0);
        let url = self.arguments.archive.as_deref().unwrap_or_default();
        let history = |key: &str, flags: &[&str]| match key.starts_with('-') {
            true => command(
                &[&["state", "history", "--archive", url], flags].concat(),
                &[kind, key],
            ),
            false => command(
                &[&["state", "history", kind, key, "--archive", url], flags].concat(),
                &[],
            ),
        };
        let (time, window) = (format_time(moment.time_ms()), moment.window().to_string());
        Err(unchanged(match self.single() {
            Some((_, key)) if has_no_match => {
                format!("there is no {kind} {key:?}, then or now; check the key and the time")
            }
            None if has_no_match => format!(
                "there is no such {kind}, then or now; check the kind, the keys and the time"
            ),
            Some((_, key)) if has_none && !self.arguments.replace => format!(
                "there was no {kind} {key:?} then; see `{}`, or confirm its deletion with --replace",
                history(&key, &[])
            ),
            Some((_, key)) if counts.expired > 0 => format!(
                "{kind} {key:?} would expire at once; print it with `{}`, change `expires`, and import that",
                history(&key, &["--at", &time, "--window", &window])
            ),
            None if has_none && !self.arguments.allow_empty => format!(
                "there was no such {kind} then; check the time and the keys, or confirm that with --allow-empty"
            ),
            _ if counts.scheduled > 0 && !is_own => format!(
                "the archive is another cluster's, and {} of these entities have timers or jobs, which would run here too. For a copy, leave out --only: the cluster then stays suspended",
                counts.scheduled
            ),
            _ if counts.disappeared > 0 && !self.arguments.replace => format!(
                "{} of these entities did not exist then; {NEW_ENTITIES}",
                counts.disappeared
            ),
            _ => return Ok(()),
        }))
    }

    fn describe(&self, counts: &Counts, time_ms: u64, undo: Option<Undo>) -> String {
        let (time, deleted) = (format_time(time_ms), counts.existed_then() == 0);
        if self.arguments.json {
            let mut fields = json!(counts);
            fields["kind"] = json!(self.kind());
            fields["time_ms"] = json!(time_ms);
            fields["dry_run"] = json!(self.arguments.dry_run);
            fields["undo"] = json!(undo);
            if let Some((_, key)) = self.single() {
                fields["key"] = json!(key);
                fields["deleted"] = json!(deleted);
            }
            return fields.to_string();
        }
        match self.single() {
            _ if self.arguments.dry_run => {
                format!("a restore to {time}: {}", counts.describe(true))
            }
            None => format!("restored to {time}: {}", counts.describe(false)),
            Some((kind, key)) if deleted => {
                format!("deleted {kind} {key:?}, which did not exist at {time}")
            }
            Some((kind, key)) => format!("restored {kind} {key:?} as it was at {time}"),
        }
    }
}

async fn import(entities: &EntityClient, file: Temporary, command: &str) -> Result<(), Failure> {
    let (mut options, mut show) = (import::Options::default(), show_count());
    (options.allow_delete, options.allow_any_time) = (true, true);
    let progress = move |progress: import::Progress| match progress.phase {
        import::Phase::Checking => show("lines checked", progress.lines, None),
        _ => show("lines imported", progress.lines, None),
    };
    let imported = entities.import_file(file, options, progress).await;
    let summary = imported.map_err(|error| match error {
        import::ImportError::Incomplete(error) => Failure::error(format!(
            "the restore may be incomplete: {error}. To complete it, run `{command}`"
        )),
        error => Failure::error(error),
    })?;
    for warning in summary.warnings {
        errln!("funk state: warning: {warning}");
    }
    Ok(())
}
