//! The file that a backup is written to, and whether it may replace what is there (rule A11).

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use funk_state::backup::{self, BackupError, Summary};
use funk_state::internal::archive::format_time;
use funk_state::internal::lineage::{self, Data};

use super::files::{self, Partial};
use crate::failure::Failure;

pub(in crate::state) struct Target {
    /// As the operator has written it.
    name: String,
    path: PathBuf,
    is_confirmed: bool,
}

impl Target {
    /// With `is_confirmed`, it replaces any file.
    pub(in crate::state) fn new(path: &Path, is_confirmed: bool) -> Result<Self, Failure> {
        super::check_regular(path)?;
        let absolute = path.canonicalize().or_else(|_| std::path::absolute(path));
        let target = Self {
            name: path.display().to_string(),
            path: absolute.map_err(Failure::error)?,
            is_confirmed,
        };
        // Fails early for a file that is no backup.
        target.protected()?;
        Ok(target)
    }

    fn failure(&self, error: impl std::fmt::Display) -> Failure {
        Failure::error(format!("{}: {error}", self.name))
    }

    fn refusal(&self, reason: &str) -> Failure {
        Failure::error(format!(
            "{} is unchanged, because {reason}. Choose another name, or move that file to a safe place. Only --replace overwrites it",
            self.name
        ))
    }

    /// What the present file has, unless it may be replaced in any case.
    fn protected(&self) -> Result<Option<Data>, Failure> {
        let file = match File::open(&self.path) {
            _ if self.is_confirmed => return Ok(None),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(|error| self.failure(error))?,
        };
        // As `mktemp` leaves it.
        if file.metadata().is_ok_and(|metadata| metadata.len() == 0) {
            return Ok(None);
        }
        match lineage::data_of(file) {
            Ok(data) => Ok(Some(data)),
            Err(BackupError::Invalid(reason)) => {
                Err(self.refusal(&format!("it is no usable backup: {reason}")))
            }
            Err(error) => Err(self.failure(error)),
        }
    }

    /// A damaged backup may have some.
    fn has_entities(&self) -> bool {
        let verified = File::open(&self.path).map(backup::verify);
        !matches!(verified, Ok(Ok(Summary { entities: 0, .. })))
    }

    /// Creates the file that holds the backup until it is complete.
    pub(in crate::state) fn begin(&self) -> Result<Partial, Failure> {
        // Before, to make room; and after, for a process that was killed meanwhile.
        files::remove_abandoned(&self.path);
        Partial::create(&self.path).map_err(|error| self.failure(error))
    }

    /// Replaces the file, durably. `supersedes` tells whether the new data has grown out of the old.
    pub(in crate::state) async fn finish(
        &self,
        partial: Partial,
        summary: &Summary,
        supersedes: impl AsyncFnOnce(Data, Data) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        if let Some(old) = self.protected()? {
            let new = Data::from(summary);
            if !supersedes(new, old).await? {
                return Err(self.refusal(&difference(new, old)));
            }
            if summary.entities == 0 && self.has_entities() {
                return Err(self.refusal("it has entities, and the new backup has none"));
            }
        }
        let persisted = partial.persist(&self.path);
        persisted.map_err(|error| self.failure(error))?;
        files::remove_abandoned(&self.path);
        Ok(())
    }
}

fn difference(new: Data, old: Data) -> String {
    let time = format_time(old.taken_ms);
    match (new.source, old.source) {
        (_, None) => format!(
            "its backup of {time} does not name its cluster. Releases before 0.2.0 have written such files, so this is needed once after an upgrade"
        ),
        (Some(own), Some(other)) if own.is_same_cluster(other) => match new.taken_ms < old.taken_ms
        {
            true => format!("it has a later backup, of {time}"),
            false => format!("its backup of {time} is of another store than this cluster now uses"),
        },
        (_, Some(other)) => format!(
            "its backup of {time} is of another cluster, with the id {}. After a loss or a recovery, it may have changes that exist nowhere else",
            other.cluster
        ),
    }
}
