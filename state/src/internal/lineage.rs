//! The restores of `funk state restore`, which the store records, and what `funk state backup` checks: rules A11 to A13.

use std::io::{Read, Seek};

use funk::runtime::Environment;

use crate::api::client::EntityClient;
use crate::mutants::{Mutant, mutated};
use crate::operator::archive::Moment;
use crate::operator::backup::file::Reader;
use crate::operator::backup::{BackupError, IfNotEmpty, Progress, Summary};
use crate::types::error::Error;
pub use crate::wire::lineage::{Data, Lineage, Request, Restore, Service, Source};
use crate::wire::{Begin, Mark, Operation, is_unknown_call};

impl From<&Summary> for Data {
    fn from(summary: &Summary) -> Self {
        Self {
            source: summary.source,
            taken_ms: summary.taken_ms,
        }
    }
}

impl From<&Moment> for Data {
    fn from(moment: &Moment) -> Self {
        Self {
            source: moment.source,
            taken_ms: moment.time_ms(),
        }
    }
}

/// The timeline of the feed that a moment is part of.
pub fn timeline_of(moment: &Moment) -> u64 {
    moment.timeline()
}

/// Reads only the start of a backup.
pub fn data_of(backup: impl Read) -> Result<Data, BackupError> {
    Ok(Data::from(&Reader::new(backup)?.summary))
}

fn needs_upgrade(error: Error) -> Error {
    match is_unknown_call(&error) {
        true => Error::invalid(
            "some nodes run a release before 0.2.0, which lacks this operation; finish the upgrade, or use the `funk` of their release",
        ),
        false => error,
    }
}

/// Rule A11: whether the cluster's `new` backup may take the place of an `old` one.
pub async fn supersedes(client: &EntityClient, new: Data, old: Data) -> Result<bool, Error> {
    let Some(source) = new.source else {
        return Ok(false);
    };
    let restores = match client
        .step::<Lineage>(Operation::Lineage { prepares: false })
        .await
    {
        Ok(lineage) => lineage.restores,
        Err(error) if is_unknown_call(&error) => Vec::new(),
        Err(error) => return Err(error),
    };
    let lineage = Lineage {
        source,
        service: Service::Running,
        restores,
    };
    Ok(lineage.continues(old))
}

/// Asks a cluster that is about to be restored. This creates the tables of a new database.
pub async fn before_restore(client: &EntityClient) -> Result<Lineage, Error> {
    let lineage = client.step(Operation::Lineage { prepares: true }).await;
    lineage.map_err(needs_upgrade)
}

/// Opens the empty store of a new cluster that awaits a restore. Returns `false` if the store is open already.
pub async fn init(client: &EntityClient) -> Result<bool, Error> {
    let mark: Option<Mark> = client.step(Operation::Init).await.map_err(needs_upgrade)?;
    match mark {
        Some(mark) => client.await_owners(mark).await.map(|()| true),
        None => Ok(false),
    }
}

/// A restore of the whole cluster.
pub struct Plan<'a> {
    /// The restore fails if another has been completed since this was read.
    pub lineage: &'a Lineage,
    /// What the store records.
    pub request: Request,
    /// What happens to the present state.
    pub existing: IfNotEmpty,
    /// Whether the data counts as this cluster's, wherever it has come from.
    pub takes_over: bool,
    /// Whether it ends in a suspension even if it is no copy.
    pub suspends: bool,
}

impl Lineage {
    /// The owner sets the time, and corrects the target.
    fn entry(&self, request: Request, data: Data) -> Restore {
        Restore {
            id: 0,
            finished_ms: 0,
            request,
            data,
            target: self.source,
            is_copy: false,
            missed_keys: 0,
        }
    }
}

/// Like [`EntityClient::restore`], but the store records it, and a copy ends suspended (rule A12). Also returns whether it is a copy.
pub async fn restore(
    client: &EntityClient,
    mut input: impl Read + Seek,
    plan: Plan<'_>,
    progress: impl FnMut(Progress),
) -> Result<(Summary, bool), BackupError> {
    input.rewind()?;
    let mut entry = plan.lineage.entry(plan.request, data_of(&mut input)?);
    let begin = Begin::After(plan.lineage.restores.last().map(|last| last.id));
    let finish = |generation, is_lossless: bool| {
        entry.id = generation;
        entry.is_copy = !(plan.takes_over || is_lossless || plan.lineage.owns(entry.data));
        Operation::FinishRecorded {
            restore: entry,
            suspends: plan.suspends || (entry.is_copy && !mutated(Mutant::CopyRuns)),
        }
    };
    match client
        .load_backup(input, plan.existing, begin, finish, progress)
        .await
    {
        Ok(summary) => Ok((summary, entry.is_copy)),
        Err(BackupError::Cluster(error)) => Err(needs_upgrade(error).into()),
        Err(error) => Err(error),
    }
}

/// Records that some entities have been put back, or that a copy has been taken over.
pub async fn record(
    client: &EntityClient,
    lineage: &Lineage,
    request: Request,
    data: Data,
    missed_keys: u64,
) -> Result<(), Error> {
    let entry = Restore {
        id: Environment::current().next_seed(),
        missed_keys,
        ..lineage.entry(request, data)
    };
    let recorded = client.step(Operation::Record(entry)).await;
    recorded.map_err(needs_upgrade)
}
