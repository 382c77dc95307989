//! What the store and the cluster support, and how the stores differ.

use funk::Cluster;
use funk::versions::since;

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
    pub(crate) fn reports_deliveries(&self, cluster: &Cluster) -> bool {
        self.log.is_some() && cluster.cluster_version() >= since::WAKES_FROM_LOG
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

    /// Fails unless the cluster [is upgraded](Self::is_upgraded). `what` names the feature, in the plural.
    pub(crate) fn check_upgraded(&self, what: &str) -> Result<(), Error> {
        if self.node.cluster()?.is_upgraded() {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::Unavailable,
            format!("{what} are available once all nodes have been upgraded"),
        ))
    }

    /// Fails unless the store and all nodes have collections, expiry, durable messages and jobs.
    pub(crate) fn check_rows(&self) -> Result<(), Error> {
        self.check_version(
            "collections, expiry, durable messages and jobs",
            since::ENTITY_ROWS,
        )
    }

    /// Fails unless the store has rows, and all nodes can read the sections of a record. `what` names the feature, in the plural.
    pub(crate) fn check_sections(&self, what: &str) -> Result<(), Error> {
        self.check_version(what, since::ENTITY_SECTIONS)
    }

    /// Fails unless all nodes have the rules W6 to W10, X5 and X6.
    pub(crate) fn check_workflows(&self) -> Result<(), Error> {
        self.check_version(
            "races, events, results of jobs, policies of steps and schedules",
            since::WORKFLOWS,
        )
    }

    /// Fails unless all nodes have rule E29, which came with the same version.
    pub(crate) fn check_rejections(&self) -> Result<(), Error> {
        self.check_version("rejections of messages", since::WORKFLOWS)
    }

    /// Fails unless all nodes can record commits in the feed, which came with the same version.
    pub(crate) fn check_feed(&self) -> Result<(), Error> {
        self.check_version("the feed and the archive", since::WORKFLOWS)
    }

    /// Fails unless all nodes have the rules W14 and W15, and the store can list what they note.
    pub(crate) fn check_kept_jobs(&self) -> Result<(), Error> {
        self.check_indexes()?;
        self.check_version("kept jobs", since::KEPT_JOBS)
    }

    /// Fails unless all nodes have the rules W19 to W21, which came with the same version.
    pub(crate) fn check_step_limits(&self) -> Result<(), Error> {
        self.check_indexes()?;
        self.check_version("limits for steps", since::KEPT_JOBS)
    }

    pub(crate) fn keeps_jobs(&self) -> bool {
        self.check_kept_jobs().is_ok()
    }

    pub(crate) fn has_workflows(&self) -> bool {
        self.check_workflows().is_ok()
    }

    /// Whether all nodes look for receipts in periods (rule E34), which came with the same version. Any store can hold them.
    pub(crate) fn has_periods(&self) -> bool {
        let cluster = self.node.cluster();
        cluster.is_ok_and(|cluster| cluster.cluster_version() >= since::WORKFLOWS)
    }

    /// Fails unless the store and all nodes have indexes.
    pub(crate) fn check_indexes(&self) -> Result<(), Error> {
        if !self.store.has_indexes() {
            let message = "listings and indexes need a store that implements `Store::has_indexes`";
            return Err(Error::invalid(message));
        }
        self.check_sections("listings and indexes")
    }

    fn check_version(&self, what: &str, version: u8) -> Result<(), Error> {
        if !self.store.has_rows() {
            return Err(Error::invalid(format!(
                "{what} need a store that implements `Store::has_rows`"
            )));
        }
        if self.node.cluster()?.cluster_version() < version {
            return Err(Error::new(
                ErrorKind::Unavailable,
                format!("{what} are available once all nodes have been upgraded"),
            ));
        }
        Ok(())
    }
}
