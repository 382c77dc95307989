//! What the store and the cluster support, and how the stores differ.

use super::Gateway;
use crate::types::error::{Error, ErrorKind};

impl Gateway {
    /// Whether reads go to a copy on this node. They are then cheap and need no quorum, but may lag behind other nodes' commits.
    pub(crate) fn reads_locally(&self) -> bool {
        self.log.is_some()
    }

    /// Whether the store depends on the cluster's quorum. It then fails briefly in each election, and on all nodes alike.
    pub(crate) fn fails_with_cluster(&self) -> bool {
        self.log.is_some()
    }

    /// Whether the node must check that the store was not replaced, taken by another cluster, or rolled back (rules O1 to O3).
    pub(crate) fn needs_tenancy(&self) -> bool {
        self.log.is_none() && self.store.control().is_some()
    }

    /// Whether each node learns of its messages from the store, without a call from their sender.
    pub(crate) fn reports_deliveries(&self) -> bool {
        self.log.is_some()
    }

    /// Whether the store has never opened, because it waits for a rollout (rule V2).
    #[cfg(feature = "http")]
    pub(crate) fn awaits_members(&self) -> bool {
        self.log.as_ref().is_some_and(|log| log.awaits_members())
    }

    /// Whether this node may send or store what the last release cannot read.
    pub(crate) fn is_upgraded(&self) -> bool {
        self.node
            .cluster()
            .is_ok_and(|cluster| cluster.is_upgraded())
    }

    /// Fails if a custom store has no rows.
    pub(crate) fn check_rows(&self) -> Result<(), Error> {
        match self.store.has_rows() {
            true => Ok(()),
            false => Err(Error::invalid(
                "collections, expiry, repeating timers, durable messages and jobs need a store that implements `Store::has_rows`",
            )),
        }
    }

    /// Fails if a custom store has no indexes. The lists of kept jobs and the queues of limits need them too.
    pub(crate) fn check_indexes(&self) -> Result<(), Error> {
        match self.store.has_indexes() {
            true => self.check_rows(),
            false => Err(Error::invalid(
                "listings, indexes, kept jobs and limits for steps need a store that implements `Store::has_indexes`",
            )),
        }
    }

    /// Whether the store can list failed jobs and unread signals (rules W14 and W15).
    pub(crate) fn keeps_jobs(&self) -> bool {
        self.store.has_indexes()
    }

    /// A node of the last release would run such a job without its argument, and not report its end.
    pub(crate) fn check_runs(&self) -> Result<(), Error> {
        let reason = "runs and children are available once all nodes have been upgraded";
        match self.is_upgraded() {
            true => self.check_rows(),
            false => Err(Error::new(ErrorKind::Unavailable, reason)),
        }
    }
}
