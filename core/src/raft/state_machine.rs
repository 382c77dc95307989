//! Raft's state machine. Applies shard map entries to [`Replicated`], and queues the others for the application.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::{mpsc, oneshot};

use super::RaftConfig;
use super::application::{AppEntry, Application};
use super::checkpoints::Checkpoints;
use super::combined_state::CombinedSnapshot;
use super::compaction::{Receivers, is_snapshot_due};
use super::log_store::{SavedSnapshot, Stores};
use super::snapshot::{
    ApplicationPart, Head, SNAPSHOT_CHUNK_BYTES, Snapshot, SnapshotData, Unsaved, decode,
    unreadable,
};
use super::types::{
    Entry, LogEntry, LogId, Response, SnapshotMeta, StoredMembership, TypeConfig, index_of, term_of,
};
use crate::engine::Input;
use crate::engine::log::entry::LogMessage;
use crate::engine::log::state::{Change, Replicated};
use crate::runtime::Environment;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{Instance, LogIndex};
use crate::types::versions::VersionRange;

/// The state machine that openraft drives.
pub(crate) struct StateMachine {
    me: Instance,
    last_applied: Option<LogId>,
    membership: StoredMembership,
    replicated: Replicated,
    application: Application,
    stores: Stores,
    inputs: mpsc::UnboundedSender<Input>,
    /// The protocol versions whose entries this node can apply.
    versions: VersionRange,
    /// Until this is set, applying waits for the application, so that a node does not start with a state that it cannot restore.
    has_started: Arc<AtomicBool>,
    receivers: Receivers,
    /// Size limit of the application's snapshot.
    max_state_bytes: usize,
    /// `None` without an extension.
    pub(super) checkpoints: Option<Checkpoints>,
}

impl StateMachine {
    pub(super) fn new(
        config: &RaftConfig,
        application: Application,
        stores: Stores,
        inputs: mpsc::UnboundedSender<Input>,
        receivers: Receivers,
    ) -> Self {
        Self {
            me: config.instance.clone(),
            last_applied: None,
            membership: StoredMembership::default(),
            replicated: Replicated::default(),
            application,
            stores,
            inputs,
            versions: config.settings.versions,
            has_started: Arc::default(),
            receivers,
            max_state_bytes: config.bounds.state,
            checkpoints: None,
        }
    }

    /// The flag that the caller sets once raft has started.
    pub(super) fn has_started(&self) -> Arc<AtomicBool> {
        self.has_started.clone()
    }

    /// Applies the protocol's entries, and collects the application's in `due`.
    async fn apply_all<S>(&mut self, mut entries: S, due: &mut Vec<AppEntry>) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let id = entry.log_id;
            match entry.payload {
                EntryPayload::Blank => respond(responder, Response::None),
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(id), membership);
                    respond(responder, Response::None);
                }
                EntryPayload::Normal(entry) => self.apply_normal(&id, &entry, responder, due)?,
            }
            self.last_applied = Some(id);
        }
        Ok(())
    }

    /// Applies an entry to the maps. An application entry is collected only if it passes their epoch check.
    fn apply_normal(
        &mut self,
        id: &LogId,
        entry: &Entry,
        responder: Option<ApplyResponder<TypeConfig>>,
        due: &mut Vec<AppEntry>,
    ) -> io::Result<()> {
        let message = entry.message(self.versions).map_err(|error| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("entry {} of the log cannot be applied: {error}", id.index),
            )
        })?;
        let (index, term) = (index_of(id), term_of(id));
        match (self.replicated.apply(index, term, &message), message) {
            (
                Change::App(Ok(())),
                LogMessage::App {
                    shard,
                    epoch,
                    bytes,
                },
            ) => due.push(AppEntry {
                index,
                shard,
                epoch,
                bytes,
                responder,
            }),
            (Change::App(passed), _) => {
                let rejected = passed.err().map(Response::Rejected);
                respond(responder, rejected.unwrap_or(Response::None));
            }
            (change, _) => {
                if matches!(change, Change::Committed { .. }) {
                    self.application.apply(std::mem::take(due), index.0);
                    self.mark(index);
                }
                // Fails only if the driver has exited, which means that the node is stopping.
                let _ = self.inputs.send(Input::Applied {
                    index,
                    term,
                    change,
                });
                respond(responder, Response::None);
            }
        }
        Ok(())
    }

    /// Call before sending the engine the maps as of `index` (rule S8).
    fn mark(&mut self, index: LogIndex) {
        let member = self.replicated.committed.member(&self.me.node);
        let is_owner = member.is_some_and(|member| member.instance == self.me);
        self.application.mark(index, is_owner);
    }

    async fn wait_if_starting(&mut self) -> io::Result<()> {
        match self.has_started.load(Ordering::Relaxed) {
            true => Ok(()),
            false => self.application.wait_idle().await,
        }
    }
}

fn respond(responder: Option<ApplyResponder<TypeConfig>>, response: Response) {
    if let Some(responder) = responder {
        responder.send(response);
    }
}

/// Replays entries on top of a snapshot, without raft and without the application.
pub(super) fn fold(
    snapshot: Option<&Bytes>,
    entries: impl Iterator<Item = LogEntry>,
) -> io::Result<(Replicated, ApplicationPart)> {
    let (mut replicated, mut application) = Default::default();
    if let Some(snapshot) = snapshot {
        let (head, part) = decode(snapshot, VersionRange::SPOKEN)?;
        replicated = Replicated::decode(&head.replicated).map_err(unreadable)?;
        application = part;
    }
    for entry in entries {
        let EntryPayload::Normal(message) = &entry.payload else {
            continue;
        };
        let message = message
            .message(VersionRange::SPOKEN)
            .map_err(io::Error::other)?;
        let (index, term) = (index_of(&entry.log_id), term_of(&entry.log_id));
        let change = replicated.apply(index, term, &message);
        if let (
            Change::App(Ok(())),
            LogMessage::App {
                shard,
                epoch,
                bytes,
            },
        ) = (change, message)
        {
            application.entries.push(AppEntry {
                index,
                shard,
                epoch,
                bytes,
                responder: None,
            });
        }
    }
    Ok((replicated, application))
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.last_applied, self.membership.clone()))
    }

    /// Returns before the application has applied its entries. Openraft sends no heartbeats while it waits here.
    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut due = Vec::new();
        let applied = self.apply_all(entries, &mut due).await;
        // If an entry fails, those before it are still applied.
        let end = self.last_applied.map_or(0, |last| last.index + 1);
        self.application.apply(due, end);
        applied?;
        self.wait_if_starting().await
    }

    /// Openraft calls this at a fixed interval of entries, also after `None`.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        match force || is_snapshot_due(&self.stores) {
            true => Some(self.get_snapshot_builder().await),
            false => None,
        }
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let membership = match mutated(Mutant::SnapshotWithoutMembership) {
            true => StoredMembership::default(),
            false => self.membership.clone(),
        };
        let end = LogIndex(self.last_applied.map_or(0, |last| last.index + 1));
        Builder {
            meta: SnapshotMeta {
                last_log_id: self.last_applied,
                last_membership: membership.clone(),
            },
            head: Head {
                cluster: self.stores.origin().map(|origin| origin.cluster),
                membership,
                replicated: self.replicated.encode(),
            },
            version: self.replicated.version,
            application: Some(self.application.begin_snapshot(end)),
            max_state_bytes: self.max_state_bytes,
            stores: self.stores.clone(),
            checkpoints: self.checkpoints.clone(),
            replaces: false,
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let (data, versions) = (snapshot.clone(), self.versions);
        let read = move || decode(&data.whole()?, versions);
        let read = Environment::current().blocking(read).await;
        let (head, application) = read.unwrap_or_else(|| Err(unreadable("its reader panicked")))?;
        let own = self.stores.origin().map(|origin| origin.cluster);
        if own.is_some() && head.cluster.is_some() && own != head.cluster {
            return Err(unreadable("it belongs to another cluster"));
        }
        let replicated = Replicated::decode(&head.replicated).map_err(unreadable)?;
        let last = meta.last_log_id.as_ref().map_or(LogIndex(0), index_of);
        if replicated.latest() > last {
            return Err(unreadable(
                "it holds a map that is newer than its last entry",
            ));
        }
        let kept = SavedSnapshot {
            meta: meta.clone(),
            data: snapshot,
        };
        self.stores.save_snapshot(kept).await?;
        self.replicated = replicated.clone();
        self.membership = meta.last_membership.clone();
        self.last_applied = meta.last_log_id;
        let end = meta.last_log_id.map_or(0, |last| last.index + 1);
        let is_unfinished = application.is_unfinished();
        let due = application.entries;
        let restored = due.first().map_or(end, |first| first.index.0);
        self.application.restore(application.written, restored);
        if !due.is_empty() {
            self.application.apply(due, end);
        }
        self.wait_if_starting().await?;
        if is_unfinished {
            // Other members may need this snapshot, so it is finished at once.
            let mut builder = self.get_snapshot_builder().await;
            builder.replaces = true;
            builder.build_snapshot().await?;
        }
        self.mark(last);
        let _ = self.inputs.send(Input::Installed(replicated));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let snapshot = self.receivers.snapshot(self.stores.purged());
        let snapshot = snapshot.or_else(|| self.stores.snapshot());
        Ok(snapshot.map(SavedSnapshot::into))
    }
}

impl From<SavedSnapshot> for Snapshot {
    fn from(kept: SavedSnapshot) -> Self {
        Self {
            meta: kept.meta,
            snapshot: kept.data,
        }
    }
}

/// Writes a snapshot of the state as it was when the builder was created.
pub(crate) struct Builder {
    meta: SnapshotMeta,
    head: Head,
    /// The cluster's protocol version.
    version: u8,
    /// Resolves once the application has applied all entries that the snapshot covers.
    application: Option<oneshot::Receiver<CombinedSnapshot>>,
    /// Size limit of the application's part.
    max_state_bytes: usize,
    stores: Stores,
    checkpoints: Option<Checkpoints>,
    /// Whether it replaces a snapshot that ends with the same entry.
    replaces: bool,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let gone = || io::Error::other("the application's state is no longer available");
        let begun = self.application.take().ok_or_else(gone)?;
        let begun = begun.await.map_err(|_| gone())?;
        // Rule D1.
        if let Some(checkpoints) = &self.checkpoints
            && !mutated(Mutant::SnapshotBeforeCheckpoint)
        {
            checkpoints.write(false).await?;
        }
        let most = self.max_state_bytes;
        let write = move || begun.measure(SNAPSHOT_CHUNK_BYTES, most);
        let written = Environment::current().blocking(write).await;
        let written = written.unwrap_or_else(|| Err(io::Error::other("its writer panicked")));
        let (bytes, application) = match written {
            Ok(measured) => measured,
            Err(error) => return Ok(self.keep_previous(&error)),
        };
        if bytes > most / 4 * 3 {
            tracing::warn!(
                bytes,
                most,
                "the application's state is almost too large for a snapshot: make it smaller, or split it"
            );
        }
        let unsaved = Unsaved::new(&self.head, self.version, bytes, application)?;
        self.stores
            .store_snapshot(self.meta.clone(), unsaved, self.replaces)
            .await?;
        // If a newer one was installed meanwhile, this one's bytes were never written. Openraft uses only the metadata.
        let saved = self
            .stores
            .snapshot()
            .filter(|saved| saved.meta == self.meta);
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot: saved.map_or_else(|| Bytes::new().into(), |saved| saved.data),
        })
    }
}

impl Builder {
    /// Returns the previous snapshot instead of an error, which would stop raft on this node and, for the same reason, on all
    /// others. The previous snapshot and the log since then are complete. Openraft requests another one after the usual interval.
    fn keep_previous(&self, error: &io::Error) -> Snapshot {
        tracing::error!(
            %error,
            most = self.max_state_bytes,
            "no snapshot of the application's state could be taken, so the log since the previous one is kept. If the state is \
             too large, make it smaller: proposals are rejected once the log is full"
        );
        let empty = || Snapshot {
            meta: SnapshotMeta::default(),
            snapshot: Bytes::new().into(),
        };
        self.stores.snapshot().map_or_else(empty, Snapshot::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::map::encoding::encode_assignment;
    use crate::engine::map::placement::{Candidate, place};
    use crate::raft::Failure;
    use crate::raft::application::SharedState;
    use crate::types::ids::{BootId, NodeId, Term};
    use crate::types::shard_map::ShardMap;
    use crate::types::versions::FIRST;

    impl StateMachine {
        /// One that no raft drives.
        pub(in crate::raft) fn alone(
            state: SharedState,
            stores: Stores,
            inputs: mpsc::UnboundedSender<Input>,
        ) -> Self {
            let config = RaftConfig {
                instance: Instance {
                    node: NodeId::new("n1").unwrap(),
                    boot: BootId(1),
                },
                store: crate::types::ids::StoreId(1),
                settings: crate::types::settings::Settings {
                    snapshot_every: 1_000,
                    ..Default::default()
                },
                bounds: Default::default(),
                discovery_timeout: Default::default(),
            };
            let application =
                Application::new(state, Arc::default(), inputs.clone(), Failure::default());
            Self::new(
                &config,
                application.unwrap(),
                stores,
                inputs,
                Receivers::default(),
            )
        }
    }

    /// A map that was proposed in entry 3.
    fn proposed() -> Replicated {
        let instance = Instance {
            node: NodeId::new("a").unwrap(),
            boot: BootId(1),
        };
        let nodes = [Candidate {
            instance,
            capacity: 1,
        }];
        let assignment = place(&ShardMap::empty(), 4, &nodes, &Default::default());
        let mut replicated = Replicated::default();
        let message = LogMessage::ProposedShardMap {
            base: LogIndex(0),
            assignment: encode_assignment(&assignment, None),
            reason: String::new(),
        };
        replicated.apply(LogIndex(3), Term(1), &message);
        replicated
    }

    /// The entries that follow would be older than the map that they are applied to.
    #[tokio::test]
    async fn a_snapshot_with_a_map_that_is_newer_than_its_entries_is_refused() {
        let head = Head {
            cluster: None,
            membership: StoredMembership::default(),
            replicated: proposed().encode(),
        };
        let snapshot = SnapshotData::new(&head, FIRST, Vec::new()).unwrap();
        for (last, fits) in [(2, false), (3, true)] {
            let (inputs, mut told) = mpsc::unbounded_channel();
            let state = SharedState::new(None, None).unwrap();
            let mut machine = StateMachine::alone(state, Stores::in_memory(), inputs);
            let meta = SnapshotMeta {
                last_log_id: Some(openraft::LogId {
                    leader_id: openraft::vote::leader_id_std::CommittedLeaderId::new(1),
                    index: last,
                }),
                ..SnapshotMeta::default()
            };
            let installed = machine.install_snapshot(&meta, snapshot.clone()).await;
            assert_eq!(installed.is_ok(), fits, "{installed:?}");
            assert_eq!(matches!(told.try_recv(), Ok(Input::Installed(_))), fits);
        }
    }
}
