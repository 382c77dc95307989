//! Recovery from one data directory, followed by the return of the other machines with their old ones (rules B4 and B4a).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use funk::ids::BootId;
use funk::internal::lock;
use funk::transport::PeerKind;
use funk::wal::sim_disk::SimDisk;
use funk::{Builder, Cluster, NodeId, Storage};
use funk_sim::{Clock, Disk, SimNode};

use super::service::Replica;
use super::world::{Failure, World};

/// Port of an old machine.
const PORT: u16 = 7_000;
/// Above the run of every new node: the old machines boot later.
const OLD_BOOT: BootId = BootId(1_000_000);

/// How each old machine has ended: its failure, if any.
type Ends = Arc<Mutex<BTreeMap<NodeId, Option<String>>>>;

impl World {
    /// Recovers from the newest log among `voters`, so that nothing acknowledged is lost and all invariants still apply.
    pub(super) fn recover_and_revive(&mut self, voters: &[usize]) -> Result<(), Failure> {
        let log_end = |&at: &usize| Some(self.sim.storage(&self.names[at])?.durability()?.survives);
        let Some(survivor) = voters.iter().copied().max_by_key(log_end) else {
            return Ok(());
        };
        let mut others = self.there();
        others.iter().for_each(|&at| self.crash(at));
        others.retain(|&at| at != survivor);
        let old_disks: Vec<SimDisk> = others.iter().map(|&at| self.back_up(at)).collect();

        lock(&self.installed)[survivor].recovers = self.sim.disk(&self.names[survivor]);
        self.shared.lock().nodes[survivor].disk.is_set_back = true;
        self.shared.lock().entities.expects_new_timeline = true;
        self.restart(survivor, Disk::Kept);
        others.iter().for_each(|&at| self.restart(at, Disk::Lost));
        self.await_well(self.recovery_bound())?;
        self.await_settled(survivor)?;

        let runs = |world: &Self| -> Vec<_> {
            let there = world.there().into_iter();
            there.map(|at| world.shared.instance(at)).collect()
        };
        let (before, ends) = (runs(self), Ends::default());
        let members = self.node(survivor)?.members();
        let there = members.iter().filter(|member| member.state.is_there());
        let seeds: Vec<SocketAddr> = there.map(|member| member.addr).collect();
        for (&at, disk) in others.iter().zip(old_disks) {
            self.revive(at, disk, seeds.clone(), ends.clone());
        }
        let has_ended = |world: &Self| lock(&ends).len() == others.len() || runs(world) != before;
        // Each of them first waits for a lease from its own cluster.
        let timing = &self.plan.timing;
        self.run_until(timing.gossip_probe * 25 + timing.lease * 2, has_ended)?;
        self.await_rule("B4a", "the old machines stop", has_ended)?;
        self.expect("B4", runs(self) == before, || {
            format!("of the new nodes {before:?} only {:?} run", runs(self))
        })?;
        let ends = lock(&ends).clone();
        let says_why =
            |end: &Option<String>| end.as_ref().is_some_and(|why| why.contains("replaced"));
        self.expect("B4a", ends.values().all(says_why), || {
            format!("the old machines ended with {ends:?}")
        })
    }

    /// Boots the old machine of a node, on a host of its own. Nothing observes it but `ends`.
    fn revive(&mut self, at: usize, disk: SimDisk, seeds: Vec<SocketAddr>, ends: Ends) {
        let name = self.names[at].clone();
        let host = format!("{name}-old-{}", self.sim.elapsed().as_millis());
        let host = NodeId::new(&host).expect("letters, digits and hyphens are a name");
        let (timing, shards) = (self.plan.timing.clone(), self.plan.shards);
        let votes = self.plan.nodes[at].votes;
        let entities = self.entities.clone();
        let software = move |node: SimNode| {
            let builder = Cluster::builder("simulated", name.as_str())
                .seeds(seeds.clone())
                .storage(Storage::simulated(disk.clone()))
                .boot_id(OLD_BOOT)
                .bootstrap_expect(0)
                .timing(timing.clone())
                .shards(shards)
                .state(Replica::default());
            let builder = if votes { builder } else { builder.non_voter() };
            let builder = match &entities {
                Some(entities) => entities.build(at).install(builder),
                None => builder,
            };
            run_old_machine(node, name.clone(), builder, ends.clone())
        };
        self.sim.simulation().add(&host, Clock::default(), software);
    }
}

async fn run_old_machine(
    node: SimNode,
    name: NodeId,
    builder: Builder,
    ends: Ends,
) -> turmoil::Result {
    let transport = node.transport_as(PeerKind::Node, &name, PORT).await?;
    let cluster = builder.transport(transport).start().await?;
    let mut events = cluster.events();
    while events.next().await.is_some() {}
    lock(&ends).insert(name, cluster.failure().map(str::to_owned));
    Ok(())
}
