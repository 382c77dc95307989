//! [`Cluster::health`].

use super::cluster::Cluster;
use crate::telemetry::health::Health;

impl Cluster {
    /// The node's health at this moment.
    pub fn health(&self) -> Health {
        let status = self.status();
        Health {
            live: self.failure().map_or(Ok(()), |why| Err(why.to_owned())),
            ready: status.ready(),
            settled: status.settled(),
        }
    }
}
