//! Where a cluster's data has come from, and what follows for backups and restores: rules A11 to A13 of `docs/internals/archive.md`.

use funk::ids::ClusterId;
use serde::{Deserialize, Serialize};

use super::encode;
use crate::mutants::{Mutant, mutated};

/// How many restores of the whole cluster a store remembers, and how many of some entities.
const MAX_RESTORES: usize = 16;

/// A cluster with its store. Stored by position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Source {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The fingerprint of the store, if it has one.
    pub(crate) store: Option<u64>,
}

impl Source {
    /// Nodes without data directories get a new id whenever all have stopped, but they keep their database.
    pub fn is_same_cluster(self, other: Self) -> bool {
        self.cluster == other.cluster || self.is_same_store(other)
    }

    fn is_same_store(self, other: Self) -> bool {
        self.store == other.store && (self.store.is_some() || self.cluster == other.cluster)
    }
}

/// Names the content of a backup, or of an archive at one time. Stored by position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Data {
    /// `None` if the release that has written it did not record that.
    pub source: Option<Source>,
    /// In milliseconds since 1970.
    pub taken_ms: u64,
}

/// What an operator has asked of a restore. Stored by position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Request {
    /// A digest of the arguments that name the data.
    arguments: u64,
    /// A digest of those that select some entities. `None`: the whole cluster.
    selection: Option<u64>,
    /// The id of the restore that this one repeats on purpose.
    pub again: Option<u64>,
}

fn digest(value: &impl Serialize) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&encode(value))
}

impl Request {
    /// Stores keep digests of the arguments, so their encoding must not change between releases.
    pub fn new(
        arguments: &impl Serialize,
        selection: Option<&impl Serialize>,
        again: Option<u64>,
    ) -> Self {
        Self {
            arguments: digest(arguments),
            selection: selection.map(digest),
            again,
        }
    }
}

/// A restore that is complete. Stored by position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Restore {
    /// Random.
    pub id: u64,
    /// In milliseconds since 1970.
    pub finished_ms: u64,
    /// What was asked.
    pub request: Request,
    /// What was restored.
    pub data: Data,
    /// The cluster that has received it.
    pub(crate) target: Source,
    /// Whether the data was another cluster's, which this one has not taken over.
    pub is_copy: bool,
    /// How many of the keys that it names could not be restored.
    pub missed_keys: u64,
}

impl Restore {
    fn is_whole(&self) -> bool {
        self.request.selection.is_none()
    }

    /// Adds it to a store's list. Restores of some entities do not displace those of the whole cluster.
    pub(crate) fn add_to(self, restores: &mut Vec<Self>) {
        let is_alike = |other: &Self| other.is_whole() == self.is_whole();
        if restores.iter().filter(|other| is_alike(other)).count() >= MAX_RESTORES
            && let Some(oldest) = restores.iter().position(is_alike)
        {
            restores.remove(oldest);
        }
        restores.push(self);
    }
}

/// What a cluster does with its store. Encoded by position: append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Service {
    /// It accepts changes.
    Running,
    /// It can only be read.
    Suspended,
    /// It is being restored, or it is not the cluster's store.
    Closed,
}

/// A cluster, and the restores that its store has had.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Lineage {
    /// The cluster itself.
    pub(crate) source: Source,
    /// What it does now.
    pub service: Service,
    /// Oldest first.
    pub(crate) restores: Vec<Restore>,
}

impl Lineage {
    /// Rule A13: the newest restore that a request would repeat. Without `data`, only the arguments count.
    pub fn repeated_by(&self, request: &Request, data: Option<Data>) -> Option<&Restore> {
        let has_same_arguments = |earlier: &Restore| {
            earlier.request.arguments == request.arguments
                && !mutated(Mutant::RepeatKnownOnlyByData)
        };
        self.restores.iter().rfind(|earlier| {
            earlier.request.selection == request.selection
                && (has_same_arguments(earlier) || Some(earlier.data) == data)
        })
    }

    /// Whether no restore of the whole cluster has followed this one.
    pub fn is_newest(&self, restore: &Restore) -> bool {
        self.restores.iter().rfind(|one| one.is_whole()) == Some(restore)
    }

    /// The data that this cluster has restored as its own, since it last became a copy.
    fn inherited(&self) -> impl Iterator<Item = Data> {
        let whole = self.restores.iter().rev().filter(|one| one.is_whole());
        whole
            .take_while(|one| !one.is_copy && one.target.is_same_store(self.source))
            .map(|one| one.data)
    }

    /// Rule A12: whether the data is of this cluster, or of one that it has taken over.
    pub fn owns(&self, data: Data) -> bool {
        let mut own = self
            .inherited()
            .filter_map(|inherited| inherited.source)
            .chain([self.source]);
        self.inherited().any(|inherited| inherited == data)
            || own.any(|own| data.source.is_some_and(|other| own.is_same_cluster(other)))
    }

    /// Rule A11: whether what the cluster has now has grown out of a backup's data.
    pub fn continues(&self, backup: Data) -> bool {
        let Some(source) = backup.source else {
            return self.inherited().any(|inherited| inherited == backup);
        };
        let includes_backup = |inherited: Data| {
            inherited
                .source
                .is_some_and(|own| own.is_same_cluster(source))
                && (backup.taken_ms <= inherited.taken_ms || source.is_same_cluster(self.source))
        };
        source.is_same_store(self.source)
            || self.inherited().any(includes_backup)
            || mutated(Mutant::BackupReplacesAny)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::custody;

    fn source(cluster: u128, store: Option<u64>) -> Source {
        let cluster = ClusterId(cluster);
        Source { cluster, store }
    }

    fn data(source: Source, taken_ms: u64) -> Data {
        let source = Some(source);
        Data { source, taken_ms }
    }

    fn restore(data: Data, target: Source) -> Restore {
        Restore {
            id: 1,
            finished_ms: 2,
            request: Request {
                arguments: 3,
                selection: None,
                again: Some(4),
            },
            data,
            target,
            is_copy: false,
            missed_keys: 10,
        }
    }

    fn lineage(source: Source, restores: &[Restore]) -> Lineage {
        Lineage {
            source,
            service: Service::Running,
            restores: restores.to_vec(),
        }
    }

    #[test]
    fn golden_bytes() {
        let restores = vec![restore(data(source(5, Some(6)), 7), source(8, None))];
        let golden = [1, 1, 1, 2, 3, 0, 1, 4, 1, 5, 1, 6, 7, 8, 0, 0, 10];
        assert_eq!(custody::encode(&restores), golden[..]);
    }

    #[test]
    fn a11_only_a_restore_carries_a_backup_over_to_another_store_or_cluster() {
        let (log, database) = (source(1, None), source(1, Some(7)));
        let backup = data(log, 20);
        assert!(lineage(log, &[]).continues(backup));
        assert!(!lineage(database, &[]).continues(backup));
        assert!(lineage(database, &[restore(data(log, 10), database)]).continues(backup));
        assert!(lineage(source(2, Some(7)), &[]).continues(data(database, 20)));

        let (heir, recovered) = (source(2, None), source(3, None));
        let after = |taken_ms| [restore(data(log, taken_ms), heir)];
        assert!(lineage(heir, &after(20)).continues(backup));
        assert!(!lineage(heir, &after(19)).continues(backup));
        assert!(lineage(heir, &after(19)).owns(backup));
        // A copy of a store has its list too.
        assert!(!lineage(recovered, &after(20)).continues(backup));
        assert!(!lineage(recovered, &after(20)).owns(backup));
    }

    #[test]
    fn a13_restores_of_some_entities_do_not_displace_that_of_the_cluster() {
        let whole = restore(data(source(1, None), 7), source(1, None));
        let (mut restores, mut partial) = (vec![whole], whole);
        for selection in 0..100 {
            partial.request.selection = Some(selection);
            partial.add_to(&mut restores);
        }
        assert_eq!(restores.len(), 1 + MAX_RESTORES);
        assert_eq!((restores[0], restores[MAX_RESTORES]), (whole, partial));
    }
}
