//! Where a node keeps its log.

mod copy;
pub mod inspect;
pub mod recover;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::raft::Stores;
use crate::raft::durable::{self, Opened, Owner};
use crate::runtime::Environment;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{BootId, ClusterId, ClusterName, LogIndex, NodeId, StoreId, Term};
use crate::wal;
pub use crate::wal::Durability;
pub use crate::wal::StorageError;
use crate::wal::disk::Disk;
use crate::wal::files::{Files, Lock};
pub(crate) use crate::wal::private;
use crate::wal::sim_disk::SimDisk;

/// Where a node keeps its log: in memory or in a directory. Cheap to clone.
///
/// Clones are the same store, so a test can stop a node and start it again with what it had. A store belongs to one
/// node of one cluster, and to one incarnation of it at a time.
#[derive(Clone)]
pub struct Storage {
    medium: Medium,
    slot: Arc<Mutex<Option<Open>>>,
}

#[derive(Clone)]
enum Medium {
    Memory,
    Files(Location),
}

/// Where the files are stored.
#[derive(Clone)]
enum Location {
    Dir(PathBuf),
    Simulated(SimDisk),
}

impl Location {
    fn open(&self) -> Result<Arc<dyn Files>, StorageError> {
        Ok(match self {
            Self::Simulated(disk) => Arc::new(disk.clone()),
            Self::Dir(dir) => {
                let disk = Disk::create(dir);
                Arc::new(disk.map_err(StorageError::io("open the data directory", dir))?)
            }
        })
    }
}

/// The store as a node uses it.
struct Open {
    id: StoreId,
    stores: Stores,
    /// Keeps other processes out of the directory.
    lock: Option<Box<dyn Lock>>,
}

impl fmt::Debug for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.medium {
            Medium::Memory => f.write_str("Storage::memory()"),
            Medium::Files(Location::Dir(dir)) => write!(f, "Storage::dir({dir:?})"),
            Medium::Files(Location::Simulated(_)) => f.write_str("Storage::simulated(..)"),
        }
    }
}

impl Storage {
    fn on(medium: Medium) -> Self {
        Self {
            medium,
            slot: Arc::default(),
        }
    }

    /// Keeps the log in memory, so that it is lost with the process, or with the last clone of this.
    ///
    /// A node that comes back without its log is another raft member, which is admitted again (rule M0).
    pub fn memory() -> Self {
        Self::on(Medium::Memory)
    }

    /// Keeps the log in a directory, which is created if it does not exist. Each node needs one of its own.
    /// Only the process's user can read a new directory and new files.
    ///
    /// The node acknowledges an entry only once it is durable. A node that restarts with the same name and directory is the
    /// same raft member.
    ///
    /// The directory is locked while the node runs, and checked when it starts: if it is corrupt, in use or another
    /// node's, the start fails with [`StartError::Storage`](crate::StartError::Storage). It usually takes about
    /// 100 MiB plus twice the size of the application's snapshot, and more while a member lags; see `docs/operating/store.md`.
    pub fn dir(path: impl AsRef<Path>) -> Self {
        Self::on(Medium::Files(Location::Dir(path.as_ref().to_owned())))
    }

    /// The storage for a non-member, which has no log and must not touch a directory.
    pub(crate) fn or_memory(self) -> Self {
        match self.medium {
            Medium::Memory => self,
            Medium::Files(_) => Self::memory(),
        }
    }

    /// Keeps the log on a simulated disk, for tests with crashes and disk faults.
    pub fn simulated(disk: SimDisk) -> Self {
        Self::on(Medium::Files(Location::Simulated(disk)))
    }

    /// The entries that were appended since the last call of this, by index and term. For simulators, which compare the
    /// logs of different nodes (invariant I6).
    #[doc(alias = "take_appended")]
    pub fn look(&self) -> Vec<(LogIndex, Term)> {
        let slot = self.slot();
        slot.as_ref()
            .map_or_else(Vec::new, |open| open.stores.take_new_entries())
    }

    /// Whether the log holds this entry, or held it before a snapshot took its place.
    pub fn holds(&self, index: LogIndex, term: Term) -> bool {
        let slot = self.slot();
        slot.as_ref()
            .is_some_and(|open| open.stores.holds(index, term))
    }

    /// Random id of the store, once it has been opened. Together with the node's name it identifies the raft member
    /// (rule M0).
    pub fn store_id(&self) -> Option<StoreId> {
        self.slot().as_ref().map(|open| open.id)
    }

    /// Id of the cluster that the log belongs to, or `None` if there is no log yet.
    pub fn cluster(&self) -> Option<ClusterId> {
        let slot = self.slot();
        slot.as_ref()?.stores.origin().map(|origin| origin.cluster)
    }

    /// The data directory, unless the log is in memory or on a simulated disk.
    pub(crate) fn path(&self) -> Option<&Path> {
        match &self.medium {
            Medium::Files(Location::Dir(dir)) => Some(dir),
            _ => None,
        }
    }

    pub(crate) fn has_files(&self) -> bool {
        matches!(self.medium, Medium::Files(_))
    }

    /// Whether nothing of the log would survive a loss of power now. The node would then come back as another raft
    /// member.
    pub fn is_volatile(&self) -> bool {
        self.slot()
            .as_ref()
            .is_none_or(|open| open.stores.is_volatile())
    }

    /// What would survive a loss of power now, and what was there when the store was opened. `None` if it is not open.
    pub fn durability(&self) -> Option<Durability> {
        let slot = self.slot();
        slot.as_ref().map(|open| open.stores.durability())
    }

    fn slot(&self) -> MutexGuard<'_, Option<Open>> {
        self.slot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens the store. Until it has a log, it gets a new random id each time, which voids the promises that an earlier
    /// incarnation made under the old id (rule B2).
    pub(crate) async fn open(
        &self,
        environment: &Environment,
        cluster: &ClusterName,
        node: &NodeId,
    ) -> Opened {
        if let Medium::Files(Location::Dir(dir)) = self.medium.clone() {
            let is_exposed = move || private::is_exposed(&dir).then_some(dir);
            if let Some(Some(dir)) = environment.blocking(is_exposed).await {
                tracing::warn!(%node, dir = %dir.display(), "all users of this machine can read the data directory; make it private with `chmod 700`");
            }
        }
        self.prepare(environment, cluster, node, durable::open)
            .await
    }

    /// The number of a new incarnation: the wall clock, or more if the directory records a later incarnation (rule M6). Creates
    /// no directory, because the start may still fail.
    pub(crate) async fn next_incarnation(&self, environment: &Environment) -> BootId {
        let clock = environment.wall_nanos();
        let location = match &self.medium {
            Medium::Memory => return BootId(clock),
            Medium::Files(location) => location.clone(),
        };
        let job = move || match location {
            Location::Simulated(disk) => wal::incarnation::next(&disk, clock),
            Location::Dir(dir) => {
                Disk::open(&dir).map_or(clock, |disk| wal::incarnation::next(&disk, clock))
            }
        };
        BootId(environment.blocking(job).await.unwrap_or(clock))
    }

    /// Records the incarnation that has opened the store.
    pub(crate) async fn record_incarnation(&self, environment: &Environment, boot: BootId) {
        let Medium::Files(location) = &self.medium else {
            return;
        };
        let location = location.clone();
        let job = move || {
            let files = location.open()?;
            let recorded = wal::incarnation::record(&*files, boot.0);
            recorded.map_err(StorageError::io("write", &files.path("")))
        };
        if let Some(Err(error)) = environment.blocking(job).await {
            // It only matters if the clock goes back, and a disk that fails is soon noticed by the log.
            tracing::warn!(%error, "the incarnation number could not be recorded in the data directory");
        }
    }

    /// Whether opening it creates nothing: it is in memory, or a node has used the directory.
    pub(crate) async fn exists(&self, environment: &Environment) -> bool {
        let Medium::Files(location) = self.medium.clone() else {
            return true;
        };
        let has_identity = |files: &dyn Files| files.open(wal::identity::IDENTITY_FILE).is_ok();
        let job = move || match location {
            Location::Simulated(disk) => has_identity(&disk),
            Location::Dir(dir) => Disk::open(&dir).is_ok_and(|disk| has_identity(&disk)),
        };
        environment.blocking(job).await.unwrap_or(false)
    }

    /// Records that a recovered cluster has replaced the one in this store (rule B4a).
    pub(crate) async fn record_successor(&self, environment: &Environment, successor: ClusterId) {
        let Medium::Files(location) = self.medium.clone() else {
            return;
        };
        let job = move || {
            let files = location.open()?;
            let written = wal::small_file::write_successor(&*files, successor);
            written.map_err(StorageError::io("write", &files.path("")))
        };
        if let Some(Err(error)) = environment.blocking(job).await {
            tracing::warn!(%error, "the data directory could not be marked as replaced; do not start a node on it again");
        }
    }

    /// Discards all data, and opens an empty store with a new id.
    pub(crate) async fn begin_anew(
        &self,
        environment: &Environment,
        cluster: &ClusterName,
        node: &NodeId,
    ) -> Opened {
        if let Medium::Memory = self.medium {
            *self.slot() = None;
        }
        self.prepare(environment, cluster, node, durable::reset)
            .await
    }

    async fn prepare(
        &self,
        environment: &Environment,
        cluster: &ClusterName,
        node: &NodeId,
        open: fn(&Arc<dyn Files>, &Owner, StoreId) -> Opened,
    ) -> Opened {
        let fresh = || match mutated(Mutant::StoreIdIgnored) {
            true => StoreId(1),
            false => StoreId(environment.next_seed()),
        };
        let Medium::Files(location) = &self.medium else {
            return Ok(self.in_memory(fresh));
        };
        let (storage, location, fresh) = (self.clone(), location.clone(), fresh());
        let owner = Owner {
            cluster: cluster.clone(),
            node: node.clone(),
        };
        let job = move || storage.open_files(&location, |files| open(files, &owner, fresh));
        let opened = environment.blocking(job).await;
        opened.unwrap_or_else(|| {
            Err(StorageError::Io {
                action: "open",
                path: PathBuf::new(),
                source: std::io::Error::other("opening the data directory panicked"),
            })
        })
    }

    fn in_memory(&self, fresh: impl FnOnce() -> StoreId) -> (StoreId, Stores) {
        let mut slot = self.slot();
        slot.take_if(|open| open.stores.origin().is_none());
        let open = slot.get_or_insert_with(|| Open {
            id: fresh(),
            stores: Stores::in_memory(),
            lock: None,
        });
        (open.id, open.stores.clone())
    }

    fn open_files(
        &self,
        location: &Location,
        open: impl FnOnce(&Arc<dyn Files>) -> Opened,
    ) -> Opened {
        let mut slot = self.slot();
        let files = location.open()?;
        // An incarnation that did not close its store must not write to it any more.
        let before = slot.take().and_then(|before| {
            before.stores.close();
            before.lock
        });
        let lock = match before {
            Some(lock) => lock,
            None => wal::lock(&*files)?,
        };
        let (id, stores) = open(&files)?;
        if let Some(own) = stores.established_cluster()
            && let Some(successor) = wal::small_file::read_successor(&*files)
            && successor.replaces(own)
        {
            stores.close();
            return Err(StorageError::Replaced {
                dir: files.path(""),
                by: successor,
            });
        }
        *slot = Some(Open {
            id,
            stores: stores.clone(),
            lock: Some(lock),
        });
        Ok((id, stores))
    }

    /// Flushes pending writes and unlocks the directory. A store in memory stays as it is.
    pub(crate) async fn close(&self, environment: &Environment) {
        if let Medium::Memory = self.medium {
            return;
        }
        let storage = self.clone();
        let job = move || {
            let open = storage.slot().take();
            if let Some(open) = open {
                open.stores.close();
                drop(open.lock);
            }
        };
        if environment.blocking(job).await.is_none() {
            tracing::error!("closing the data directory panicked");
        }
    }
}
