//! Nodes on one network find each other by mDNS.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use funk::Cluster;
use funk::internal::lock;
use funk::key::shard_of;
use mdns_sd::{ServiceDaemon, ServiceEvent, ServiceInfo};

const SERVICE: &str = "_funk._udp.local.";
/// The property with the cluster's name.
const CLUSTER: &str = "cluster";
/// Nodes that are remembered.
const MAX_FOUND: usize = 256;

type Found = Arc<Mutex<BTreeMap<String, Vec<SocketAddr>>>>;

/// Announces this node's address, and collects those of others.
pub(super) struct Announcement {
    daemon: ServiceDaemon,
    full_name: String,
    found: Found,
}

impl Announcement {
    pub(super) fn begin(cluster: &Cluster, addr: SocketAddr) -> Result<Self, mdns_sd::Error> {
        let daemon = ServiceDaemon::new()?;
        let (node, name) = (cluster.node_id().as_str(), cluster.name().as_str());
        // Nodes of two clusters may have one name. A label has 63 bytes at most.
        let suffix = format!("{:05x}", shard_of(name.as_bytes(), 1 << 20).0);
        let instance = format!("{}-{suffix}", &node[..node.len().min(57)]);
        let host = format!("{instance}.local.");
        let info = ServiceInfo::new(
            SERVICE,
            &instance,
            &host,
            addr.ip(),
            addr.port(),
            &[(CLUSTER, name)][..],
        )?;
        let full_name = info.get_fullname().to_owned();
        let events = daemon.browse(SERVICE)?;
        daemon.register(info)?;
        let found: Found = Arc::default();
        let (heard, own, wanted) = (found.clone(), full_name.clone(), name.to_owned());
        funk::runtime::Environment::current().spawn(async move {
            while let Ok(event) = events.recv_async().await {
                let mut heard = heard.lock().unwrap_or_else(PoisonError::into_inner);
                match event {
                    ServiceEvent::ServiceResolved(other)
                        if other.fullname != own
                            && other.get_property_val_str(CLUSTER) == Some(&wanted)
                            && heard.len() < MAX_FOUND =>
                    {
                        let ips = other.addresses.iter().map(mdns_sd::ScopedIp::to_ip_addr);
                        let at = ips.map(|ip| SocketAddr::new(ip, other.port)).collect();
                        heard.insert(other.fullname.clone(), at);
                    }
                    ServiceEvent::ServiceRemoved(_, name) => drop(heard.remove(&name)),
                    _ => {}
                }
            }
        });
        Ok(Self {
            daemon,
            full_name,
            found,
        })
    }

    pub(super) fn others(&self) -> Vec<SocketAddr> {
        let found = lock(&self.found);
        found.values().flatten().copied().collect()
    }
}

impl Drop for Announcement {
    fn drop(&mut self) {
        // Others forget it after a while in any case.
        let _ = self.daemon.unregister(&self.full_name);
        let _ = self.daemon.shutdown();
    }
}
