//! What an entity's owner does for a pass (rule X3), and for a mark (rule X4).

use bytes::Bytes;
use funk::OwnedShard;
use futures_util::future::try_join_all;

use super::Indexes;
use crate::engine::{Abort, Access, Reset};
use crate::format::index::{Derived, IndexId, STALE};
use crate::format::keys::prefixed;
use crate::format::record::{Content, RecordKey};
use crate::shell::node::counters::Count;
use crate::shell::records::locking::Held;
use crate::shell::records::reads::Layers;
use crate::shell::registry::Background;
use crate::shell::transaction::{Commit, Transaction};
use crate::store::Scan;
use crate::types::error::{Error, ErrorKind};
use crate::wire::index::Visited;

const RECORDS_PER_PAGE: usize = 256;
/// So many of the largest records fit in memory easily.
const RECORDS_IN_FLIGHT: usize = 64;

/// How an entity was made to conform to the catalog.
enum Refreshed {
    Done,
    /// Its terms could not be derived, for this reason, so it has a mark.
    Marked(Error),
}

impl Indexes {
    pub(super) async fn visit_page(
        &self,
        owned: OwnedShard,
        id: &IndexId,
        revision: u64,
        from: Bytes,
    ) -> Result<Visited, Error> {
        let claimed = self.records.await_claim(owned).await?;
        self.follow_catalog(&claimed, revision).await?;
        // From here on every change conforms by itself, and the scan finds all earlier ones.
        self.sync_accepted(&claimed).await?;
        let all = prefixed(RecordKey::checked(&id.kind, b"")?.0);
        let mut scan =
            Scan::new(owned.shard, all.start.max(from)..all.end, RECORDS_PER_PAGE).keys_only();
        if scan.range.is_empty() {
            return Ok(Visited::default());
        }
        let records = self
            .records
            .read_step(owned, &mut scan, Layers::default())
            .await?;
        let version = claimed.step(|shard, _| shard.catalog().version(&id.kind, &id.name));
        for chunk in records.chunks(RECORDS_IN_FLIGHT) {
            if version.is_some() && self.gateway.store.is_full() {
                return Err(Error::full());
            }
            let mut visits = Vec::new();
            for (key, _) in chunk {
                visits.push(self.visit(owned, id, RecordKey(key.clone())));
            }
            try_join_all(visits).await?;
        }
        self.sync_accepted(&claimed).await?;
        let count = records.len() as u64;
        self.node.counters().add(Count::IndexVisit, count);
        Ok(Visited {
            records: count,
            next: (!scan.range.is_empty()).then_some(scan.range.start),
        })
    }

    /// Makes the shard follow this revision of the catalog, or a later one.
    async fn follow_catalog(&self, claimed: &Held, revision: u64) -> Result<(), Error> {
        let is_known = || claimed.step(|shard, _| shard.catalog().revision >= revision);
        // A copy of the log has the revision nearly always, without a barrier for each shard.
        for needs_barrier in [false, true] {
            if is_known() {
                break;
            }
            if needs_barrier {
                self.records.barrier().await?;
            }
            self.declarations.read_catalog(claimed).await?;
        }
        is_known()
            .then_some(())
            .ok_or_else(|| self.custody.unavailable())
    }

    /// Waits until all that the shard has accepted is durable. Fails if it was reset since the hold began.
    async fn sync_accepted(&self, held: &Held) -> Result<(), Error> {
        let woken = held.step(|shard, hold| {
            Ok::<_, Reset>(shard.sync_accepted(hold)?.map(|ticket| shard.wait(ticket)))
        });
        let is_durable = match woken {
            Ok(Some(woken)) => woken.await == Ok(Ok(())),
            Ok(None) => true,
            Err(_) => false,
        };
        is_durable
            .then_some(())
            .ok_or_else(|| self.custody.unavailable())
    }

    async fn visit(&self, owned: OwnedShard, id: &IndexId, entity: RecordKey) -> Result<(), Error> {
        let _permit = self.visits.acquire().await;
        loop {
            let held = self.records.hold(owned, &entity, Access::Read).await?;
            self.custody.check_not_suspended()?;
            match held.step(|shard, hold| shard.visit(hold, id)) {
                Ok(false) => return Ok(()),
                Ok(true) => break,
                Err(_) => {}
            }
        }
        let held = self.lock_with_room(owned, &entity).await?;
        // A drop must not add the terms of other indexes, which a full store would reject.
        let is_build = held.step(|shard, _| shard.catalog().version(&id.kind, &id.name).is_some());
        // An entity whose terms cannot be derived gets a mark, and does not hold up the pass.
        self.refresh(Transaction::under(owned, held), is_build)
            .await
            .map(drop)
    }

    /// Locks an entity once its shard has room for a change that no client waits for.
    async fn lock_with_room(&self, owned: OwnedShard, entity: &RecordKey) -> Result<Held, Error> {
        loop {
            let held = self.records.hold(owned, entity, Access::Lock).await?;
            if held.step(|shard, _| shard.has_spare_room()) {
                return Ok(held);
            }
            drop(held);
            self.sync_accepted(&self.records.await_claim(owned).await?)
                .await?;
        }
    }

    /// Writes an entity so that it conforms, and `derives` the terms that this program can.
    async fn refresh(
        &self,
        mut transaction: Transaction,
        derives: bool,
    ) -> Result<Refreshed, Error> {
        // A visit can be repeated, so an unknown outcome needs no error of its own.
        let failed = |abort| match abort {
            Abort::Rejected(error) => error,
            Abort::Reset(_) => self.custody.unavailable(),
        };
        transaction.load(&self.records, None).map_err(failed)?;
        let held = &transaction.held;
        let entity = &held.hold.key;
        let mut content = transaction.draft().content.clone();
        let kind = entity.as_entity().unwrap_or_default().0;
        let catalog = held.step(|shard, _| shard.catalog().clone());
        let derived = match derives {
            true => self.kinds.derive(entity, &content, true),
            false => Ok(Derived::new()),
        };
        let derived = derived.and_then(|derived| {
            // The state stays, so the terms of other versions and indexes do too.
            for (name, own) in derived {
                if catalog.version(kind, name) == Some(own.version) {
                    content.edit_head(|head| head.indexes.insert(name.to_owned(), own));
                }
            }
            let checked = content.check_limits();
            checked.map_err(|error| error.map_message(|text| format!("{entity}: {text}")))
        });
        if derived.is_ok() {
            transaction.draft_mut().content = content;
        }
        let committed = transaction.try_commit(&self.records, Commit::verbatim());
        committed.await.map_err(failed)?;
        Ok(derived.map_or_else(Refreshed::Marked, |()| Refreshed::Done))
    }

    /// Has the program derive an entity's terms again. They are written only if they differ.
    pub(super) async fn derive_again(
        &self,
        owned: OwnedShard,
        entity: &RecordKey,
    ) -> Result<(), Error> {
        self.custody.check_not_suspended()?;
        let content = self.records.snapshot(owned, entity).await?;
        let derived = self.kinds.derive(entity, &content, true)?;
        let stored = &content.head().indexes;
        if derived
            .iter()
            .any(|(name, own)| stored.get(*name) != Some(own))
        {
            let held = self.lock_with_room(owned, entity).await?;
            self.refresh(Transaction::under(owned, held), true).await?;
        }
        match content.state {
            Some(_) => self.ask_for_terms(owned, entity).await,
            None => Ok(()),
        }
    }

    /// Posts an entity to the proxy's program, if there is one.
    async fn ask_for_terms(&self, owned: OwnedShard, entity: &RecordKey) -> Result<(), Error> {
        let Some(ask) = &self.kinds.ask_for_terms else {
            return Ok(());
        };
        let _permit = self.posts.acquire().await;
        let _paced = self.kinds.pace(Background::Timer).await;
        let asked = ask(self.shell.clone(), owned, entity.clone()).await;
        asked.map_err(|reason| Error::new(ErrorKind::Unavailable, format!("{entity}: {reason}")))
    }

    /// Succeeds if the entity's mark is gone afterwards.
    pub(super) async fn derive_marked(
        &self,
        owned: OwnedShard,
        id: &IndexId,
        key: &[u8],
    ) -> Result<(), Error> {
        id.check()?;
        let entity = RecordKey::entity(&id.kind, key)?;
        let failed = |_| self.custody.unavailable();
        if self.node.cluster()?.shard_of(key) != Some(owned.shard) {
            return Err(Error::invalid("the key is not in this shard"));
        }
        let held = self.lock_with_room(owned, &entity).await?;
        held.read(&self.records)
            .map_err(|abort| self.records.error_of(abort))?;
        self.custody.check_not_suspended()?;
        if !held
            .step(|shard, hold| shard.confirm_mark(hold, id))
            .map_err(failed)?
        {
            return self.sync_accepted(&held).await;
        }
        let version = held.step(|shard, _| shard.catalog().version(&id.kind, &id.name));
        if let Refreshed::Marked(error) =
            self.refresh(Transaction::under(owned, held), true).await?
        {
            return Err(error);
        }
        let is_marked = |content: Content| {
            let own = content.head().indexes.get(&id.name);
            own.is_some_and(|own| own.version == STALE)
        };
        if self.kinds.is_proxy && is_marked(self.records.snapshot(owned, &entity).await?) {
            self.ask_for_terms(owned, &entity).await?;
        }
        if is_marked(self.records.snapshot(owned, &entity).await?) {
            self.revert_if_unused(id, version.unwrap_or(0)).await;
            let message = format!(
                "the program on {} does not derive this version of {id}; complete its rollout, or remove the index with `funk state drop-index KIND NAME`",
                self.node.name()
            );
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        Ok(())
    }
}
