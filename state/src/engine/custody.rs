//! Whether a node may use the store that it finds: rules O1 to O3 of `docs/internals/entities.md`, and the records that they need.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use funk::NodeId;
use funk::ids::ClusterId;
use funk::time::Time;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::format::feed::control::Setting;
use crate::mutants::{Mutant, mutated};

/// How long a lease in the store lasts after its renewal.
const LEASE: Duration = Duration::from_secs(10);
/// When the lease of a node that has crashed is deleted.
const FORGET_LEASE_MS: u64 = 7 * 86_400_000;
/// Room above the store's fences for claims of the former cluster that are still in flight.
const EPOCH_MARGIN: u64 = 1 << 24;
/// A renewal that is so much later than a node's first look was not merely in flight when its cluster stopped.
const RENEWAL_MARGIN_MS: u64 = 1_000;
const FORMAT: u8 = 1;

pub(crate) const FOREIGN: &str = "this database belongs to another cluster; give this one its own database, or its own schema=NAME in the URL. Only if \
    it replaces the other for good, run `funk state use-store`. Nodes that lose their data directories at each stop need --state-owner (FUNK_STATE_OWNER)";

pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    postcard::to_extend(value, vec![FORMAT])
        .expect("plain data always encodes")
        .into()
}

/// Ignores trailing bytes, which later releases may add.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes.strip_prefix(&[FORMAT])?).ok()
}

/// What a cluster remembers in its register. Stored by position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum StoreId {
    Log,
    /// With the id of its control record.
    Database(u64),
    /// The program's own. Two of these cannot be told apart.
    Custom,
}

impl StoreId {
    /// Why a node with another store than this one serves no entities.
    pub(crate) fn mismatch(self, own: &str) -> String {
        let remembered = match self {
            Self::Log => "its log",
            Self::Database(_) => "a database",
            Self::Custom => "a custom store",
        };
        format!(
            "the cluster keeps its entities in {remembered}, but this node's store is {own}; correct the setting (--state) and restart. To change the \
             store, start all nodes with the new one, and run `funk state restore FILE` or `funk state use-store`"
        )
    }
}

/// Stored by position.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(crate) enum Mode {
    #[default]
    Active,
    /// With a random number, which the backups of this suspension carry.
    Suspended(u64),
    /// A restore has begun, and has changed nothing yet.
    Closing,
    /// A restore deletes the old rows.
    Clearing,
    /// A restore writes the new rows.
    Loading,
}

impl Mode {
    pub(crate) fn is_restoring(self) -> bool {
        matches!(self, Self::Closing | Self::Clearing | Self::Loading)
    }
}

/// What a store knows about its use. The log has none until an operator first acts on it. Stored by position.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(crate) struct ControlRecord {
    /// Random, and never changed.
    pub(crate) id: u64,
    /// Counts the changes of this record.
    pub(crate) revision: u64,
    /// The id of the cluster that uses the store.
    pub(crate) cluster: u128,
    /// Counts the changes of `cluster`.
    pub(crate) takeovers: u64,
    /// What that cluster adds to its epochs in all fences.
    pub(crate) epoch_offset: u64,
    /// Random. When it changes, every node discards what it has cached.
    pub(crate) generation: u64,
    pub(crate) mode: Mode,
    /// How often each running import has renewed its pause of the timers.
    pub(crate) pauses: BTreeMap<u64, u64>,
    /// It has a row of its own, because 0.1.4 compares the record with their own encoding of it.
    #[serde(skip)]
    pub(crate) feed: Option<Setting>,
}

impl ControlRecord {
    /// `lowest_epoch` is that of the cluster's shard map, and `highest_fence` the highest epoch in the store.
    pub(crate) fn take_over(
        &mut self,
        cluster: u128,
        lowest_epoch: u64,
        highest_fence: u64,
        random: u64,
    ) {
        // Without an earlier record the fences are those of this cluster's older nodes, which know no offset.
        let is_behind = self.takeovers > 0 && highest_fence >= lowest_epoch;
        self.epoch_offset = match is_behind && !mutated(Mutant::TakeoverKeepsEpochs) {
            true => highest_fence - lowest_epoch + EPOCH_MARGIN,
            false => 0,
        };
        if self.takeovers == 0 {
            self.id = random;
        }
        (self.cluster, self.takeovers, self.generation) = (cluster, self.takeovers + 1, random);
    }
}

/// One run of one node. Stored by position, as the key of its lease.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Holder {
    pub(crate) cluster: u128,
    pub(crate) node: NodeId,
    pub(crate) boot: u64,
}

/// The `--state-owner` of a cluster. It counts only while the control record names that cluster. Stored by position.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) cluster: u128,
    pub(crate) name: String,
}

/// On what grounds a node may take another cluster's database (rule O2).
#[derive(Clone, Copy)]
pub(crate) enum Mandate<'a> {
    /// It acts by itself, with this `--state-owner`.
    Settings(Option<&'a str>),
    /// An operator has ordered it.
    Order,
}

/// What a node has read from a database.
#[derive(Default)]
pub(crate) struct Found {
    pub(crate) record: Option<ControlRecord>,
    pub(crate) owner: Option<Owner>,
    /// When each was last renewed.
    pub(crate) leases: BTreeMap<Holder, u64>,
    /// By the database's clock, like the leases.
    pub(crate) now_ms: u64,
    /// Whether a fence is lower than after a commit that this node has seen acknowledged.
    pub(crate) lacks_commit: bool,
    /// Whether a reader of the feed has a stored position.
    pub(crate) has_readers: bool,
}

impl Found {
    /// The `--state-owner` of the cluster that has the database.
    pub(crate) fn owner_name(&self) -> Option<&str> {
        let (owner, record) = self.owner.as_ref().zip(self.record.as_ref())?;
        (owner.cluster == record.cluster).then_some(owner.name.as_str())
    }

    fn holders(&self) -> impl Iterator<Item = &Holder> {
        let leases = self.leases.iter();
        let valid = leases
            .filter(|(_, at)| u128::from(self.now_ms.saturating_sub(**at)) < LEASE.as_millis());
        valid.map(|(holder, _)| holder)
    }

    /// The leases that a node deletes when it takes its own.
    pub(crate) fn obsolete<'a>(&'a self, me: &'a Holder) -> impl Iterator<Item = &'a Holder> {
        let obsolete = self.leases.iter().filter(move |(holder, at)| {
            let is_old = self.now_ms.saturating_sub(**at) > FORGET_LEASE_MS;
            *holder != me
                && (is_old
                    || holder.cluster != me.cluster
                    || (holder.node == me.node && holder.boot < me.boot))
        });
        obsolete.map(|(holder, _)| holder)
    }
}

#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Decision {
    Use,
    /// It is new, or its cluster has gone and this one may follow it.
    TakeOver,
    /// It has lost changes. Discard the caches, call [`Tenancy::forget_lease`], and decide again.
    RolledBack,
    Reject(String),
}

/// Another cluster that has the database.
#[derive(Clone, Copy)]
struct Rival {
    cluster: u128,
    /// When this node first saw that, by the database's clock.
    since_ms: u64,
    has_renewed: bool,
}

/// What a node remembers between two checks of a database.
#[derive(Default)]
pub(crate) struct Tenancy {
    /// The record's id and takeovers, and the time that the last acknowledged renewal has written.
    lease: Option<(u64, u64, u64)>,
    failed_at: Option<Time>,
    rival: Option<Rival>,
}

impl Tenancy {
    pub(crate) fn renewed(&mut self, record: &ControlRecord, at_ms: u64) {
        self.lease = Some((record.id, record.takeovers, at_ms));
    }

    pub(crate) fn has_lease(&self) -> bool {
        self.lease.is_some_and(|(.., at_ms)| at_ms > 0)
    }

    pub(crate) fn forget_lease(&mut self) {
        self.lease = self.lease.map(|(id, takeovers, _)| (id, takeovers, 0));
    }

    pub(crate) fn failed(&mut self, now: Time) {
        self.failed_at = Some(now);
    }

    /// Returns whether this node has ever seen `cluster` renew a lease, since that has had the database.
    fn watch(&mut self, cluster: u128, found: &Found) -> bool {
        self.rival.take_if(|rival| rival.cluster != cluster);
        let rival = self.rival.get_or_insert(Rival {
            cluster,
            since_ms: found.now_ms,
            has_renewed: false,
        });
        let after_ms = rival.since_ms + RENEWAL_MARGIN_MS;
        let mut leases = found.leases.iter();
        rival.has_renewed |=
            leases.any(|(holder, at_ms)| holder.cluster == cluster && *at_ms > after_ms);
        rival.has_renewed
    }

    /// `expected` is the id of the cluster's database, and `peers` are the other nodes that say they are using it.
    pub(crate) fn decide(
        &mut self,
        me: &Holder,
        mandate: Mandate<'_>,
        expected: Option<u64>,
        peers: &[NodeId],
        found: &Found,
        now: Time,
    ) -> Decision {
        let id = found.record.as_ref().map(|record| record.id);
        if let Some(expected) = expected.filter(|expected| Some(*expected) != id) {
            return Decision::Reject(
                StoreId::Database(expected).mismatch("another database, or has been emptied"),
            );
        }
        let Some(record) = &found.record else {
            return Decision::TakeOver;
        };
        let lease = self.lease.filter(|(id, ..)| *id == record.id);
        if let Some((_, takeovers, at_ms)) = lease
            && record.takeovers <= takeovers
            && (found.lacks_commit || found.leases.get(me).copied().unwrap_or(0) < at_ms)
            && !mutated(Mutant::StoreRollbackUnnoticed)
        {
            return Decision::RolledBack;
        }
        // Checked first, so that a node does not take over a copy either.
        let is_alone = !found
            .holders()
            .any(|holder| holder.cluster == me.cluster && peers.contains(&holder.node));
        if let Some(peer) = peers
            .first()
            .filter(|_| lease.is_none() && is_alone && !mutated(Mutant::CopyOfStoreAccepted))
        {
            return Decision::Reject(format!(
                "this node's database is a copy of the one that {peer} uses; give all nodes the same one, or stop all before you switch to the copy"
            ));
        }
        if record.cluster == me.cluster {
            self.rival = None;
            return Decision::Use;
        }
        let has_run = self.watch(record.cluster, found) && !mutated(Mutant::RecoveredCopyTakesOver);
        let may_follow = match mandate {
            Mandate::Order => true,
            Mandate::Settings(owner) => {
                owner.is_some_and(|owner| Some(owner) == found.owner_name())
                    || (ClusterId(me.cluster).replaces(ClusterId(record.cluster)) && !has_run)
                    || mutated(Mutant::TakeoverWithoutOrder)
            }
        };
        // After an outage all leases have expired, and their holders get time to renew them.
        let follows_outage = self.failed_at.is_some_and(|at| now.since(at) < LEASE);
        let mut holders = found
            .holders()
            .chain(found.leases.keys().filter(|_| follows_outage));
        match holders.find(|holder| holder.cluster == record.cluster) {
            Some(holder) if !mutated(Mutant::StoreLeaseIgnored) => Decision::Reject(format!(
                "another cluster is using this database (its node {}); join that cluster, or use another database or schema. If it has \
                 crashed, its lease ends within {LEASE:?}",
                holder.node
            )),
            _ if may_follow => Decision::TakeOver,
            _ => Decision::Reject(FOREIGN.to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holder(cluster: u128) -> Holder {
        Holder {
            cluster,
            node: NodeId::new("n1").unwrap(),
            boot: 2,
        }
    }

    fn owner(cluster: u128) -> Owner {
        let name = "shop".to_owned();
        Owner { cluster, name }
    }

    #[test]
    fn golden_bytes() {
        let (mode, pauses) = (Mode::Suspended(8), [(9, 10)].into());
        let record = ControlRecord {
            id: 2,
            revision: 3,
            cluster: 4,
            takeovers: 5,
            epoch_offset: 6,
            generation: 7,
            feed: None,
            mode,
            pauses,
        };
        assert_eq!(encode(&record), [1, 2, 3, 4, 5, 6, 7, 1, 8, 1, 9, 10][..]);
        assert_eq!(
            encode(&[Mode::Active, Mode::Closing, Mode::Clearing, Mode::Loading]),
            [1, 0, 2, 3, 4][..]
        );
        assert_eq!(
            encode(&[StoreId::Log, StoreId::Database(7), StoreId::Custom]),
            [1, 0, 1, 7, 2][..]
        );
        assert_eq!(encode(&holder(5)), b"\x01\x05\x02n1\x02"[..]);
        assert_eq!(encode(&owner(5)), b"\x01\x05\x04shop"[..]);
    }

    #[test]
    fn o2_an_outage_does_not_hand_the_database_to_a_waiting_cluster() {
        let (mut record, mut tenancy, start) = (
            ControlRecord::default(),
            Tenancy::default(),
            Time::default(),
        );
        record.take_over(1 << 64, 0, 0, 7);
        let mut found = Found {
            record: Some(record),
            owner: Some(owner(1 << 64)),
            leases: [(holder(1 << 64), 0)].into(),
            now_ms: 60_000,
            lacks_commit: false,
            has_readers: false,
        };
        let takes_over = |tenancy: &mut Tenancy, found: &Found, now| {
            let mandate = Mandate::Settings(Some("shop"));
            tenancy.decide(&holder(2), mandate, None, &[], found, now) == Decision::TakeOver
        };
        assert!(takes_over(&mut tenancy, &found, start));
        tenancy.failed(start);
        assert!(!takes_over(&mut tenancy, &found, start + LEASE / 2));
        assert!(takes_over(&mut tenancy, &found, start + LEASE));
        // A takeover by an earlier release leaves the row of the former cluster behind.
        found.owner = Some(owner(3));
        assert!(!takes_over(&mut tenancy, &found, start + LEASE));
    }
}
