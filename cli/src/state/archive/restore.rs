//! `funk state restore`: its arguments, and restores from an archive.

use std::io::Write;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use funk::NodeStatus;
use funk_config::internal::hide_passwords;
use funk_state::EntityClient;
use funk_state::backup::{BackupError, IfNotEmpty, Summary};
use funk_state::internal::archive::{
    Archive, ArchiveError, Compression, Moment, Selection, format_time,
};
use funk_state::internal::lineage::{self, Data, Lineage, Plan, Request, Service};
use indicatif::{HumanBytes, HumanDuration};
use serde_json::json;

use super::put_back::PutBack;
use super::repeats::{self, Guard, Verdict};
use super::times::{self, At, now_ms};
use super::undo::{self, Recipe, Undo};
use super::{keys, location, owner, show_progress};
use crate::failure::Failure;
use crate::hints::quote;
use crate::output::{self, errln};
use crate::state::backup::{self, Target};
use crate::state::connection::Connection;
use crate::state::input::Input;
use crate::state::temporary::Temporary;

/// A time that is so recent may still arrive in the archive.
const MAX_LAG_MS: u64 = 6_000;
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args, Clone, Debug)]
pub(in crate::state) struct RestoreArgs {
    /// The backup, or - for standard input
    #[arg(required_unless_present = "archive", conflicts_with_all = ["archive", "at", "window", "only", "keys_from", "keep_new", "dry_run", "output", "allow_empty"])]
    file: Option<PathBuf>,
    /// Restore from this archive instead, as `funk state archive` was given it
    #[arg(long, value_name = "URL")]
    pub(super) archive: Option<String>,
    /// The time to restore, such as '2027-01-05 14:06:30 +01:00' or '10 minutes ago' (default: latest)
    #[arg(long, value_name = "TIME", value_parser = written_time)]
    at: Option<(String, At)>,
    /// The window that has the time, as `funk state archive --list` numbers them; for a time that the clock has shown twice
    #[arg(long, value_name = "NUMBER")]
    window: Option<u64>,
    /// Put back only these keys of a kind, or without keys all of it, while the cluster serves. Messages that they have sent since are not undone
    #[arg(long, num_args = 1.., value_names = ["KIND", "KEY"], action = clap::ArgAction::Set, requires = "at", conflicts_with = "suspended")]
    only: Vec<String>,
    /// With --only KIND: read the keys from this file, one on each line, or from standard input with -
    #[arg(long, value_name = "FILE", requires = "only")]
    keys_from: Option<PathBuf>,
    /// With --only: keep the entities that did not exist then
    #[arg(long, requires = "only", conflicts_with = "replace")]
    pub(super) keep_new: bool,
    /// Only print how many entities would change, appear and disappear
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Only write a backup of that time to this file; needs no cluster
    #[arg(long, value_name = "FILE", conflicts_with_all = ["only", "keys_from", "keep_new", "suspended", "dry_run"])]
    output: Option<PathBuf>,
    /// This cluster replaces the one that the data came from, which is lost: run its timers, messages and jobs, and continue its archive and its backups. Never use this for a copy
    #[arg(long, conflicts_with_all = ["only", "output"])]
    take_over: bool,
    /// Confirm a time at which there was no entity
    #[arg(long)]
    pub(super) allow_empty: bool,
    /// Run no timer, message or job, and accept no change, until `funk state resume`. That is the default for the data of another cluster
    #[arg(long)]
    suspended: bool,
    /// Confirm that all existing state is to be deleted; with --only, that entities are deleted if they did not exist then; with --output, that any file is overwritten
    #[arg(long)]
    pub(super) replace: bool,
    /// Repeat the restore with this id, which discards later changes. Without this flag, a repeated restore changes nothing, and prints the id
    #[arg(long, value_name = "ID", value_parser = repeats::parse_id, conflicts_with_all = ["dry_run", "output"])]
    pub(super) again: Option<u64>,
    /// Print the summary as JSON
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    connection: Connection,
}

/// The text tells whether a command is repeated, because a relative time differs in each run.
fn written_time(text: &str) -> Result<(String, At), String> {
    Ok((text.to_owned(), times::at(text)?))
}

/// Also tells the operator what it has found.
pub(super) async fn find(
    archive: &Archive,
    At(time_ms): At,
    window: Option<u64>,
) -> Result<Moment, Failure> {
    let is_recent = || time_ms.is_some_and(|time_ms| time_ms.abs_diff(now_ms()) < MAX_LAG_MS);
    let moment = loop {
        let found = match window {
            Some(window) => archive.find_in(window, time_ms).await,
            None => archive.find(time_ms).await,
        };
        match found {
            Err(ArchiveError::NoSuchTime(_)) if is_recent() => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            found => break found.map_err(Failure::error)?,
        }
    };
    let distance = HumanDuration(Duration::from_millis(now_ms().abs_diff(moment.time_ms())));
    let age = match moment.time_ms() > now_ms() + MAX_LAG_MS {
        true => format!("{distance} ahead of this machine's clock"),
        false => format!("{distance} ago"),
    };
    let id = moment.cluster_id().map(|id| format!(" with the id {id}"));
    errln!(
        "found the cluster {:?}{} at {} ({age}), from the base of {}",
        moment.cluster(),
        id.unwrap_or_default(),
        format_time(moment.time_ms()),
        format_time(moment.base_ms())
    );
    Ok(moment)
}

pub(super) fn unchanged(error: impl std::fmt::Display) -> Failure {
    Failure::error(format!("{error}. Nothing has changed"))
}

/// Before an operator confirms with --replace, they must see what it would erase. `foreign` is data that is not this cluster's.
fn load_failure(
    name: &str,
    error: BackupError,
    node: &NodeStatus,
    foreign: Option<Data>,
) -> Failure {
    if !error.is_not_empty() {
        return backup::restore_failure(name, error);
    }
    let id = node.cluster_id.map(|id| format!(" with the id {id}"));
    let reached = format!(
        "this command has reached the node {} at {}, of the cluster {:?}{}",
        node.node,
        node.addr,
        node.cluster.as_str(),
        id.unwrap_or_default()
    );
    Failure::error(match foreign.map(|data| data.source) {
        None => format!("{reached}\n{error}"),
        Some(None) => {
            format!("the data does not name its cluster, so check --connect: {reached}\n{error}")
        }
        Some(Some(source)) => format!(
            "the data is of another cluster, with the id {}, so check --connect: {reached}\n{error}",
            source.cluster
        ),
    })
}

fn mention_suspension(lineage: &Lineage) {
    if lineage.service == Service::Suspended {
        errln!("all changes are suspended until `funk state resume`");
    }
}

/// Rule A12. The archive also knows the clusters that have succeeded each other without a restore.
async fn is_own(
    lineage: &Lineage,
    archive: &Archive,
    moment: &Moment,
    entities: &EntityClient,
) -> bool {
    lineage.owns(moment.into())
        || (lineage.service != Service::Closed
            && matches!(archive.belongs_to(entities).await, Ok(true)))
}

/// The commands that a restore prints, and what the store records of it.
impl RestoreArgs {
    /// This command without its time, `--again` and the flags in `omitted`.
    pub(super) fn command(&self, omitted: &[&str]) -> String {
        let [file, keys_from] = [&self.file, &self.keys_from]
            .map(|path| path.as_ref().map(|path| path.to_string_lossy()));
        let mut words = vec!["state", "restore"];
        words.extend(file.as_deref());
        words.extend(self.archive.iter().flat_map(|url| ["--archive", url]));
        words.extend((!self.only.is_empty()).then_some("--only"));
        words.extend(self.only.iter().map(String::as_str));
        words.extend(keys_from.iter().flat_map(|file| ["--keys-from", file]));
        for flag in self.flags().filter(|flag| !omitted.contains(flag)) {
            words.push(flag);
        }
        crate::hints::command(&words, &[])
    }

    fn flags(&self) -> impl Iterator<Item = &'static str> {
        let flags = [
            ("--keep-new", self.keep_new),
            ("--take-over", self.take_over),
            ("--allow-empty", self.allow_empty),
            ("--suspended", self.suspended),
            ("--replace", self.replace),
        ];
        flags
            .into_iter()
            .filter_map(|(flag, is_set)| is_set.then_some(flag))
    }

    /// This command, with the time that it has found.
    pub(super) fn command_at(&self, moment: &Moment) -> String {
        let (time, window) = (format_time(moment.time_ms()), moment.window());
        let again = self.again.map(|id| format!(" --again {id:016x}"));
        let (command, again) = (self.command(&[]), again.unwrap_or_default());
        format!("{command} --at {time} --window {window}{again}")
    }

    /// This command with `--take-over`. A relative time would name other data by then.
    fn takeover(&self, guard: &Guard, moment: Option<&Moment>) -> String {
        let time = moment.filter(|_| !guard.is_latest).map(|moment| {
            let time = format_time(moment.time_ms());
            format!(" --at {time} --window {}", moment.window())
        });
        let (command, time) = (self.command(&["--replace"]), time.unwrap_or_default());
        format!("{command}{time} --take-over")
    }

    /// For an undo that deletes entities, perhaps all of them.
    pub(super) fn replacing_undo(&self) -> Recipe {
        let is_missing = |flag: &&str| !self.flags().any(|own| own == *flag);
        Recipe {
            command: self.command(&["--keep-new", "--take-over"]),
            further: ["--replace", "--allow-empty"]
                .into_iter()
                .filter(is_missing)
                .collect(),
            keeps_flags: !self.keep_new && self.again.is_none(),
        }
    }

    /// `origin` is the file or the archive.
    fn guard(&self, origin: &str, selection: &Selection) -> Guard {
        let at = self.at.as_ref().filter(|(_, at)| at.0.is_some());
        let at = at.map(|(text, _)| text);
        let selected = match selection {
            Selection::Kind(kind) => Some((kind, None, self.keep_new)),
            Selection::Keys(kind, keys) => Some((kind, Some(keys), self.keep_new)),
            _ => None,
        };
        let mut words = vec![self.command(&[])];
        words.extend(
            self.at
                .iter()
                .map(|(text, _)| format!("--at {}", quote(text))),
        );
        words.extend(self.window.map(|window| format!("--window {window}")));
        words.extend((selected.is_none() && !self.replace).then(|| "--replace".to_owned()));
        let has_time = at.is_some() || self.window.is_some();
        Guard {
            request: Request::new(&(origin, at, self.window), selected.as_ref(), self.again),
            is_latest: self.archive.is_some() && !has_time && selected.is_none(),
            command: words.join(" "),
            takes_over: self.take_over,
            json: self.json,
        }
    }
}

impl RestoreArgs {
    pub(in crate::state) async fn run(&self) -> Result<u8, Failure> {
        let Some(url) = &self.archive else {
            return self.restore_file().await;
        };
        let archive = location::open(url)?;
        let selection = keys::selection(&self.only, self.keys_from.as_deref())?;
        // The commands that it prints need the keys too.
        let mut arguments = self.clone();
        if let Selection::Keys(_, keys) = &selection
            && self.keys_from.as_deref().is_some_and(keys::is_read_once)
            && !self.dry_run
        {
            arguments.keys_from = keys::keep(keys, &mut arguments.only)?;
        }
        let result = arguments.restore_archive(&archive, url, selection).await;
        result.map_err(|failure| location::name_in(failure, url))
    }

    async fn find(&self, archive: &Archive) -> Result<Moment, Failure> {
        let at = self.at.as_ref().map(|(_, at)| *at);
        find(archive, at.unwrap_or_default(), self.window).await
    }

    async fn restore_archive(
        &self,
        archive: &Archive,
        url: &str,
        selection: Selection,
    ) -> Result<u8, Failure> {
        let put_back = PutBack {
            selection,
            arguments: self,
        };
        put_back.check_confirmed()?;
        if let Some(path) = &self.output {
            return self.save(archive, &self.find(archive).await?, path).await;
        }
        let guard = self.guard(url.trim_end_matches('/'), &put_back.selection);
        let restore = async |entities: &EntityClient, node: &NodeStatus| {
            let shards = node.shards;
            if self.only.is_empty() && !self.dry_run {
                return self
                    .restore_cluster(entities, node, archive, url, &guard)
                    .await;
            }
            let moment = &self.find(archive).await?;
            if self.dry_run {
                let outcome = put_back
                    .run(entities, shards, archive, moment, true)
                    .await?;
                crate::write_out([&outcome.summary])?;
                return outcome.check_complete();
            }
            let lineage = lineage::before_restore(entities).await.map_err(unchanged)?;
            if let Verdict::Stop(status) = guard.check(&lineage, Some(moment.into()))? {
                return Ok(status);
            }
            let is_own = is_own(&lineage, archive, moment, entities).await;
            let outcome = put_back
                .run(entities, shards, archive, moment, is_own)
                .await?;
            let missed = outcome.missed_keys();
            let recorded =
                lineage::record(entities, &lineage, guard.request, moment.into(), missed).await;
            crate::write_out([&outcome.summary])?;
            if let Err(error) = recorded {
                errln!(
                    "funk state: warning: this restore is not recorded, so the same command would repeat it: {error}"
                );
            }
            outcome.check_complete()
        };
        self.connection.run_with_node(restore).await
    }

    async fn restore_file(&self) -> Result<u8, Failure> {
        let path = self.file.as_ref().expect("clap requires it");
        let name = backup::source(path);
        if name.contains("://") && !path.exists() {
            return Err(Failure::bad_arguments(format!(
                "{} is no file; the URL of an archive follows --archive",
                hide_passwords(&name)
            )));
        }
        let origin = match backup::is_standard(path) {
            true => path.clone(),
            false => std::path::absolute(path).map_err(Failure::error)?,
        };
        let guard = self.guard(&origin.to_string_lossy(), &Selection::All);
        let restore = async |entities: &EntityClient, node: &NodeStatus| {
            let mut file = backup::open(path)?;
            let data = lineage::data_of(&mut file);
            let data = data.map_err(|error| backup::restore_failure(&name, error))?;
            let lineage = lineage::before_restore(entities).await.map_err(unchanged)?;
            match guard.check(&lineage, Some(data))? {
                Verdict::Run => {}
                Verdict::TakeOver(data) => {
                    return self.take_over_copy(entities, &lineage, &guard, data).await;
                }
                Verdict::Stop(status) => {
                    mention_suspension(&lineage);
                    return Ok(status);
                }
            }
            let plan = self.plan(&lineage, &guard, false);
            let foreign = Some(data).filter(|data| !lineage.owns(*data));
            let loaded = self
                .load(entities, file, plan, &self.takeover(&guard, None))
                .await;
            let summary = loaded.map_err(|error| load_failure(&name, error, node, foreign))?;
            crate::write_out([backup::describe(&summary, "restored", self.json)])
        };
        self.connection.run_with_node(restore).await
    }

    /// Rule A13: makes a copy this cluster's own data, and keeps all changes since its restore.
    async fn take_over_copy(
        &self,
        entities: &EntityClient,
        lineage: &Lineage,
        guard: &Guard,
        data: Data,
    ) -> Result<u8, Failure> {
        // First, because the command changes nothing once it is recorded.
        if lineage.service == Service::Suspended && !self.suspended {
            entities.resume().await.map_err(Failure::error)?;
        }
        let recorded = lineage::record(entities, lineage, guard.request, data, 0).await;
        recorded.map_err(Failure::error)?;
        if self.suspended {
            mention_suspension(lineage);
        }
        crate::write_out([match self.json {
            true => json!({"taken_over": true, "taken_ms": data.taken_ms}).to_string(),
            false => format!(
                "this cluster has taken over its copy of the data of {}, and keeps all changes since",
                format_time(data.taken_ms)
            ),
        }])
    }

    /// Returns the cluster's lineage, or the exit status if the restore has been done before.
    async fn check_repeat(
        &self,
        entities: &EntityClient,
        archive: &Archive,
        guard: &Guard,
        data: Option<Data>,
    ) -> Result<ControlFlow<u8, Lineage>, Failure> {
        let lineage = lineage::before_restore(entities).await.map_err(unchanged)?;
        let status = match guard.check(&lineage, data)? {
            Verdict::Run => return Ok(ControlFlow::Continue(lineage)),
            Verdict::TakeOver(data) => {
                owner::check_abandoned(archive, entities).await?;
                let status = self.take_over_copy(entities, &lineage, guard, data).await?;
                owner::take_over(archive, entities).await?;
                return Ok(ControlFlow::Break(status));
            }
            Verdict::Stop(status) => status,
        };
        mention_suspension(&lineage);
        // The first run may have been interrupted before this last step.
        if status == 0 && self.take_over && !matches!(archive.belongs_to(entities).await, Ok(true))
        {
            owner::check_abandoned(archive, entities).await?;
            owner::take_over(archive, entities).await?;
        }
        Ok(ControlFlow::Break(status))
    }

    async fn restore_cluster(
        &self,
        entities: &EntityClient,
        node: &NodeStatus,
        archive: &Archive,
        url: &str,
        guard: &Guard,
    ) -> Result<u8, Failure> {
        let check = async |data| self.check_repeat(entities, archive, guard, data).await;
        // First, because an archive has no latest time between a restore and the next base.
        if let ControlFlow::Break(status) = check(None).await? {
            return Ok(status);
        }
        let moment = &self.find(archive).await?;
        if let ControlFlow::Break(status) = check(Some(moment.into())).await? {
            return Ok(status);
        }
        if self.take_over {
            owner::check_abandoned(archive, entities).await?;
        }
        let mut file = Temporary::create().map_err(Failure::error)?;
        self.merge(archive, moment, &mut file, Compression::None)
            .await?;
        // Another run may have ended meanwhile, and then this one must not even suspend the cluster.
        let lineage = match check(Some(moment.into())).await? {
            ControlFlow::Break(status) => return Ok(status),
            ControlFlow::Continue(lineage) => lineage,
        };
        let is_own = is_own(&lineage, archive, moment, entities).await;
        if self.replace && lineage.service != Service::Closed {
            undo::await_window(archive, entities).await?;
        }
        let (is_suspended, undo) = match self.replace {
            true => undo::archive_the_present(archive, entities, &self.replacing_undo()).await?,
            false => (false, None),
        };
        let plan = self.plan(&lineage, guard, is_own);
        let foreign = (!is_own).then(|| moment.into());
        let loaded = self
            .load(entities, file, plan, &self.takeover(guard, Some(moment)))
            .await;
        let loaded =
            loaded.map_err(|error| load_failure("the merged backup", error, node, foreign));
        if is_suspended && loaded.is_err() {
            errln!("changes stay suspended until a restore succeeds, or `funk state resume`");
        }
        self.print(&loaded?, "restored", moment, undo)?;
        if self.take_over {
            let passed = owner::take_over(archive, entities).await;
            passed.map_err(|failure| {
                Failure::error(format!(
                    "{}. The restore is complete; finish with `funk state archive URL --take-over`",
                    failure.message
                ))
            })?;
        } else if !is_suspended {
            owner::mention_other_owner(archive, url, entities).await;
        }
        Ok(0)
    }

    /// Writes a backup of the moment, and tells the operator how much it has.
    async fn merge(
        &self,
        archive: &Archive,
        moment: &Moment,
        output: impl Write,
        compression: Compression,
    ) -> Result<Summary, Failure> {
        let temporary = Temporary::create().map_err(Failure::error)?;
        let written = archive.write_backup(moment, output, compression, temporary, show_progress());
        let summary = written.await.map_err(unchanged)?;
        let (entities, records) = (summary.entities, summary.records);
        errln!(
            "it had {entities} entities ({records} records, {})",
            HumanBytes(summary.bytes)
        );
        if entities == 0
            && !self.allow_empty
            && let Some(window) = archive.fullest_window().await.map_err(unchanged)?
        {
            return Err(unchanged(format!(
                "the cluster was empty at that time, but the archive has data from {window} (--window {}). Choose such a time with --at, or confirm this one with --allow-empty",
                window.number
            )));
        }
        Ok(summary)
    }

    fn plan<'a>(&self, lineage: &'a Lineage, guard: &Guard, is_own: bool) -> Plan<'a> {
        Plan {
            lineage,
            request: guard.request,
            existing: match self.replace {
                true => IfNotEmpty::Replace,
                false => IfNotEmpty::Fail,
            },
            takes_over: self.take_over || is_own,
            suspends: self.suspended,
        }
    }

    async fn load(
        &self,
        entities: &EntityClient,
        file: impl Input,
        plan: Plan<'_>,
        takeover: &str,
    ) -> Result<Summary, BackupError> {
        let (summary, is_copy) = lineage::restore(entities, file, plan, show_progress()).await?;
        if is_copy {
            let reason = match Data::from(&summary).source {
                Some(_) => "the data is another cluster's",
                None => "the data does not name its cluster",
            };
            errln!(
                "{reason}, so this copy is suspended: it can be read, but it accepts no change, and runs no timer, message, job or handler of changes. \
                 To start them all in a copy, run `funk state resume`. \
                 If this cluster replaces a lost one, run `{takeover}` instead, which also continues that cluster's backups"
            );
        } else if self.suspended {
            errln!("all changes are suspended until `funk state resume`");
        }
        Ok(summary)
    }

    fn print(
        &self,
        summary: &Summary,
        verb: &str,
        moment: &Moment,
        undo: Option<Undo>,
    ) -> Result<u8, Failure> {
        let mut fields = json!(summary);
        fields["cluster_id"] = json!(moment.cluster_id().map(|id| id.to_string()));
        fields["undo"] = json!(undo);
        crate::write_out([match self.json {
            true => fields.to_string(),
            false => backup::describe(summary, verb, false),
        }])
    }

    async fn save(&self, archive: &Archive, moment: &Moment, path: &Path) -> Result<u8, Failure> {
        if backup::is_standard(path) {
            let stdout = output::binary_stdout()?;
            let written = self.merge(archive, moment, stdout, Compression::Fast);
            return written.await.map(|_| 0);
        }
        let target = Target::new(path, self.replace)?;
        let partial = target.begin()?;
        let summary = self.merge(archive, moment, &partial.file, Compression::Fast);
        let summary = summary.await?;
        let supersedes = async |new: Data, old: Data| {
            let sources = new.source.zip(old.source);
            Ok(sources.is_some_and(|(new, old)| new.is_same_cluster(old))
                && new.taken_ms >= old.taken_ms)
        };
        target.finish(partial, &summary, supersedes).await?;
        self.print(&summary, "wrote", moment, None)
    }
}
